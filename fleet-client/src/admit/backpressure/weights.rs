//! Which callers and kinds of request ask for most of a backend's time. Within a priority they wait last.

use breaker_core::Priority;

use crate::admit::{latency::request_class::without_identifiers, service::RequestInfo};

/// Callers, and kinds, share so many counters.
const COUNTERS: usize = 256;

/// All counts are halved after so many requests.
const HALVED_AFTER: u32 = 128;

/// Requests of nobody that are assumed beside the counted ones, so that the first few are not heavy.
const DOUBT: f32 = 8.0;

/// A caller weighs one more beyond each of these shares of the time, and a kind beyond the last.
const HEAVY: [f32; 2] = [0.125, 0.5];

/// A long request weighs so much more, which puts it behind all others.
const LONG: usize = HEAVY.len() + 2;

/// A kind is long if it takes so many times the backend's base latency, and a second more.
const TIMES_BASE: f32 = 4.0;

/// A line of the queue. Smaller ones go first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Line {
    pub(super) priority: Priority,
    weight: usize,
}

impl Line {
    pub(super) const fn first_of(priority: Priority) -> Self {
        Self {
            priority,
            weight: 0,
        }
    }

    pub(super) const fn is_long(self) -> bool {
        self.weight >= LONG
    }
}

/// Seconds of work that recent requests have asked for.
#[derive(Debug)]
pub(super) struct Weights {
    callers: [f32; COUNTERS],
    kinds: [f32; COUNTERS],
    lines: [[f32; 2 * LONG]; Priority::ALL.len()],
    all: f32,
    requests: u32,
    /// The last heavy kind, and its path.
    heavy: Option<(usize, String)>,
}

impl Default for Weights {
    fn default() -> Self {
        Self {
            callers: [0.0; COUNTERS],
            kinds: [0.0; COUNTERS],
            lines: Default::default(),
            all: 0.0,
            requests: 0,
            heavy: None,
        }
    }
}

impl Weights {
    /// Counts a request whose kind usually `takes` so many seconds, and returns its line.
    pub(super) fn add(
        &mut self,
        info: &RequestInfo,
        path: &str,
        takes: Option<f32>,
        base: Option<f64>,
    ) -> Line {
        if self.requests == 2 * HALVED_AFTER {
            self.requests = HALVED_AFTER;
            let counts = self
                .callers
                .iter_mut()
                .chain(&mut self.kinds)
                .chain(self.lines.as_flattened_mut());
            counts
                .chain([&mut self.all])
                .for_each(|count| *count /= 2.0);
        }
        let mean = (self.all / self.requests as f32).max(1e-3);
        let is_long = takes
            .zip(base)
            .is_some_and(|(takes, base)| takes > TIMES_BASE * base as f32 + 1.0);
        let takes = takes.unwrap_or(mean);
        let [caller, kind] =
            [info.client, info.kind.url].map(|hash| (hash ^ hash >> 32) as usize % COUNTERS);
        let exceeds = |count: f32, share: f32| count > share * (self.all + DOUBT * mean);
        let is_heavy_kind = exceeds(self.kinds[kind], HEAVY[1]);
        let weight = HEAVY
            .iter()
            .filter(|share| exceeds(self.callers[caller], **share))
            .count()
            + usize::from(is_heavy_kind)
            + LONG * usize::from(is_long);
        if is_heavy_kind && self.heavy.as_ref().is_none_or(|(known, _)| *known != kind) {
            self.heavy = Some((kind, without_identifiers(path)));
        }
        self.callers[caller] += takes;
        self.kinds[kind] += takes;
        self.lines[info.priority as usize][weight] += takes;
        self.all += takes;
        self.requests += 1;
        Line {
            priority: info.priority,
            weight,
        }
    }

    /// Whether a line and the lighter ones of its priority ask for no more than this share of the priority's time.
    pub(super) fn fits(&self, line: Line, share: f64) -> bool {
        let lines = &self.lines[line.priority as usize];
        lines[..=line.weight].iter().sum::<f32>() <= share as f32 * lines.iter().sum::<f32>()
    }

    /// The path that asks for most of the time beside others, and its share.
    pub(super) fn heavy_path(&self) -> Option<(String, f32)> {
        let (kind, path) = self.heavy.as_ref()?;
        let share = self.kinds[*kind] / self.all;
        (share > HEAVY[1] && share < 1.0).then(|| (path.clone(), share))
    }
}
