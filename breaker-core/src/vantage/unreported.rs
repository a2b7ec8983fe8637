//! Requests that no report has brought yet. Agents report failures at once and successes once a
//! second, so the last second looks worse than it was.

use std::{ops::Range, time::Duration};

use super::{FleetView, PopView};
use crate::{
    evidence::{CONVICT_SCORE, Rule, Score},
    time::Timestamp,
    window::{SLOT, first_slot, slot_start},
};

/// Every agent has reported a request after this time, the way here included.
pub(super) const REPORTED_WITHIN: Duration = Duration::from_millis(1200);

/// The rate of requests is measured over this time.
const MEASURED: Duration = Duration::from_secs(1);

/// No more than this share of the estimated requests has to be bad: the estimate is too rough for
/// higher thresholds.
const MOST_NEEDED: f64 = 0.5;

/// The first failure may be so much later than its onset says, but no more than this share of the time
/// since: both the agent and the control plane round it down to a slot.
const ROUNDING: Duration = Duration::from_millis(25);
const MAX_ROUNDING_SHARE: f64 = 0.7;

/// Whether `score` would be below its threshold with the requests that the agents of `pops` have
/// probably served and not reported.
pub(super) fn may_outweigh(rule: &Rule, score: &Score, pops: &[&PopView], now: Timestamp) -> bool {
    // The throttle asks agents, and needs no estimate.
    if rule.is_metered() {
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

/// When the failures of `score` began. Only the first failures of several POPs get the benefit of
/// [`ROUNDING`]: among many POPs, or in a long time of failures, some slot is bad by chance.
fn began(rule: &Rule, score: &Score, pops: &[&PopView], end: Timestamp) -> Timestamp {
    let bad = |pop: &&PopView| rule.bad_of(rule.total(&pop.total, score.onset - MEASURED));
    let before = pops.iter().map(bad).sum::<u64>().saturating_sub(score.bad);
    match pops.len() > 1 && before < score.bad {
        true => {
            score.onset
                + end
                    .since(score.onset)
                    .mul_f64(MAX_ROUNDING_SHARE)
                    .min(ROUNDING)
        }
        false => score.onset,
    }
}

/// Estimates the requests of one POP during the `failures` that are not among those since the `onset`,
/// by its rate in the last second that is known.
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
    // An agent with a failure has reported all that it served.
    let without_failure = (-(rule.bad_of(reported) as f64) / f64::from(pop.agents.max(1))).exp();
    (expected - reported.requests as f64) * without_failure
}

/// Whether reports about all of the time since `onset` may still come.
pub(super) fn is_recent(onset: Timestamp, pops: &[&PopView], now: Timestamp) -> bool {
    now.since(onset) < REPORTED_WITHIN && pops.iter().any(|pop| pop.heard < now)
}

/// Whether traffic began so lately that POPs without failures may be missing from `active`, and would
/// change the verdict: after a failover into a standby region, for example.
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
