//! Decides when the shares of a backend's requests by priority have changed enough for the new
//! shares to be stored.

use super::LONGEST;
use crate::shed::{ByPriority, Mix};

/// A priority's share of a backend's requests is stored again only if it has changed by at least
/// this much. `MIX_STEP_STEADY` applies normally, and `MIX_STEP_SHEDDING` while requests are being
/// shed.
const MIX_STEP_STEADY: f64 = 0.05;
const MIX_STEP_SHEDDING: f64 = 0.02;

/// Returns the backend's new mix of request priorities, or `None` if the stored mix (`held`) is
/// still close enough. A priority's share must have changed by more than a few percentage points,
/// and by more than chance explains at this request volume.
pub(crate) fn next_mix(held: Mix, directed: ByPriority, admission: f64) -> Option<Mix> {
    let requests = directed.total() * LONGEST.as_secs_f64();
    if requests.is_nan() || requests < 1.0 {
        return None;
    }
    let (step, sigmas) = if admission < 1.0 {
        (MIX_STEP_SHEDDING, 1.0)
    } else {
        (MIX_STEP_STEADY, 2.0)
    };
    let least = (sigmas / requests.sqrt()).max(step);
    let next = Mix::of(directed);
    let shares = next.shares().0.into_iter().zip(held.shares().0);
    let moved = shares.map(|(a, b)| (a - b).abs()).fold(0.0, f64::max);
    (moved > least).then_some(next)
}
