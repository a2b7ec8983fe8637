//! Time as microseconds since the simulation started.

use std::time::Duration;

use breaker_core::Timestamp;

/// A moment, or a length of time.
pub(crate) type Micros = u64;

pub(crate) const MS: Micros = 1_000;
pub(crate) const SECOND: Micros = 1_000_000;

/// Later than everything, with room for additions.
pub(crate) const NEVER: Micros = u64::MAX / 4;

/// As microseconds.
pub(crate) fn micros(duration: Duration) -> Micros {
    u64::try_from(duration.as_micros()).map_or(NEVER, |micros| micros.min(NEVER))
}

/// A moment as `breaker_core` knows time: in whole milliseconds.
pub(crate) fn timestamp(at: Micros) -> Timestamp {
    Timestamp::from_millis(at / MS)
}

/// The start of that millisecond.
pub(crate) fn moment(at: Timestamp) -> Micros {
    at.as_millis().saturating_mul(MS).min(NEVER)
}
