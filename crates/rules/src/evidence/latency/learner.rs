//! Keeps the latency histories of one backend, in a table of fixed size.

use std::{ops::Range, time::Duration};

use super::{
    history::{Basis, DEFAULT_FACTOR, History},
    keys::{Key, Keys, Scope},
    normal::{NormalLatency, bucket_of, time_of},
    table::Table,
};
use crate::{PopId, Timestamp};

/// The histories are stored like a set-associative cache, with this many entries in a set. Each
/// scope has sets of its own, so that many paths cannot displace the baselines that they borrow.
const ENTRIES: usize = 8;
const KIND_SETS: Range<usize> = 0..32;
const NEIGHBOUR_SETS: Range<usize> = 32..48;
const WIDE_SETS: Range<usize> = 48..56;
const POP_SETS: Range<usize> = 56..64;

/// The most, in microseconds, that a POP's distance from a backend is assumed to add to a latency.
const FARTHEST_US: u32 = 400_000;

/// The bit that marks a slow response in a message. The other bits hold its histogram bucket.
const SLOW_BIT: u8 = 0x80;

/// One served request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Response {
    keys: Keys,
    took: Duration,
    is_slow: bool,
}

impl Response {
    /// Describes a response. If its agent found that it `is_slow`, it starts no new baseline.
    pub const fn new(keys: Keys, took: Duration, is_slow: bool) -> Self {
        Self {
            keys,
            took,
            is_slow,
        }
    }

    /// Returns the keys and the latency as they are written in messages.
    pub fn to_bits(self) -> ([u32; 4], u8) {
        let slow = if self.is_slow { SLOW_BIT } else { 0 };
        (self.keys.bits(), bucket_of(self.took) | slow)
    }

    /// Reads a response from a message.
    pub fn from_bits(keys: [u32; 4], latency: u8) -> Self {
        let took = time_of(latency & !SLOW_BIT);
        Self::new(Keys::from_bits(keys), took, latency & SLOW_BIT != 0)
    }
}

/// Learns the baselines of one backend. Each history takes 0.7 KiB, and is allocated on demand.
#[derive(Debug, Default)]
pub struct Learner {
    entries: Vec<Option<Box<(Key, History)>>>,
    has_changed: bool,
}

impl Learner {
    /// The largest number of baselines of one backend.
    pub const MAX_BASELINES: usize = POP_SETS.end * ENTRIES;

    /// Learns from a response. `factor` is the service's `slow_call_factor`.
    ///
    /// Neighbours and routes learn only from the requests that would borrow their baselines, so
    /// that a busy, quick path does not set the standard for rare ones.
    pub fn add(&mut self, response: &Response, factor: f32, at: Timestamp) {
        let keys = response.keys;
        let mut teach = |key| self.teach(key, response, factor, at);
        teach(Key::BACKEND);
        if !teach(keys.kind) && keys.neighbours.map(&mut teach) == [false; 2] {
            teach(keys.route);
        }
    }

    /// Learns from a response that an agent in `pop` has reported.
    pub fn add_from(&mut self, pop: &PopId, response: &Response, factor: f32, at: Timestamp) {
        self.add(response, factor, at);
        self.teach(Key::of_pop(pop), response, factor, at);
    }

    /// Adds a response to one history, and returns whether that history has a baseline.
    fn teach(&mut self, key: Key, response: &Response, factor: f32, at: Timestamp) -> bool {
        if response.is_slow && self.find(key).and_then(History::baseline).is_none() {
            return false;
        }
        let factor = if factor > 0.0 { factor } else { DEFAULT_FACTOR };
        let Some(history) = self.history(key, at) else {
            return false;
        };
        let has_changed = history.add(response.took, factor, at);
        let has_baseline = history.baseline().is_some();
        self.has_changed |= has_changed;
        has_baseline
    }

    /// Takes over the baselines of another replica, or of an agent, where this learner has none.
    pub fn adopt(&mut self, baselines: &[(Key, NormalLatency)], now: Timestamp) {
        for (key, normal) in baselines {
            self.adopt_one(*key, *normal, Basis::Adopted, now);
        }
    }

    /// Takes over the fleet's baselines at an agent in `pop`.
    ///
    /// The POP's distance is added to each baseline. It is the amount by which the POP's quickest
    /// responses are slower than the fleet's. A POP that has not used the backend counts as far.
    pub fn adopt_at(&mut self, pop: &PopId, fleet: &[(Key, NormalLatency)], now: Timestamp) {
        let least_us = |wanted| {
            let found = fleet.iter().find(|(key, _)| *key == wanted);
            found.map(|(_, normal)| normal.least_us)
        };
        let quickest = least_us(Key::of_pop(pop)).zip(least_us(Key::BACKEND));
        for (key, normal) in fleet.iter().filter(|(key, _)| key.scope() != Scope::Pop) {
            let (distance_us, basis) = match quickest {
                // Nearer POPs may be the only ones that send this kind of request.
                Some((here, anywhere)) => (
                    here.saturating_sub(anywhere.min(normal.measure_us)),
                    Basis::Adopted,
                ),
                None => (FARTHEST_US, Basis::Distant),
            };
            let normal = normal.farther(distance_us.min(FARTHEST_US));
            self.adopt_one(*key, normal, basis, now);
        }
    }

    fn adopt_one(&mut self, key: Key, normal: NormalLatency, basis: Basis, now: Timestamp) {
        if let Some(history) = self.history(key, now) {
            history.adopt(normal, basis, now);
            self.has_changed = true;
        }
    }

    /// Returns all baselines, sorted by key.
    pub fn baselines(&self) -> Vec<(Key, NormalLatency)> {
        self.list(|_| true)
    }

    /// Returns the baselines that this learner has not merely adopted, sorted by key.
    pub fn learned(&self) -> Vec<(Key, NormalLatency)> {
        self.list(|history| history.basis() == Basis::Learned)
    }

    fn list(&self, is_wanted: fn(&History) -> bool) -> Vec<(Key, NormalLatency)> {
        let entries = self.entries.iter().flatten();
        let wanted = entries.filter(|entry| is_wanted(&entry.1));
        let mut list = Vec::from_iter(wanted.filter_map(|e| Some((e.0, e.1.baseline()?))));
        list.sort_unstable_by_key(|(key, _)| *key);
        list
    }

    /// Returns a new table if anything may have changed since the last call.
    pub fn changed_table(&mut self) -> Option<Table> {
        std::mem::take(&mut self.has_changed).then(|| {
            let entries = self.entries.iter_mut().flatten();
            Table::new(entries.filter_map(|e| Some((e.0, e.1.so_far()?, e.1.basis()))))
        })
    }

    fn find(&self, key: Key) -> Option<&History> {
        let mut set = self.entries.get(set(key))?.iter().flatten();
        set.find(|entry| entry.0 == key).map(|entry| &entry.1)
    }

    /// Returns a key's history, creating it if needed. Returns `None` if its set is full and no
    /// entry can be replaced.
    fn history(&mut self, key: Key, at: Timestamp) -> Option<&mut History> {
        self.entries.resize_with(Self::MAX_BASELINES, || None);
        let set = &mut self.entries[set(key)];
        // Entries are never freed, so no key is stored after a free entry.
        let found = set
            .iter()
            .position(|entry| entry.as_ref().is_none_or(|entry| entry.0 == key));
        let index = found.or_else(|| {
            let entries = set.iter().flatten().zip(0..);
            let spare = entries.filter_map(|(entry, index)| Some((entry.1.worth(at)?, index)));
            spare.min().map(|(_, index)| index)
        })?;
        let entry = set[index].get_or_insert_with(|| Box::new((key, History::new(at))));
        if entry.0 != key {
            **entry = (key, History::new(at));
        }
        Some(&mut entry.1)
    }
}

/// Returns the indices at which a key can be stored.
fn set(key: Key) -> Range<usize> {
    let sets = match key.scope() {
        Scope::Kind => KIND_SETS,
        Scope::Neighbours => NEIGHBOUR_SETS,
        Scope::Wide => WIDE_SETS,
        Scope::Pop => POP_SETS,
    };
    let first = (sets.start + key.bits() as usize % sets.len()) * ENTRIES;
    first..first + ENTRIES
}
