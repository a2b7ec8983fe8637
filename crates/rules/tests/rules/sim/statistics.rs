//! The statistics that a simulated replica collects from its agents' reports, and the snapshot
//! (`Snapshot`) that it shares with other replicas.

use std::{cell::Cell, collections::BTreeMap, time::Duration};

use fleet_rules::{
    AgentId, Baseline, BreakerPolicy, Counts, FleetView, PopId, PopView, Timestamp, Window,
    breaker::TrialCandidate,
    controller::{CANDIDATES_TOLD, Surroundings},
    report_requests::RecentOverloads,
};

use super::agent_id;

/// An agent is a candidate for a trial request if it had demand within this time.
const LATELY: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct Slot {
    pub age_ms: u64,
    pub counts: Counts,
}

#[derive(Clone)]
pub struct Report {
    pub life: u64,
    pub sequence: u64,
    pub slots: Vec<Slot>,
    pub demand: u64,
    pub refused: u64,
    pub in_flight: u64,
}

/// The actions that an agent's report calls for at the replica.
#[derive(Default)]
pub struct Intake {
    /// Whether the report contains failures or overload responses.
    pub urgent: bool,
    /// Whether the backend rejects enough requests that the other agents should be asked for
    /// reports.
    pub overloaded: bool,
}

/// A snapshot of one replica's statistics, or the sum over all replicas.
#[derive(Clone, Default)]
pub struct Snapshot {
    pub view: FleetView,
    /// The requests rejected by the throttle and the ramp.
    pub throttled: Window,
    /// The demand for the backend, in requests per second.
    pub demand: f64,
    pub wanting: Vec<TrialCandidate>,
}

impl Snapshot {
    pub fn add(&mut self, other: &Self) {
        self.view.merge(&other.view);
        self.throttled.merge(&other.throttled);
        self.demand += other.demand;
        self.wanting.extend_from_slice(&other.wanting);
    }
}

struct AgentFigures {
    id: AgentId,
    pop: PopId,
    window: Window,
    /// The agent's demand, counted in requests.
    wanted: Window,
    /// The restart count and sequence number of the agent's newest report.
    newest: Option<(u64, u64)>,
    last_report: Timestamp,
    /// The last time that the agent reported a request in flight.
    busy: Timestamp,
}

#[derive(Default)]
pub struct Statistics {
    agents: BTreeMap<usize, AgentFigures>,
    throttled: Window,
    refusals: RecentOverloads,
}

impl Statistics {
    /// Records an agent's report, unless a newer one has already arrived.
    pub fn record(&mut self, agent: usize, pop: &PopId, report: Report, now: Timestamp) -> Intake {
        let known = self.agents.entry(agent).or_insert_with(|| AgentFigures {
            id: agent_id(agent),
            pop: pop.clone(),
            window: Window::default(),
            wanted: Window::default(),
            newest: None,
            last_report: now,
            busy: now,
        });
        let order = Some((report.life, report.sequence));
        if known.newest >= order {
            return Intake::default();
        }
        known.newest = order;
        known.last_report = now;
        if report.in_flight > 0 {
            known.busy = now;
        }
        known.wanted.record(now, requests(report.demand));
        self.throttled.record(now, requests(report.refused));
        let mut sum = Counts::default();
        for Slot { age_ms, counts } in report.slots {
            known
                .window
                .record(now - Duration::from_millis(age_ms), counts);
            sum += counts;
        }
        Intake {
            urgent: sum.failures + sum.overloads > 0,
            overloaded: self.refusals.add(sum.overloads as u32, now),
        }
    }

    /// Returns the agents that recently used the backend.
    pub fn users(&self) -> Vec<(usize, PopId)> {
        let agents = self.agents.iter();
        agents.map(|(at, known)| (*at, known.pop.clone())).collect()
    }

    /// Returns the index of the named agent, and its restart count in its last report.
    pub fn session(&self, id: &AgentId) -> Option<(usize, u64)> {
        let (agent, known) = self.agents.iter().find(|(_, known)| known.id == *id)?;
        known.newest.map(|(life, _)| (*agent, life))
    }

    /// Drops old data and sums the rest into a snapshot. The worst agents are chosen by their
    /// outcomes after `since`.
    pub fn snapshot(
        &mut self,
        policy: &BreakerPolicy,
        baseline: Baseline,
        since: Timestamp,
        now: Timestamp,
    ) -> Snapshot {
        let keep = policy.window;
        self.throttled.compact(now, keep);
        self.agents
            .retain(|_, known| now.since(known.last_report) <= keep);
        let mut wanted = 0;
        for known in self.agents.values_mut() {
            known.window.compact(now, keep);
            known.wanted.compact(now, keep);
            wanted += known.wanted.total_since(now - keep).requests;
        }
        let mut by_pop: BTreeMap<&PopId, Vec<&AgentFigures>> = BTreeMap::new();
        for known in self.agents.values() {
            by_pop.entry(&known.pop).or_default().push(known);
        }
        let pops = by_pop.into_iter().map(|(pop, agents)| {
            let windows = agents.iter().map(|known| (&known.id, &known.window));
            let view = PopView::of_agents(pop.clone(), windows, policy, baseline, since);
            let active = agents.iter().filter(|known| !known.window.is_empty());
            let without_failures = active.clone().filter(|known| !known.window.has_trouble());
            view.heard(active.map(|known| known.last_report).collect())
                .partly_heard(without_failures.map(|known| known.last_report).collect())
        });
        Snapshot {
            view: FleetView {
                pops: pops.collect(),
                baseline,
                ..FleetView::default()
            },
            throttled: self.throttled.clone(),
            demand: wanted as f64 / keep.as_secs_f64(),
            wanting: self.candidates(now).take(CANDIDATES_TOLD).collect(),
        }
    }

    fn candidates(&self, now: Timestamp) -> impl Iterator<Item = TrialCandidate> {
        self.agents.values().filter_map(move |known| {
            let wanted = known.wanted.total_since(now - LATELY).requests;
            let demand = wanted as f64 / LATELY.as_secs_f64();
            (wanted > 0).then(|| TrialCandidate {
                agent: known.id.clone(),
                pop: known.pop.clone(),
                demand,
                idempotent: demand,
            })
        })
    }
}

/// The controller's `Surroundings` in the simulation, which has no health checks, drills or other
/// backends.
pub struct ReplicaSurroundings<'a> {
    pub figures: &'a Statistics,
    /// The number of trial leases that all replicas have granted so far.
    pub leases: &'a Cell<u64>,
    /// Whether this replica sets the throttle. As in the control plane, only the first live replica
    /// does.
    pub throttles: bool,
}

impl Surroundings for ReplicaSurroundings<'_> {
    fn trial_candidates(&self, now: Timestamp) -> Vec<TrialCandidate> {
        self.figures.candidates(now).collect()
    }

    fn throttles(&self) -> bool {
        self.throttles
    }

    fn lease_id(&self) -> String {
        self.leases.set(self.leases.get() + 1);
        self.leases.get().to_string()
    }

    fn idle_for(&self, agent: &AgentId, since: Timestamp) -> Duration {
        let mut agents = self.figures.agents.values();
        let known = agents.find(|known| known.id == *agent);
        known.map_or(Duration::ZERO, |known| {
            known.last_report.since(known.busy.max(since))
        })
    }

    fn can_ask(&self) -> bool {
        true
    }
}

fn requests(requests: u64) -> Counts {
    Counts {
        requests,
        ..Counts::default()
    }
}
