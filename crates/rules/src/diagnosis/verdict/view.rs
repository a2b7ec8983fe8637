//! Aggregates the outcomes that agents saw for one backend, by POP. The worst agents' outcomes are
//! also kept separately, so that they can be subtracted from the totals.

use crate::evidence::HEARD_SHARE;
use crate::{
    evidence::{Baseline, Rule, TripReason},
    ids::{AgentId, PopId},
    outcome::FailureCounts,
    outliers::{self, OutlierCandidate, OutlierKind},
    policy::BreakerPolicy,
    time::Timestamp,
    window::Window,
};

/// The agents per POP that are examined to find its worst one. Each needs the POP to be scored again.
const COMPARED: usize = 16;

/// One agent's outcomes, kept separately so that they can be subtracted from a POP's total.
#[derive(Debug, Clone, PartialEq)]
pub struct AgentView {
    /// The agent that reported the outcomes.
    pub agent: AgentId,
    /// The outcomes of the agent's requests.
    pub window: Window,
}

/// One replica's outcome counts for one backend in one POP. Views from several replicas can be
/// added together.
///
/// `total` and the windows in `worst` have the same time slots and are compacted together, so that
/// an agent's outcomes can be subtracted exactly.
#[derive(Debug, Clone, PartialEq)]
pub struct PopView {
    /// The POP that this view covers.
    pub pop: PopId,
    /// The number of the POP's agents that have recently sent requests to the backend.
    pub agents: u32,
    /// The combined outcomes of all of the POP's agents.
    pub total: Window,
    /// The agents with the most failed or slow requests, kept so that they can be excluded from
    /// `total`. Each replica adds at most one agent per rule (failures, overload, slow calls). An
    /// agent that moved between replicas has a single merged entry.
    pub worst: Vec<AgentView>,
    /// The time up to which four fifths of the agents have reported. See [`PopView::heard`].
    pub heard: Timestamp,
    /// The time up to which a quarter of the failure-free agents have reported. See
    /// [`PopView::partly_heard`].
    pub partly_heard: Timestamp,
    /// The number of connected agents, with or without traffic, or 0 if unknown.
    pub connected: u32,
    /// The URLs and clients whose requests are failing.
    pub accused: Vec<OutlierCandidate>,
    /// The failures of the last ten seconds, by kind.
    pub failures: FailureCounts,
}

impl PopView {
    /// Sums the request outcomes of a POP's agents, and keeps those of the worst agents separately
    /// so that they can be excluded later. Only outcomes after `since` decide which agents are
    /// worst (see `Breaker::evidence_since`).
    pub fn of_agents<'a>(
        pop: PopId,
        agents: impl Iterator<Item = (&'a AgentId, &'a Window)>,
        policy: &BreakerPolicy,
        baseline: Baseline,
        since: Timestamp,
    ) -> Self {
        let agents: Vec<_> = agents.filter(|(_, window)| !window.is_empty()).collect();
        let total = Window::sum(agents.iter().map(|(_, window)| *window));
        Self::of_total(pop, total, agents.len(), &agents, policy, baseline, since)
    }

    /// Builds a POP's outcome summary like [`Self::of_agents`], but from a precomputed `total`.
    /// `count` is the number of agents with traffic. `agents` needs to list only the agents with
    /// failed or slow requests, or the sole agent if `count` is 1.
    pub fn of_total(
        pop: PopId,
        total: Window,
        count: usize,
        agents: &[(&AgentId, &Window)],
        policy: &BreakerPolicy,
        baseline: Baseline,
        since: Timestamp,
    ) -> Self {
        let mut view = Self {
            pop,
            agents: count.try_into().unwrap_or(u32::MAX),
            total,
            worst: Vec::new(),
            heard: Timestamp::from_millis(u64::MAX),
            partly_heard: Timestamp::from_millis(u64::MAX),
            connected: 0,
            accused: Vec::new(),
            failures: FailureCounts::default(),
        };
        let rules = if view.total.has_trouble() {
            Rule::all(policy, baseline)
        } else {
            Vec::new()
        };
        let mut accused: Vec<(&AgentId, &Window)> = rules
            .iter()
            .filter_map(|rule| worst_by(rule, &view.total, agents, since))
            .collect();
        accused.sort_by_key(|(agent, _)| *agent);
        accused.dedup_by_key(|(agent, _)| *agent);
        // An only agent is always named, or it would look like two after moving to another replica.
        if let (1, &[alone]) = (count, agents) {
            accused = vec![alone];
        }
        view.worst = accused
            .into_iter()
            .map(|(agent, window)| AgentView {
                agent: agent.clone(),
                window: window.clone(),
            })
            .collect();
        view
    }

    /// Records the time up to which the POP's request outcomes are complete. `times` holds the last
    /// report time of each agent with traffic. The slowest fifth of the agents is ignored, so that
    /// one hung agent does not delay the breaker's decision. Without this call, all outcomes count
    /// as complete.
    #[must_use]
    pub fn heard(mut self, mut times: Vec<Timestamp>) -> Self {
        let late = times.len() / 5;
        self.heard = nth(&mut times, late).unwrap_or(self.heard);
        self.partly_heard = self.heard;
        self
    }

    /// Records up to when enough successes have been reported to show whether the backend still
    /// serves requests. `times` holds the last report times of the POP's agents that have traffic
    /// but no failures. A quarter of these agents is enough, because failures are reported
    /// immediately. Call this after [`heard`](Self::heard).
    #[must_use]
    pub fn partly_heard(mut self, mut times: Vec<Timestamp>) -> Self {
        let late = times.len() - times.len().div_ceil(HEARD_SHARE);
        self.partly_heard = nth(&mut times, late).unwrap_or(self.heard).max(self.heard);
        self
    }

    fn merge(&mut self, other: &Self) {
        self.agents = self.agents.saturating_add(other.agents);
        self.heard = self.heard.min(other.heard);
        self.partly_heard = self.partly_heard.min(other.partly_heard);
        self.total.merge(&other.total);
        for reporter in &other.worst {
            match self.worst.iter_mut().find(|w| w.agent == reporter.agent) {
                Some(mine) => mine.window.merge(&reporter.window),
                None => self.worst.push(reporter.clone()),
            }
        }
        self.worst.sort_by(|a, b| a.agent.cmp(&b.agent));
        self.connected = self.connected.max(other.connected);
        outliers::merge(&mut self.accused, &other.accused);
        self.failures += other.failures;
    }

    /// Returns whether only one of the POP's several agents sends requests to the backend.
    pub(super) const fn has_single_reporter(&self) -> bool {
        self.agents == 1 && self.connected > 1
    }
}

/// Returns the time that has `earlier` of the `times` before it.
fn nth(times: &mut [Timestamp], earlier: usize) -> Option<Timestamp> {
    (earlier < times.len()).then(|| *times.select_nth_unstable(earlier).1)
}

/// Returns the agent that contributes most to the evidence that the backend is failing, found by
/// scoring the POP without each agent in turn. Ties go to the agent with the worst results of its
/// own, then to the first by name.
fn worst_by<'a>(
    rule: &Rule,
    total: &Window,
    agents: &[(&'a AgentId, &'a Window)],
    since: Timestamp,
) -> Option<(&'a AgentId, &'a Window)> {
    let own = agents
        .iter()
        .filter(|(_, window)| window.has_trouble())
        .map(|(agent, window)| (rule.score(window, since), *agent, *window));
    let mut own: Vec<_> = own.filter(|(own, ..)| own.bad > 0).collect();
    if own.len() > COMPARED {
        own.sort_by(|(own_a, a, _), (own_b, b, _)| own_b.cmp_strength(own_a).then(a.cmp(b)));
        own.truncate(COMPARED);
    }
    own.into_iter()
        .map(|(own, agent, window)| (rule.score_without(total, window, since), own, agent, window))
        .min_by(|(left_a, own_a, a, _), (left_b, own_b, b, _)| {
            left_a
                .cmp_strength(left_b)
                .then(own_b.cmp_strength(own_a))
                .then(a.cmp(b))
        })
        .map(|(_, _, agent, window)| (agent, window))
}

/// The request outcomes that the whole fleet has reported for one backend, from which its breaker's
/// decisions are made.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FleetView {
    /// The outcomes reported by each POP.
    pub pops: Vec<PopView>,
    /// The backend's failure rates while healthy.
    pub baseline: Baseline,
    /// The number of agents seen in the last minute.
    pub agents_known: u32,
    /// The number of known agents that are currently reporting.
    pub agents_reporting: u32,
}

impl FleetView {
    /// Returns whether any request after `since` failed, got an overload response or was slow.
    pub(crate) fn has_fault_since(&self, since: Timestamp) -> bool {
        self.pops.iter().any(|pop| {
            let seen = pop.total.seen_since(since);
            seen.counts.failures + seen.counts.overloads + seen.counts.slow + seen.overdue > 0
        })
    }

    /// Returns a copy in which all failures count as overload responses.
    pub(crate) fn with_failures_as_overloads(&self) -> Self {
        let mut view = self.clone();
        for pop in &mut view.pops {
            let agents = pop.worst.iter_mut().map(|agent| &mut agent.window);
            let accused = pop.accused.iter_mut().map(|one| &mut one.window);
            (agents.chain(accused).chain([&mut pop.total]))
                .for_each(Window::count_failures_as_overloads);
        }
        view
    }

    /// Returns the time of the latest request that the backend served, however slowly.
    pub(crate) fn last_served(&self) -> Option<Timestamp> {
        self.pops
            .iter()
            .filter_map(|pop| pop.total.last_served())
            .max()
    }

    /// Returns whether the slow calls since `from` are those of one client.
    pub fn is_slow_for_one_client(&self, from: Timestamp) -> bool {
        let mut clients = self.accused();
        clients.retain(|one| one.kind == OutlierKind::Caller && !one.is_endpoint());
        let rule = Rule::new(
            TripReason::SlowCallRate,
            &BreakerPolicy::default(),
            self.baseline,
        );
        rule.and_then(|rule| outliers::blame(&rule, &self.outcomes(), &clients, from, from))
            .is_some()
    }

    /// Returns the outcomes of all POPs together.
    pub(crate) fn outcomes(&self) -> Window {
        Window::sum(self.pops.iter().map(|pop| &pop.total))
    }

    /// Returns the URLs, clients and endpoints whose requests are failing at any POP.
    pub(crate) fn accused(&self) -> Vec<OutlierCandidate> {
        let mut accused = Vec::new();
        self.pops
            .iter()
            .for_each(|pop| outliers::merge(&mut accused, &pop.accused));
        accused
    }

    /// Adds another replica's view of the same backend.
    pub fn merge(&mut self, other: &Self) {
        for view in &other.pops {
            match self.pops.iter_mut().find(|p| p.pop == view.pop) {
                Some(mine) => mine.merge(view),
                None => self.pops.push(view.clone()),
            }
        }
        self.pops.sort_by(|a, b| a.pop.cmp(&b.pop));
        self.baseline.add(other.baseline);
        self.agents_known = self.agents_known.saturating_add(other.agents_known);
        self.agents_reporting = self.agents_reporting.saturating_add(other.agents_reporting);
    }
}
