//! Estimates what ENFORCE mode would have done with one backend's requests in one second.
//!
//! ENFORCE mode keeps some requests from the backend. Other regions serve as many of them as they
//! have room for, and the rest are rejected.
//!
//! | the backend | the requests that are kept from it |
//! |---|---|
//! | has collapsed under its queue | those above its throughput, which the concurrency limit preserves |
//! | has an open breaker | all |
//! | has a growing queue, and clients that wait | those by which the queue grows |
//! | is partly restricted, and loses clients | those that went unserved |
//! | gets more than its configured capacity | those above the capacity |
//!
//! The first row that applies is used. Ejections and `limits` make no difference, because they apply
//! in SHADOW mode too. Retries are not estimated.

use rampmeter_api::v1::ShadowCause;

use super::{
    overload::{Overload, Overloaded},
    sample::{Restriction, Sample},
};

/// The estimated effect of ENFORCE mode, in requests per second.
///
/// Requests arrive and end in different seconds, so a single effect can be negative. Only the sum
/// over an incident is meaningful.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Effect {
    /// What is wrong with the backend, or `None` if nothing is.
    pub(super) cause: Option<ShadowCause>,
    /// The unserved requests that another region would have served.
    pub(super) failed_over: f64,
    /// How many more requests the backend would have served under its concurrency limit. Negative
    /// if the limit would have rejected requests whose clients waited for their response.
    pub(super) limit_gain: f64,
    /// The requests that would have been rejected.
    pub(super) rejected: f64,
    /// The served requests that a breaker or the configured capacity would have rejected.
    pub(super) harmed: f64,
    /// The requests that timed out, and for which the effect of a concurrency limit is unknown.
    pub(super) unknown: f64,
    /// The state of the backend, if a concurrency limit would have made a difference.
    pub(super) overloaded: Option<Overloaded>,
}

/// Estimates the effect on one backend. `noticed` is the share of the backends' failures that
/// reached clients, which is below 1 if retries hid some.
pub(super) fn effect(sample: &Sample, overload: &mut Overload, noticed: f64) -> Effect {
    let overloaded = overload.observe(sample).filter(|_| sample.has_limit);
    let (demand, served) = (sample.demand, sample.served());
    let unserved = (demand - served) * noticed;
    let (errors, timeouts) = (sample.errors(), sample.timeouts());
    let is_losing = sample.is_notable(errors + timeouts);
    let has_fault = sample.has_fault() && (is_losing || sample.restriction != Restriction::None);
    // The share of the kept requests that other regions take, if `share` of the demand is kept.
    let moved = |share: f64| (sample.room / share.max(f64::MIN_POSITIVE)).min(1.0);
    let keep = |unserved: f64, served: f64, moved: f64| Effect {
        failed_over: unserved * moved,
        rejected: (unserved + served) * (1.0 - moved),
        harmed: served * (1.0 - moved),
        ..Effect::default()
    };
    let above_capacity = sample
        .capacity
        .map_or(0.0, |most| 1.0 - most / sample.mean_demand);

    let mut effect = match (overloaded, sample.restriction) {
        (Some(Overloaded::Collapsed { throughput }), _) => {
            let admitted = throughput
                .min(demand)
                .min(sample.capacity.unwrap_or(demand));
            Effect {
                limit_gain: (admitted - served) * noticed,
                overloaded,
                ..keep(
                    (demand - admitted) * noticed,
                    0.0,
                    moved(1.0 - admitted / demand),
                )
            }
        }
        (_, Restriction::Open) => keep(unserved, served, moved(1.0)),
        (Some(Overloaded::Queueing { throughput, growth }), _) => {
            let rejected = growth * (1.0 - moved(1.0 - throughput / demand));
            Effect {
                limit_gain: -rejected,
                rejected,
                overloaded,
                ..Effect::default()
            }
        }
        (None, Restriction::Partial) if is_losing && has_fault => {
            keep(unserved, 0.0, moved(1.0 - served / demand))
        }
        _ if above_capacity > 0.0 => {
            let unserved = if is_losing { unserved } else { 0.0 };
            keep(
                unserved * above_capacity,
                served * above_capacity,
                moved(above_capacity),
            )
        }
        _ => Effect::default(),
    };
    let is_timing_out = is_losing && timeouts > errors;
    if has_fault && is_timing_out && sample.has_limit && !overload.is_known() {
        effect.unknown = unserved - effect.failed_over;
    }
    let causes = [
        (effect.overloaded.is_some(), ShadowCause::Overload),
        (has_fault && is_timing_out, ShadowCause::Timeouts),
        (has_fault && sample.is_notable(errors), ShadowCause::Errors),
        (has_fault, ShadowCause::Degraded),
        (
            above_capacity > 0.0 && effect.rejected > 0.0,
            ShadowCause::AboveCapacity,
        ),
    ];
    effect.cause = causes
        .into_iter()
        .find_map(|(applies, cause)| applies.then_some(cause));
    effect
}
