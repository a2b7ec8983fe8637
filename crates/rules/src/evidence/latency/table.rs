//! The read-only copy of a backend's baselines, by which requests are judged.

use std::time::Duration;

use super::{
    history::Basis,
    keys::{Key, Keys, Scope},
    normal::NormalLatency,
};

/// The baselines of one backend at one moment.
#[derive(Debug, Default)]
pub struct Table(Vec<(Key, NormalLatency, Basis)>);

/// Whose baseline a request is compared with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The baseline of the request's own kind.
    Own,
    /// The baseline of the paths with the same parent path or last segment.
    Neighbours,
    /// The baseline of the request's route, or of the whole backend.
    Wider,
}

/// The latencies that separate normal and slow calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Threshold {
    /// A quicker response shows that the backend works normally.
    pub normal_below: Duration,
    /// The latency from which a call is slow. It is higher than `normal_below` if the request
    /// borrows a baseline, and the few responses to its own kind have taken long.
    pub slow_from: Duration,
    /// Whose baseline applies.
    pub source: Source,
    /// The mean latency in microseconds, if it is known for this kind of request.
    pub mean_us: Option<u32>,
}

impl Table {
    pub(super) fn new(entries: impl Iterator<Item = (Key, NormalLatency, Basis)>) -> Self {
        let mut entries = Vec::from_iter(entries);
        entries.sort_unstable_by_key(|entry| entry.0);
        Self(entries)
    }

    /// Returns the number of entries.
    pub fn size(&self) -> usize {
        self.0.len()
    }

    fn get(&self, key: Key, is_wanted: fn(Basis) -> bool) -> Option<NormalLatency> {
        let (normal, basis) = self.entry(key)?;
        is_wanted(basis).then_some(normal)
    }

    fn entry(&self, key: Key) -> Option<(NormalLatency, Basis)> {
        let index = self.0.binary_search_by_key(&key, |entry| entry.0).ok()?;
        Some((self.0[index].1, self.0[index].2))
    }

    /// Returns the baseline of a kind of request, if it is known for this agent.
    pub fn baseline(&self, kind: Key) -> Option<NormalLatency> {
        self.get(kind, |basis| {
            matches!(basis, Basis::Adopted | Basis::Learned)
        })
    }

    /// Returns the baseline of a kind of request, even if it rests on very few responses.
    pub fn so_far(&self, kind: Key) -> Option<NormalLatency> {
        self.get(kind, |basis| basis != Basis::Distant)
    }

    /// Returns whether some kinds of request look like long polls, while the backend responds
    /// promptly to others. Without those others, the backend may just be slow.
    pub fn has_long_polls(&self) -> bool {
        let any = |scopes: &[Scope], test: fn(NormalLatency) -> bool| {
            self.0.iter().any(|(key, normal, basis)| {
                *basis != Basis::Few && scopes.contains(&key.scope()) && test(*normal)
            })
        };
        any(&[Scope::Kind], NormalLatency::looks_like_waiting)
            && any(&[Scope::Kind, Scope::Neighbours], NormalLatency::is_prompt)
    }

    /// Returns whether a kind of request is one of the backend's [long polls](Self::has_long_polls),
    /// if it has any.
    pub fn is_long_poll(&self, kind: Key) -> bool {
        self.get(kind, |basis| basis != Basis::Few)
            .is_some_and(NormalLatency::looks_like_waiting)
    }

    /// Restores the baseline of each kind of request that looks like a long poll, and did not in the table
    /// `before`.
    pub fn keep_ordinary_kinds(&mut self, before: &Self) {
        for entry in &mut self.0 {
            if let Some((normal, basis)) = Self::becomes_long_poll(entry, before) {
                (entry.1, entry.2) = (normal, basis);
            }
        }
    }

    fn becomes_long_poll(
        (key, normal, _): &(Key, NormalLatency, Basis),
        before: &Self,
    ) -> Option<(NormalLatency, Basis)> {
        let is_waiting = key.scope() == Scope::Kind && normal.looks_like_waiting();
        let earlier = is_waiting.then(|| before.entry(*key))?;
        earlier.filter(|(normal, basis)| *basis != Basis::Few && !normal.looks_like_waiting())
    }

    /// Returns whether the responses so far show that a kind of request always takes a while.
    pub fn is_long_work(&self, kind: Key) -> bool {
        self.so_far(kind)
            .is_some_and(NormalLatency::looks_like_long_work)
    }

    /// Returns the typical latency of a request's own kind, or else of its neighbours.
    pub fn typical(&self, keys: &Keys) -> Option<Duration> {
        let of = |key| Some(self.baseline(key)?.typical());
        of(keys.kind).or_else(|| keys.neighbours.into_iter().filter_map(of).max())
    }

    /// Returns the threshold for a request, or `None` if nothing is known about the backend.
    /// `factor` is the service's `slow_call_factor`.
    pub fn threshold(&self, keys: &Keys, factor: f32) -> Option<Threshold> {
        let own = self.entry(keys.kind);
        if let Some((normal, basis)) = own.filter(|(_, basis)| *basis != Basis::Few) {
            let slow_from = normal.slow_from(factor);
            return Some(Threshold {
                normal_below: slow_from,
                slow_from,
                source: Source::Own,
                mean_us: (basis != Basis::Distant).then(|| normal.mean_us()),
            });
        }
        let known = |key| Some(self.get(key, |b| b != Basis::Few)?.slow_from(factor));
        let seen = |key| Some(self.entry(key)?.0.times(factor));
        let highest = |[one, other]: [Option<Duration>; 2]| one.max(other);
        let mut longest_seen = own.map(|(normal, _)| normal.times(factor));
        let (normal_below, source) = match highest(keys.neighbours.map(known)) {
            Some(from) => (from, Source::Neighbours),
            None => {
                longest_seen = longest_seen.max(highest(keys.neighbours.map(seen)));
                let from = known(keys.route).or_else(|| known(Key::BACKEND))?;
                (from, Source::Wider)
            }
        };
        Some(Threshold {
            normal_below,
            slow_from: normal_below.max(longest_seen.unwrap_or_default()),
            source,
            mean_us: None,
        })
    }
}
