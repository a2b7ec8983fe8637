//! The Retry-After of a refused request. Callers are spread over the time in which room returns,
//! so that they do not come back together. `dice` is uniform in [0, 1).

use std::time::Duration;

use super::{RefusalReason, Shares};
use crate::{breaker::Ramp, time::Timestamp};

/// The spread where there is no ramp.
const SPREAD: Duration = Duration::from_secs(1);

/// The least Retry-After.
const LEAST: Duration = Duration::from_secs(1);

/// Time from 0 to full admission where the control plane admits 10 % more a second, as the
/// throttle and returning traffic do.
const RISE: Duration = Duration::from_secs(10);

/// For a request that may find room any moment.
pub fn soon(dice: f64) -> Duration {
    spread(Duration::ZERO, dice).max(LEAST)
}

/// For a request of the `refused` share of the demand, 0 to 1, that has no room.
pub fn without_room(refused: f64, dice: f64) -> Duration {
    spread(RISE.mul_f64(refused.clamp(0.0, 1.0)), dice).max(LEAST)
}

/// For a request that one of these shares refuses for `reason`.
pub fn over_share(shares: &Shares, reason: RefusalReason, now: Timestamp, dice: f64) -> Duration {
    if reason == RefusalReason::Throttle {
        return without_room(1.0 - shares.throttle.unwrap_or(1.0), dice);
    }
    let ramps = [shares.fleet, shares.pop, shares.local].into_iter();
    let longest = ramps.flatten().map(|ramp| left(&ramp, now)).max();
    spread(longest.unwrap_or_default(), dice).max(LEAST)
}

/// For a request to a backend that takes only trials: the time until the next trial, and the
/// caller's place in the ramp behind it.
pub fn while_shut(until_trial: Duration, ramp: Duration, dice: f64) -> Duration {
    (until_trial + spread(ramp, dice)).max(LEAST)
}

/// Spreads callers evenly over `wait`.
fn spread(wait: Duration, dice: f64) -> Duration {
    (wait + SPREAD).mul_f64(dice)
}

/// Time until a ramp reaches full admission.
fn left(ramp: &Ramp, now: Timestamp) -> Duration {
    let rise = ramp.duration.mul_f64((1.0 - ramp.from).clamp(0.0, 1.0));
    now.until(ramp.from_at + rise)
}
