//! Decides whether a change harms some of a service's routes.
//!
//! If the agent sends a response that the old file could not cause, the new file is the certain
//! cause, and a few requests are enough. Any other loss must be significant, and must not look like an
//! outage: it spares the agents with the old file and the rest of the service, and it begins with the
//! first requests that use the new file. The requests of all stages count together, because a route
//! may have only one or two in each.

use std::collections::BTreeMap;

use super::{
    Outcome, Outcomes, RequestGroup, RouteEvidence,
    case::{Case, Loss, WHOLE, minus, note},
};
use crate::{
    diagnosis::comparison::{CERTAIN, MORE_FAILED, Share},
    rollout::{
        Counts, Effect, Evidence, Finding,
        evaluator::{COMPARABLE, CONVINCING, NEARLY_ALL, SUGGESTIVE},
        evidence::MIN_REQUESTS,
    },
    traffic::Method,
};

/// A group's share of errors or redirects must rise by this much to count as harm. The value is
/// large because there are many groups, and each is another chance of a false alarm.
const MARGIN: f64 = 0.25;

/// The strength of evidence needed if requests go wrong after the change has sent them to another
/// service. The value is low because only the stages can see those requests.
const PLAUSIBLE: f64 = 2.0 * SUGGESTIVE;

/// A group with this many served requests in its baseline must be checked before its route counts as
/// verified.
const ESTABLISHED: f64 = 2.0;

/// Evaluates one service's routes throughout a rollout.
#[derive(Debug, Clone, Default)]
pub(in crate::actions::rollout) struct RouteEvaluator {
    /// The outcomes in the earlier stages, without their baselines.
    earlier: RouteEvidence,
    /// The latest evidence of the current stage.
    latest: RouteEvidence,
    /// For each group, the first requests with the new file, for as long as they showed no loss.
    first: BTreeMap<(RequestGroup, Loss), Share>,
    /// The largest share of the service's requests that an outage has hit. Its errors stay in the counts.
    outage: f64,
    pub(in crate::actions::rollout) finding: Finding,
    /// Whether each route and method has been checked. `None` if no agent reports its routes.
    pub(in crate::actions::rollout) checked: Option<BTreeMap<(u64, Method), bool>>,
    /// Whether a group that gets requests at other agents has had none with the new file.
    pub(in crate::actions::rollout) awaits_requests: bool,
}

impl RouteEvaluator {
    pub(in crate::actions::rollout) fn begin_stage(&mut self) {
        self.earlier.extend(&std::mem::take(&mut self.latest));
    }

    /// Returns a service's `counts` with the new file, without the errors that the author confirmed.
    pub(in crate::actions::rollout) fn without_confirmed(
        &self,
        counts: Counts,
        service: &str,
        evidence: &Evidence,
    ) -> Counts {
        let confirmed = |effect| {
            let count = |routes: &RouteEvidence| {
                let groups = routes.groups().filter(|(group, _)| {
                    (evidence.predicted).is_confirmed(group.route, group.method, effect)
                });
                groups.fold(0.0, |sum, (_, of)| {
                    sum + Loss::Own(effect).share(&of.staged).bad
                })
            };
            // After the commit, a quiet service's counts include a few requests of the last stage.
            evidence.routes.get(service).map_or(0.0, count) + count(&self.earlier).min(MIN_REQUESTS)
        };
        // A fixed response can have any status.
        let fixed = confirmed(Effect::Respond);
        let errors = Counts {
            client_errors: confirmed(Effect::Deny) + confirmed(Effect::TooLarge) + fixed,
            failed: confirmed(Effect::Timeout) + fixed,
            refused: confirmed(Effect::Quota),
            unrouted: confirmed(Effect::Unrouted),
            ..Counts::default()
        };
        counts.plus(-1.0, errors)
    }

    /// Evaluates the routes of `service`. If the change harms some, returns the number of harmed
    /// requests and a description. `outage` is the share of its requests that an outage hits.
    pub(in crate::actions::rollout) fn evaluate(
        &mut self,
        service: &str,
        evidence: &Evidence,
        outage: f64,
    ) -> Option<(f64, String)> {
        self.outage = self.outage.max(outage);
        let criteria = evidence.services.get(service)?.criteria;
        self.latest.clone_from(evidence.routes.get(service)?);
        let mut all = self.latest.clone();
        all.extend(&self.earlier);
        let case = Case::new(service, evidence, criteria, all);
        let mut findings = BTreeMap::new();
        let mut harms = case.certain_harm(self.outage >= COMPARABLE, &mut findings);
        for (group, of) in &case.groups {
            let old = of.with_old_file();
            for loss in case.possible_losses(*group) {
                let finding = self.compare(&case, *group, loss, &old);
                note(&mut findings, *group, finding);
                if finding == Finding::Harmful {
                    harms.push(case.describe(*group, loss, of));
                }
            }
        }
        // The service's own evaluation says whether an outage hides the effect of the change.
        let doubts = findings.values().filter(|one| **one != Finding::Outage);
        self.finding = doubts.copied().max().unwrap_or_default();
        self.note_checked(&case, &findings);
        harms.into_iter().next()
    }

    /// Compares one group's requests with and without the new file.
    fn compare(
        &mut self,
        case: &Case<'_>,
        group: RequestGroup,
        loss: Loss,
        old: &Outcomes,
    ) -> Finding {
        let of = &case.groups[&group];
        let [usual, all] = [old, &of.staged].map(|outcomes| loss.share(outcomes));
        let now = of.staged.share_without_worst_client(loss, old);
        let is_moved = case.moved.contains(&group);
        let (margin, required) = match loss {
            Loss::Own(_) => (0.0, CONVINCING),
            _ if now.rate() < NEARLY_ALL => (MARGIN, CERTAIN),
            _ if is_moved => (MARGIN, PLAUSIBLE + (case.moved.len() as f64).ln()),
            _ => (MARGIN, CONVINCING + (case.groups.len() as f64).ln()),
        };
        let first = self
            .first
            .entry((group, loss))
            .or_insert(Share { bad: 0.0, all: 0.0 });
        // The successes that were in flight when a stage began do not show that the new file works.
        let in_flight = of.staged.count(|outcome| outcome == Outcome::ServedEarlier);
        let fresh = Share {
            all: all.all - in_flight,
            ..all
        };
        if fresh.evidence(usual, 0.0) < SUGGESTIVE && (fresh.bad == 0.0 || usual.all > 0.0) {
            *first = fresh;
        }
        let began_later = minus(fresh, *first).evidence(*first, margin) >= SUGGESTIVE;

        // The first one or two losses cannot show whether they are those of a single client.
        let now = if all.bad < MIN_REQUESTS { all } else { now };
        let evidence = now.evidence(usual, margin);
        let own_baseline = loss.share(&of.before);
        let is_confirmed =
            own_baseline.all < MIN_REQUESTS || now.evidence(own_baseline, margin) >= SUGGESTIVE;
        if evidence < SUGGESTIVE || !is_confirmed {
            return Finding::Healthy;
        }
        let baseline = loss.share(&of.baseline());
        let has_risen = |share: Share| share.evidence(baseline, MORE_FAILED) >= SUGGESTIVE;
        let just_before = loss.share(&of.just_before);
        let began_earlier = has_risen(just_before) && just_before.rate() >= now.rate() / 2.0;
        // The loss of a small group must not pass for an outage that explains that same loss.
        let hits_service = loss == Loss::Errors
            && (self.outage >= COMPARABLE * now.rate() || case.is_widespread(of, now));
        let lost = if is_moved { all.bad } else { now.bad };
        if began_later || began_earlier || hits_service || has_risen(loss.share(&of.others)) {
            Finding::Outage
        } else if evidence >= required && lost >= MIN_REQUESTS && now.bad >= MIN_REQUESTS - 1.0 {
            Finding::Harmful
        } else if now.rate() >= NEARLY_ALL || evidence >= required / 2.0 {
            Finding::Suspicious
        } else {
            Finding::Healthy
        }
    }

    fn note_checked(&mut self, case: &Case<'_>, findings: &BTreeMap<RequestGroup, Finding>) {
        let works = |outcome: Outcome| !outcome.is_error();
        let mut checked = BTreeMap::new();
        self.awaits_requests = false;
        for (group, of) in &case.groups {
            let least = if group.part == WHOLE || of.staged.count(Outcome::is_error) > 0.0 {
                1.0
            } else {
                ESTABLISHED
            };
            let old = of.with_old_file();
            let served = (of.staged).count(|one| works(one) && one != Outcome::ServedEarlier);
            if served == 0.0 && old.count(works) < least {
                continue;
            }
            // Quick requests do not show that the slow ones still get their response.
            let is_cut = case.cuts_off(*group, &old)
                && !(case.evidence.predicted).is_confirmed(
                    group.route,
                    group.method,
                    Effect::Timeout,
                );
            let is_checked = served > 0.0 && !is_cut && !findings.contains_key(group);
            *checked.entry((group.route, group.method)).or_insert(true) &= is_checked;
            self.awaits_requests |= served == 0.0 && of.others.count(works) >= ESTABLISHED;
        }
        self.checked = Some(checked);
    }
}
