//! Time as microseconds since the simulation started.

use std::time::Duration;

use fleet_rules::Timestamp;

/// A point in time or a duration, in microseconds.
pub(crate) type Micros = u64;

pub(crate) const MS: Micros = 1_000;
pub(crate) const SECOND: Micros = 1_000_000;

/// A time later than any real one, yet small enough that adding to it does not overflow.
pub(crate) const NEVER: Micros = u64::MAX / 4;

/// Converts a duration to microseconds, capped at [`NEVER`].
pub(crate) fn micros(duration: Duration) -> Micros {
    u64::try_from(duration.as_micros()).map_or(NEVER, |micros| micros.min(NEVER))
}

/// Converts a simulation time to a `fleet_rules` timestamp, which has millisecond resolution.
pub(crate) fn timestamp(at: Micros) -> Timestamp {
    Timestamp::from_millis(at / MS)
}

/// Converts a `fleet_rules` timestamp to the simulation time at the start of that millisecond.
pub(crate) fn moment(at: Timestamp) -> Micros {
    at.as_millis().saturating_mul(MS).min(NEVER)
}
