//! Chooses how many seeds a simulation runs.

use std::ops::RangeInclusive;

/// Returns the seeds for a claim that must hold with each of `count` seeds. Only the first fifth of
/// them run, unless `RAMPMETER_ALL_SEEDS` is set, as it is in `.ci/slow`.
pub(crate) fn up_to(count: u64) -> RangeInclusive<u64> {
    match std::env::var_os("RAMPMETER_ALL_SEEDS") {
        Some(_) => 1..=count,
        None => 1..=count.div_ceil(5),
    }
}
