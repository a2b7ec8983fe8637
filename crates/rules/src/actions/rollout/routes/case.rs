//! Combines one service's outcomes with what the two fleet files say about its routes, and finds the
//! harm of which the new file is the certain cause.

use std::collections::{BTreeMap, BTreeSet};

use super::{GroupEvidence, Outcome, Outcomes, RequestGroup, RouteChange, RouteEvidence};
use crate::{
    diagnosis::comparison::Share,
    rollout::{
        Criteria, Effect, Evidence, Finding, Reference,
        evaluator::{COMPARABLE, CONVINCING},
        evidence::MIN_REQUESTS,
    },
};

/// The part that stands for all requests with one method on one route.
pub(super) const WHOLE: u8 = u8::MAX;

const ANY_ROUTE: &str = "any route";

/// A kind of harm to a group of requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Loss {
    Errors,
    Diversions,
    /// The agent responded itself, because of a setting that the change edits.
    Own(Effect),
}

impl Loss {
    pub(super) fn includes(self, outcome: Outcome) -> bool {
        match self {
            Self::Errors => outcome.is_error(),
            Self::Diversions => outcome.is_diversion(),
            Self::Own(effect) => outcome == Outcome::Own(effect),
        }
    }

    pub(super) fn share(self, outcomes: &Outcomes) -> Share {
        outcomes.share(|outcome| self.includes(outcome))
    }

    fn in_words(self) -> &'static str {
        match self {
            Self::Errors => "failed or got a 4xx response",
            Self::Diversions => "were redirected or got a fixed response",
            Self::Own(Effect::Redirect) => "were redirected by the agent",
            Self::Own(Effect::Respond) => "got a fixed response from the agent",
            Self::Own(Effect::Deny) => "were rejected by an access rule",
            Self::Own(Effect::Unrouted) => "matched no route",
            Self::Own(Effect::Move) => "went to another service",
            Self::Own(Effect::TooLarge) => "were rejected as too large",
            Self::Own(Effect::Quota) => "were rejected by the quota",
            Self::Own(Effect::Timeout) => "failed because of a shorter timeout",
        }
    }
}

/// One service's outcomes in all stages, with what is known about its change.
pub(super) struct Case<'a> {
    service: &'a str,
    pub(super) evidence: &'a Evidence,
    /// The outcomes of each group, and under [`WHOLE`] those of each route and method.
    pub(super) groups: BTreeMap<RequestGroup, GroupEvidence>,
    total: GroupEvidence,
    /// What the change does to all routes together, if they are compared as one.
    joined: Option<RouteChange>,
    /// The groups whose requests may go to another service in a stage before the commit.
    pub(super) moved: BTreeSet<RequestGroup>,
}

fn whole(group: RequestGroup) -> RequestGroup {
    RequestGroup {
        part: WHOLE,
        ..group
    }
}

/// Returns whether the author of the change has said that they expect this outcome.
fn is_intended(
    outcome: Outcome,
    group: RequestGroup,
    evidence: &Evidence,
    criteria: Criteria,
) -> bool {
    match outcome {
        Outcome::Own(effect) => {
            (criteria.allows_rejections && effect != Effect::Timeout)
                || (evidence.predicted).is_confirmed(group.route, group.method, effect)
        }
        Outcome::ClientError | Outcome::Rejected => criteria.allows_rejections,
        _ => false,
    }
}

/// Puts all of a service's routes under the key 0, and returns what the change does to them.
fn join_routes(all: &mut RouteEvidence, evidence: &Evidence) -> RouteChange {
    let Evidence {
        predicted,
        route_changes,
        ..
    } = evidence;
    let routes = all.0.keys().map(|group| group.route);
    let old = BTreeSet::from_iter(routes.filter(|route| route_changes.contains_key(route)));
    // A new route may respond to requests that the service never had, which is no loss.
    for (group, of) in (all.0.iter_mut()).filter(|(group, _)| !old.contains(&group.route)) {
        let takes_over = |effect| {
            let is_predicted = |route: &u64| predicted.is_predicted(*route, group.method, effect);
            effect == Effect::Timeout
                || (is_predicted(&group.route) && old.iter().any(is_predicted))
        };
        (of.staged).excuse(|one| matches!(one, Outcome::Own(effect) if !takes_over(effect)));
    }
    *all = all.regrouped(|group| RequestGroup { route: 0, ..group });
    let changes = || old.iter().filter_map(|route| route_changes.get(route));
    let mut impossible_before = Effect::ALL.to_vec();
    impossible_before.retain(|effect| changes().all(|of| of.impossible_before.contains(effect)));
    RouteChange {
        name: ANY_ROUTE.to_owned(),
        impossible_before,
        shorter_timeout: changes().filter_map(|of| of.shorter_timeout).min(),
    }
}

pub(super) fn minus(share: Share, part: Share) -> Share {
    Share {
        bad: (share.bad - part.bad).max(0.0),
        all: (share.all - part.all).max(0.0),
    }
}

/// Keeps a group's most serious finding, unless the group is healthy.
pub(super) fn note(
    findings: &mut BTreeMap<RequestGroup, Finding>,
    group: RequestGroup,
    finding: Finding,
) {
    if finding != Finding::Healthy {
        let known = findings.entry(group).or_default();
        *known = finding.max(*known);
    }
}

impl<'a> Case<'a> {
    pub(super) fn new(
        service: &'a str,
        evidence: &'a Evidence,
        criteria: Criteria,
        mut all: RouteEvidence,
    ) -> Self {
        for (group, of) in &mut all.0 {
            of.staged
                .excuse(|outcome| is_intended(outcome, *group, evidence, criteria));
        }
        let joined = (criteria.has_other_routes).then(|| join_routes(&mut all, evidence));
        let mut groups = all.regrouped(whole).0;
        let mut total = GroupEvidence::default();
        groups.values().for_each(|of| total.merge(of));
        groups.append(&mut all.0);
        let moved = groups.keys().copied().filter(|group| {
            criteria.reference != Reference::Past
                && (evidence.predicted).is_predicted(group.route, group.method, Effect::Move)
        });
        let moved = moved.collect();
        Self {
            service,
            evidence,
            groups,
            total,
            joined,
            moved,
        }
    }

    fn change(&self, group: RequestGroup) -> Option<&RouteChange> {
        let own = self.evidence.route_changes.get(&group.route);
        self.joined.as_ref().or(own)
    }

    /// Returns whether the old file served requests that the new timeout would have ended.
    pub(super) fn cuts_off(&self, group: RequestGroup, old: &Outcomes) -> bool {
        let timeout = self.change(group).and_then(|change| change.shorter_timeout);
        timeout.is_some_and(|timeout| old.slowest() > timeout)
    }

    /// Returns the losses that a group is tested for. An outage can cause timeouts with any file, so
    /// only [`Self::certain_harm`] blames a timeout.
    pub(super) fn possible_losses(&self, group: RequestGroup) -> impl Iterator<Item = Loss> {
        let edited = Effect::ALL.into_iter().filter(move |effect| {
            group.part == WHOLE
                && *effect != Effect::Timeout
                && (self.evidence.predicted).is_predicted(group.route, group.method, *effect)
        });
        edited
            .map(Loss::Own)
            .chain([Loss::Errors, Loss::Diversions])
    }

    /// Returns whether a group's errors are a matter for the evaluation of the whole service, because
    /// the group is most of the service or the other groups have errors too.
    pub(super) fn is_widespread(&self, of: &GroupEvidence, errors: Share) -> bool {
        let rest = |outcomes: fn(&GroupEvidence) -> Outcomes| {
            let [all, own] = [&self.total, of].map(|of| Loss::Errors.share(&outcomes(of)));
            minus(all, own)
        };
        let (now, usual) = (rest(|of| of.staged.clone()), rest(GroupEvidence::baseline));
        usual.all < of.baseline().requests()
            || now.rate() - usual.rate() >= COMPARABLE * errors.rate()
    }

    /// Finds the responses that only the new file can have caused, for requests that used to work.
    pub(super) fn certain_harm(
        &self,
        had_outage: bool,
        findings: &mut BTreeMap<RequestGroup, Finding>,
    ) -> Vec<(f64, String)> {
        let harm = |effect| {
            let loss = Loss::Own(effect);
            let hit = self.groups.iter().filter(|(group, of)| {
                group.part != WHOLE
                    && loss.share(&of.staged).bad > 0.0
                    && !(had_outage && effect == Effect::Timeout)
                    && self.is_new(**group, effect)
            });
            let hit = Vec::from_iter(hit);
            let mut sum = GroupEvidence::default();
            hit.iter().for_each(|(_, of)| sum.merge(of));
            let bad = |of: &GroupEvidence| loss.share(&of.staged).bad;
            let (worst, _) = hit.iter().max_by(|a, b| bad(a.1).total_cmp(&bad(b.1)))?;
            let old = Some(sum.with_old_file()).filter(|old| old.requests() >= MIN_REQUESTS);
            let old = old.unwrap_or_else(|| self.total.with_old_file());
            let of_others = (sum.staged).share_without_worst_client(loss, &old);
            let finding = if bad(&sum) >= MIN_REQUESTS && of_others.bad >= MIN_REQUESTS - 1.0 {
                Finding::Harmful
            } else if bad(&sum) < MIN_REQUESTS || of_others.bad > 0.0 {
                Finding::Suspicious
            } else {
                Finding::Healthy
            };
            for (group, _) in &hit {
                note(findings, whole(**group), finding);
            }
            (finding == Finding::Harmful).then(|| self.describe(whole(**worst), loss, &sum))
        };
        Effect::ALL.into_iter().filter_map(harm).collect()
    }

    /// Returns whether the old file would have had a group's requests served instead of causing
    /// `effect`.
    fn is_new(&self, group: RequestGroup, effect: Effect) -> bool {
        let Some(route) = self.groups.get(&whole(group)) else {
            return false;
        };
        let of_route = route.with_old_file();
        let is_introduced = match effect {
            Effect::Timeout => self.cuts_off(group, &of_route),
            _ => (self.change(group)).is_some_and(|of| of.impossible_before.contains(&effect)),
        };
        let [now, usual] = [&route.staged, &of_route].map(|all| Loss::Own(effect).share(all));
        let own = Some(self.groups[&group].with_old_file()).filter(|own| own.requests() > 0.0);
        let was_lost = own.unwrap_or(of_route).share(|outcome| {
            outcome.is_error() || (outcome.is_diversion() && Outcome::Own(effect).is_diversion())
        });
        is_introduced
            && was_lost.rate() < 0.5
            && (usual.bad == 0.0 || now.evidence(usual, 0.0) >= CONVINCING)
    }

    pub(super) fn describe(
        &self,
        group: RequestGroup,
        loss: Loss,
        of: &GroupEvidence,
    ) -> (f64, String) {
        let [now, old] = [&of.staged, &of.with_old_file()].map(|outcomes| loss.share(outcomes));
        let route = self.change(group).map_or(ANY_ROUTE, |of| &of.name);
        let method = group.method.as_str();
        let which = match group.part {
            WHOLE | RequestGroup::ANY_PATH => format!("{method} on {route}"),
            RequestGroup::WEBSOCKETS => format!("WebSockets on {route}"),
            _ => format!("{method} on some paths of {route}"),
        };
        let sentence = format!(
            "{:.0} of {:.0} requests for {} {} ({which}), compared with {:.0} of {:.0} with the old \
             configuration",
            now.bad,
            now.all,
            self.service,
            loss.in_words(),
            old.bad,
            old.all
        );
        (now.bad, sentence)
    }
}
