//! Computes the `Retry-After` of a rejected request.
//!
//! Values are spread over the period in which capacity returns, so that clients do not all retry
//! together. In every function, `dice` is a uniform random number in [0, 1).

use std::time::Duration;

use super::{RejectionReason, Shares};
use crate::{breaker::Ramp, time::Timestamp};

/// The minimum period over which `Retry-After` values are randomly spread, so that rejected clients
/// do not all retry together.
const SPREAD: Duration = Duration::from_secs(1);

/// The shortest delay that a `Retry-After` header asks a client to wait.
const LEAST: Duration = Duration::from_secs(1);

/// The assumed time for the admitted share of requests to rise from 0 to 100 %, used to compute
/// `Retry-After`. The value corresponds to 10 % per second, which is how fast a throttle is relaxed
/// and how fast traffic returns after a failover.
const RISE: Duration = Duration::from_secs(10);

/// Returns a short `Retry-After` delay, for a rejected request whose retry could be admitted at any
/// moment.
pub fn soon(dice: f64) -> Duration {
    spread(Duration::ZERO, dice).max(LEAST)
}

/// Returns the `Retry-After` for a request rejected for lack of capacity. `refused` is the share of
/// the demand being rejected, from 0 to 1.
pub fn without_room(refused: f64, dice: f64) -> Duration {
    spread(RISE.mul_f64(refused.clamp(0.0, 1.0)), dice).max(LEAST)
}

/// Returns the `Retry-After` for a request that was rejected because only a share of traffic is
/// admitted. This happens while an overloaded backend is throttled, and while traffic is gradually
/// restored after a recovery.
pub fn over_share(shares: &Shares, reason: RejectionReason, now: Timestamp, dice: f64) -> Duration {
    if reason == RejectionReason::Throttle {
        return without_room(1.0 - shares.throttle.unwrap_or(1.0), dice);
    }
    let ramps = [shares.fleet, shares.pop, shares.local].into_iter();
    let longest = ramps.flatten().map(|ramp| left(&ramp, now)).max();
    spread(longest.unwrap_or_default(), dice).max(LEAST)
}

/// Returns the `Retry-After` for a request to a blocked backend. The delay is `until_trial`, the
/// time until the backend is next tested for recovery, plus a random part of `ramp`, the period
/// over which traffic is then restored.
pub fn while_shut(until_trial: Duration, ramp: Duration, dice: f64) -> Duration {
    (until_trial + spread(ramp, dice)).max(LEAST)
}

/// Returns a random delay for `Retry-After`, so that rejected clients do not all retry together.
/// The delay is between zero and `wait` plus `SPREAD`. `dice` is a random number in [0, 1).
fn spread(wait: Duration, dice: f64) -> Duration {
    (wait + SPREAD).mul_f64(dice)
}

/// Returns the time left until `ramp`, a gradual increase of traffic, admits all requests.
fn left(ramp: &Ramp, now: Timestamp) -> Duration {
    let rise = ramp.duration.mul_f64((1.0 - ramp.from).clamp(0.0, 1.0));
    now.until(ramp.from_at + rise)
}
