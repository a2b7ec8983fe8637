//! Estimates the successful requests that agents have not reported yet. Agents report failures
//! immediately and successes once per second, so the last second looks worse than it was.

use std::{ops::Range, time::Duration};

use super::{FleetView, PopView};
use crate::{
    evidence::{CONVICT_SCORE, Rule, Score},
    time::Timestamp,
    window::{SLOT, first_slot, slot_start},
};

/// The maximum time until a request is reported to the control plane, including network delay.
pub(super) const REPORTED_WITHIN: Duration = Duration::from_millis(1200);

/// The period over which a POP's request rate is measured, to estimate how many requests the POP
/// has not reported yet.
const MEASURED: Duration = Duration::from_secs(1);

/// A cap on the failure-rate threshold for opening a breaker, used when unreported successes are
/// estimated. The estimate is too rough to check against a higher configured threshold.
const MOST_NEEDED: f64 = 0.5;

/// A correction added to the recorded time of a fault's first failure. That time can be up to
/// `ROUNDING` too early, because both the agent and the control plane round it down to a time slot.
/// The correction is at most `MAX_ROUNDING_SHARE` of the fault's duration so far.
const ROUNDING: Duration = Duration::from_millis(25);
const MAX_ROUNDING_SHARE: f64 = 0.7;

/// Returns whether the evidence in `score` would be too weak to open the breaker after adding the
/// successes that the agents of `pops` have probably not reported yet.
pub(super) fn may_outweigh(rule: &Rule, score: &Score, pops: &[&PopView], now: Timestamp) -> bool {
    // With the throttle enabled, there is no need to estimate unreported successes, because agents
    // are asked to report them immediately.
    if rule.is_throttled() {
        return false;
    }
    let newest = pops.iter().filter_map(|pop| pop.total.slots().next_back());
    let end = newest.map(|(index, _)| slot_start(index) + SLOT).max();
    let end = end.unwrap_or(now).min(now);
    let began = began(rule, score, pops, end);
    let missing = pops
        .iter()
        .map(|pop| served(rule, pop, score.onset, began..end, now));
    let requests = score.requests.saturating_add(missing.sum::<f64>() as u64);
    (score.bad as f64) < rule.intolerable.min(MOST_NEEDED) * requests as f64
        || rule.nats(requests, score.bad) < CONVICT_SCORE
}

/// Estimates when the failures in `score` began. The recorded start time was rounded down, so this
/// moves it later by up to [`ROUNDING`]. The correction applies only if several POPs have traffic
/// and the failures are new.
///
/// If the backend was already failing some requests, the recorded start may just be a time slot
/// that looks bad by chance, so it is not corrected.
fn began(rule: &Rule, score: &Score, pops: &[&PopView], end: Timestamp) -> Timestamp {
    let bad = |pop: &&PopView| rule.bad_of(rule.total(&pop.total, score.onset - MEASURED));
    let before = pops.iter().map(bad).sum::<u64>().saturating_sub(score.bad);
    if pops.len() > 1 && before < score.bad {
        score.onset
            + end
                .since(score.onset)
                .mul_f64(MAX_ROUNDING_SHARE)
                .min(ROUNDING)
    } else {
        score.onset
    }
}

/// Estimates how many successful requests one POP has handled but not yet reported during the time
/// range `failures`. The estimate is the number of requests expected at the POP's last fully
/// reported rate, minus those already reported since the fault's start (`onset`).
fn served(
    rule: &Rule,
    pop: &PopView,
    onset: Timestamp,
    failures: Range<Timestamp>,
    now: Timestamp,
) -> f64 {
    let known = pop.heard.clamp(now - REPORTED_WITHIN, now);
    let since = |time| rule.total(&pop.total, time);
    let measured = since(known - MEASURED).requests - since(known).requests;
    let span = failures.end.since(known.max(failures.start));
    let expected = measured as f64 * span.div_duration_f64(MEASURED);
    let reported = since(known.max(onset));
    // Count unreported successes only for the estimated share of agents that saw no failure,
    // because an agent that saw a failure has already reported all of its successes.
    let without_failure = (-(rule.bad_of(reported) as f64) / f64::from(pop.agents.max(1))).exp();
    (expected - reported.requests as f64) * without_failure
}

/// Returns whether the backend's traffic began so recently that some POPs may not have reported
/// yet, for example just after a failover. POPs that see only successes report later than those
/// with failures, and could still change the verdict.
pub(super) fn may_lack_pops(
    view: &FleetView,
    active: &[&PopView],
    since: Timestamp,
    now: Timestamp,
) -> bool {
    let heard: u64 = active.iter().map(|pop| u64::from(pop.connected)).sum();
    let others = u64::from(view.agents_known).saturating_sub(heard);
    let are_too_few = heard > 0 && (others > heard || (others > 0 && active.len() == 1));
    let earlier = first_slot(since)..first_slot(now - REPORTED_WITHIN);
    let mut slots = active.iter().flat_map(|pop| pop.total.slots());
    are_too_few && !slots.any(|(index, _)| earlier.contains(&index))
}
