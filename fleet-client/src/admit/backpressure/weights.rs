//! Tracks which clients and kinds of request demand most of a backend's time. Within a priority,
//! their requests are served last.

use breaker_core::Priority;

use crate::admit::{latency::request_class::without_identifiers, service::RequestInfo};

/// The number of hash buckets for clients, and also for kinds of request.
const COUNTERS: usize = 256;

/// The number of requests after which all counts are halved, so that old traffic fades out.
const HALVED_AFTER: u32 = 128;

/// The number of imaginary requests added to the total, so that the first few clients do not look
/// heavy.
const DOUBT: f32 = 8.0;

/// Thresholds for the share of the backend's time. A client's weight rises by one for each
/// threshold that it exceeds. For a kind of request, only the last threshold counts.
const HEAVY: [f32; 2] = [0.125, 0.5];

/// The extra weight of a long request, which is large enough to put it behind all others.
const LONG: usize = HEAVY.len() + 2;

/// A kind of request counts as long if it takes more than this multiple of the backend's base
/// latency, plus one second.
const TIMES_BASE: f32 = 4.0;

/// A sub-queue for requests of the same priority and weight. Lines that sort lower are served
/// first.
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

/// The backend time, in seconds, that recent requests have demanded, by client, kind of request and
/// sub-queue.
#[derive(Debug)]
pub(super) struct Weights {
    callers: [f32; COUNTERS],
    kinds: [f32; COUNTERS],
    lines: [[f32; 2 * LONG]; Priority::ALL.len()],
    all: f32,
    requests: u32,
    /// The bucket and path of the kind of request that was most recently found to be heavy.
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
    /// Counts a request and returns its sub-queue. `takes` is the baseline latency of this kind of
    /// request, in seconds.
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

    /// Returns whether `line` and the lighter sub-queues of the same priority together demand at
    /// most `share` of that priority's time.
    pub(super) fn fits(&self, line: Line, share: f64) -> bool {
        let lines = &self.lines[line.priority as usize];
        lines[..=line.weight].iter().sum::<f32>() <= share as f32 * lines.iter().sum::<f32>()
    }

    /// Returns the path that demands most of the backend's time, and its share. Returns `None` if
    /// no path dominates, or if there is only one path.
    pub(super) fn heavy_path(&self) -> Option<(String, f32)> {
        let (kind, path) = self.heavy.as_ref()?;
        let share = self.kinds[*kind] / self.all;
        (share > HEAVY[1] && share < 1.0).then(|| (path.clone(), share))
    }
}
