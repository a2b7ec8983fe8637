//! Keeps one agent's outcomes for each group of requests, before and during a rollout stage.

use std::{collections::BTreeMap, time::Duration};

use super::{
    GroupEvidence, Outcome, Outcomes, RequestGroup, RouteEvidence, established::EstablishedClients,
    outcomes::ESTABLISHED_CLIENT,
};
use crate::{
    Timestamp,
    rollout::{CLIENT_GROUPS, Effect},
    traffic::{Attempt, Method},
};

/// The maximum number of groups that an agent tracks. Further groups have no baseline.
const MAX_TRACKED: usize = 16 * 1024;

/// A baseline consists of the current period and the one before. A period lasts for `PERIOD`, or up to
/// `QUIET_PERIOD` while it has fewer than `FEW` requests, so that rare requests have a baseline too.
const PERIOD: Duration = Duration::from_secs(300);
const QUIET_PERIOD: Duration = Duration::from_secs(3600);
const FEW: f64 = 10.0;

/// The time within which all cores of an agent use a new fleet file.
const SWITCHES_WITHIN: Duration = Duration::from_millis(200);

/// One agent's outcomes for all its routes.
#[derive(Debug, Default)]
pub struct RouteTracker {
    history: BTreeMap<RequestGroup, History>,
    established: EstablishedClients,
    /// When the current stage began, or `None` outside of rollouts.
    stage_began: Option<Timestamp>,
    stage: BTreeMap<RequestGroup, GroupEvidence>,
}

#[derive(Debug, Default)]
struct History {
    previous: Outcomes,
    current: Outcomes,
    current_since: Timestamp,
    last: Option<Outcome>,
}

impl RouteTracker {
    /// Records a `response` that stands for `weight` responses. `part` is the request's
    /// [part](RequestGroup::part) of its route. If `is_staged`, a file that is being rolled out may
    /// have affected the request, which is then left out of the baseline.
    pub fn record(
        &mut self,
        response: &Attempt,
        (part, outcome): (u8, Outcome),
        weight: u32,
        is_staged: bool,
    ) {
        let group = RequestGroup::new(response.route, response.method, part);
        let clients = (response.client % CLIENT_GROUPS as u64) as u8;
        let count = |outcomes: &mut Outcomes, outcome: Outcome, counted_for: u8| {
            outcomes.add(outcome, counted_for, weight);
            if !outcome.is_error() {
                let waited = response.latency.unwrap_or_default().as_millis();
                outcomes.served_clients |= 1 << clients;
                outcomes.slowest_ms = outcomes.slowest_ms.max(waited as u32);
            }
        };
        // Whether a request exceeds a quota or a timeout depends on more than who sends it.
        let may_lock_out = self.stage_began.is_some()
            && matches!(outcome, Outcome::Own(of) if !matches!(of, Effect::Quota | Effect::Timeout));
        let is_established =
            may_lock_out && self.established.contains(response.route, response.client);
        if !is_staged && !may_lock_out {
            (self.established).record(response.route, response.client, !outcome.is_error());
        }
        if let Some(began) = self.stage_began
            && let Some(GroupEvidence { staged, .. }) = entry(&mut self.stage, group)
        {
            // Errors are quicker than successes. Without the successes that were in flight when the
            // stage began, a route with long polls would seem to have only errors at first.
            match (outcome, response.began < began) {
                _ if is_established => count(staged, outcome, ESTABLISHED_CLIENT + clients),
                (Outcome::Own(_), _) => count(staged, outcome, clients),
                (_, true) if outcome.is_error() => {}
                (_, true) => count(staged, Outcome::ServedEarlier, 0),
                (Outcome::Served, false) => count(staged, outcome, 0),
                (_, false) => count(staged, outcome, clients),
            }
        }
        if !is_staged && let Some(history) = entry(&mut self.history, group) {
            if history.last.replace(outcome).is_none() {
                history.current_since = response.at;
            }
            count(&mut history.current, outcome, 0);
        }
    }

    /// Drops the outcomes that are too old for a baseline.
    pub fn expire(&mut self, now: Timestamp) {
        self.history.retain(|_, history| {
            let age = now.since(history.current_since);
            if age < QUIET_PERIOD && (age < PERIOD || history.current.requests() < FEW) {
                return true;
            }
            history.previous = std::mem::take(&mut history.current);
            history.current_since = now;
            history.previous.requests() > 0.0
        });
    }

    /// Starts a rollout stage, with the outcomes so far as its baseline.
    pub fn begin_stage(&mut self, now: Timestamp) {
        let baselines = self.history.iter().map(|(group, history)| {
            let mut evidence = GroupEvidence::default();
            evidence.before.merge(&history.previous);
            evidence.before.merge(&history.current);
            if let Some(last) = history.last {
                evidence.just_before.add(last, 0, 1);
            }
            (*group, evidence)
        });
        self.stage = baselines.collect();
        self.stage_began = Some(now + SWITCHES_WITHIN);
    }

    /// Records that the agent no longer takes part in a rollout.
    pub fn end_stage(&mut self) {
        self.stage.clear();
        self.stage_began = None;
    }

    /// Returns the current stage's outcomes for the routes with the given keys.
    pub fn evidence(&self, routes: impl Iterator<Item = u64>) -> RouteEvidence {
        let groups = routes.flat_map(|route| {
            let first = RequestGroup::new(route, Method::ALL[0], 0);
            let from_first = self.stage.range(first..);
            from_first.take_while(move |(group, _)| group.route == route)
        });
        let groups = groups.map(|(group, evidence)| (*group, evidence.clone()));
        RouteEvidence(groups.collect())
    }
}

fn entry<T: Default>(all: &mut BTreeMap<RequestGroup, T>, group: RequestGroup) -> Option<&mut T> {
    (all.len() < MAX_TRACKED || all.contains_key(&group)).then(|| all.entry(group).or_default())
}
