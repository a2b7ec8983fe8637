//! Decides when exceeding a borrowed baseline counts against a backend or an endpoint: when several
//! different kinds of request are slow while nothing is served normally.

use std::time::Duration;

use super::table::Source;
use crate::Timestamp;

/// The number of different kinds of request that must be slow.
const KINDS: usize = 3;

/// How long a slow request is remembered, so that a night's exports do not add up.
const REMEMBERED: Duration = Duration::from_secs(10);

/// Identifies a slow request. Two requests count as one kind if either of their hashes is equal.
#[derive(Debug, Clone, Copy)]
pub struct SlowKind([u32; 2]);

impl SlowKind {
    /// Identifies a request by the hashes of its path, parent path and last segment.
    ///
    /// While nothing is known about its neighbours, they count as one kind with it, because
    /// `/poll/alice` and `/poll/bob` may both be long polls.
    pub fn new(source: Source, path: u64, parent: u64, last_segment: u64) -> Self {
        let hashes = match source {
            Source::Own | Source::Neighbours => [path; 2],
            Source::Wider => [parent, last_segment],
        };
        Self(hashes.map(|hash| (hash >> 32) as u32))
    }

    fn is_like(self, other: Self) -> bool {
        self.0[0] == other.0[0] || self.0[1] == other.0[1]
    }
}

/// The latest slow requests of different kinds.
#[derive(Debug, Default)]
pub struct Suspicion([Option<(SlowKind, Timestamp)>; KINDS]);

impl Suspicion {
    /// Records a slow request, and returns whether the suspicion is confirmed. `normal` is the time
    /// of the last normal response, which must precede the request.
    pub fn confirms(&mut self, kind: SlowKind, normal: Timestamp, now: Timestamp) -> bool {
        for slow in &mut self.0 {
            *slow = slow.filter(|(other, at)| {
                *at > normal && now.since(*at) < REMEMBERED && !other.is_like(kind)
            });
        }
        let oldest = self.0.iter_mut().min_by_key(|slow| slow.map(|(_, at)| at));
        if let Some(oldest) = oldest {
            *oldest = Some((kind, now));
        }
        self.0.iter().all(Option::is_some)
    }
}
