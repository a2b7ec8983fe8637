//! When a new mix of priorities is committed.

use super::LONGEST;
use crate::shed::{ByPriority, Mix};

/// Change of the mix that is committed: while nothing is shed, and while requests are shed.
const MIX_STEP_CALM: f64 = 0.05;
const MIX_STEP_SHEDDING: f64 = 0.02;

/// The mix to commit, if it changed by more than a few points and by more than chance explains
/// for this many requests.
pub(crate) fn next_mix(held: Mix, directed: ByPriority, admission: f64) -> Option<Mix> {
    let requests = directed.total() * LONGEST.as_secs_f64();
    if requests.is_nan() || requests < 1.0 {
        return None;
    }
    let (step, sigmas) = if admission < 1.0 {
        (MIX_STEP_SHEDDING, 1.0)
    } else {
        (MIX_STEP_CALM, 2.0)
    };
    let least = (sigmas / requests.sqrt()).max(step);
    let next = Mix::of(directed);
    let shares = next.shares().0.into_iter().zip(held.shares().0);
    let moved = shares.map(|(a, b)| (a - b).abs()).fold(0.0, f64::max);
    (moved > least).then_some(next)
}
