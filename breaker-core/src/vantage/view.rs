//! What agents saw of one backend, by POP: sums, and the worst witnesses to leave out of them.

use super::HEARD_SHARE;
use crate::{
    accused::{self, Accused},
    evidence::{Baseline, Rule},
    ids::{AgentId, PopId},
    outcome::FailureCounts,
    policy::BreakerPolicy,
    time::Timestamp,
    window::Window,
};

/// Agents of one POP that are left out in turn to find the worst witness: those that accuse most.
const COMPARED: usize = 16;

/// One agent's own window, kept apart so that it can be left out of a sum.
#[derive(Debug, Clone, PartialEq)]
pub struct Witness {
    /// The agent.
    pub agent: AgentId,
    /// The outcomes of its requests.
    pub window: Window,
}

/// One replica's counts for one backend in one POP. Views of replicas add up.
///
/// `total` and the witnesses' windows have the same slots and are compacted together, so that a
/// witness can be subtracted exactly.
#[derive(Debug, Clone, PartialEq)]
pub struct PopView {
    /// The POP.
    pub pop: PopId,
    /// Agents with traffic in the window.
    pub agents: u32,
    /// Sum over all its agents.
    pub total: Window,
    /// The worst agents by each rule, at most one for each rule and replica. An
    /// agent that moved between replicas is one witness with both windows.
    pub worst: Vec<Witness>,
    /// Four fifths of its agents have reported up to this time: see [`PopView::heard`].
    pub heard: Timestamp,
    /// A quarter of its agents without failures has: see [`PopView::partly_heard`].
    pub partly_heard: Timestamp,
    /// Connected agents, with traffic or without; 0: not known.
    pub connected: u32,
    /// URLs and callers whose requests fail.
    pub accused: Vec<Accused>,
    /// How requests failed over the last ten seconds.
    pub failures: FailureCounts,
}

impl PopView {
    /// Builds the view from every agent's window. The worst agents are picked by the evidence
    /// since `since`, see `Breaker::evidence_since`.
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

    /// As [`Self::of_agents`], with the sum of the windows of all `count` agents with traffic. `agents`
    /// need only be those with bad outcomes, or the only one.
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
        let rules = match view.total.has_trouble() {
            true => Rule::all(policy, baseline),
            false => Vec::new(),
        };
        let mut accused: Vec<(&AgentId, &Window)> = rules
            .iter()
            .filter_map(|rule| worst_by(rule, &view.total, agents, since))
            .collect();
        accused.sort_by_key(|(agent, _)| *agent);
        accused.dedup_by_key(|(agent, _)| *agent);
        // A lone agent is named even without a bad outcome. After it moves to another replica,
        // its successes there must not count as another witness's.
        if let (1, &[alone]) = (count, agents) {
            accused = vec![alone];
        }
        view.worst = accused
            .into_iter()
            .map(|(agent, window)| Witness {
                agent: agent.clone(),
                window: window.clone(),
            })
            .collect();
        view
    }

    /// Sets when its agents with traffic last reported; without this call the view counts as
    /// complete. A fifth of them may be late, so that one agent that hangs does not delay the
    /// verdict.
    #[must_use]
    pub fn heard(mut self, mut times: Vec<Timestamp>) -> Self {
        let late = times.len() / 5;
        self.heard = nth(&mut times, late).unwrap_or(self.heard);
        self.partly_heard = self.heard;
        self
    }

    /// Sets when its agents with traffic and without failures last reported. Failures are reported at
    /// once, so a quarter of the others shows whether requests are still served. Call it after
    /// [`heard`](Self::heard).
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
        for witness in &other.worst {
            match self.worst.iter_mut().find(|w| w.agent == witness.agent) {
                Some(mine) => mine.window.merge(&witness.window),
                None => self.worst.push(witness.clone()),
            }
        }
        self.worst.sort_by(|a, b| a.agent.cmp(&b.agent));
        self.connected = self.connected.max(other.connected);
        accused::merge(&mut self.accused, &other.accused);
        self.failures += other.failures;
    }

    /// Only one of several connected agents has traffic.
    pub(super) const fn has_lone_witness(&self) -> bool {
        self.agents == 1 && self.connected > 1
    }
}

/// The time that `earlier` others are before.
fn nth(times: &mut [Timestamp], earlier: usize) -> Option<Timestamp> {
    (earlier < times.len()).then(|| *times.select_nth_unstable(earlier).1)
}

/// The agent without which the evidence is weakest; of equals the one that accuses most, then
/// the first by name.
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

/// All evidence about one backend.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FleetView {
    /// One entry for each POP.
    pub pops: Vec<PopView>,
    /// Failure rates while healthy.
    pub baseline: Baseline,
    /// Agents known in the last minute.
    pub agents_known: u32,
    /// Of those, reporting.
    pub agents_reporting: u32,
}

impl FleetView {
    /// Whether any outcome since then was bad.
    pub(crate) fn has_trouble_since(&self, since: Timestamp) -> bool {
        self.pops.iter().any(|pop| {
            let seen = pop.total.seen_since(since);
            seen.counts.failures + seen.counts.overloads + seen.counts.slow + seen.overdue > 0
        })
    }

    /// Adds another replica's view.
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
