//! Evaluates a candidate configuration by running a second breaker and controller for each backend,
//! with the candidate's policy and the live statistics.
//!
//! The results are neither enforced nor stored. All replicas see the same statistics, so they get
//! the same results for the time that they have been running. Each backend is evaluated on its own,
//! so the limit on how many breakers may open at once (the blast-radius limit) does not apply.

use std::{
    borrow::Cow,
    collections::{BTreeMap, VecDeque},
};

use fleet_rules::{
    BackendName, Breaker, BreakerPolicy, Mode, PopId, Timestamp, TripReason, breaker::StateName,
    controller::Controller, queue::QueueState,
};
use parking_lot::Mutex;

use super::{DecisionContext, alternatives};
use crate::{
    state::{clock::jitter, config::ActiveConfig},
    store::ReplicaView,
};

/// The maximum number of episodes that are kept for each backend. An episode is a period in which
/// the breaker would have been open under the candidate (proposed) configuration. Older episodes
/// only count towards the totals.
const EPISODES: usize = 20;

/// The simulated breakers that show how a candidate (proposed) configuration would behave on live
/// traffic.
#[derive(Debug, Default)]
pub(crate) struct Candidates(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// When the candidate configuration that is being simulated was set. A different time means a
    /// new candidate, which restarts the simulation.
    set: Timestamp,
    backends: BTreeMap<BackendName, CandidateBreaker>,
}

/// A period during which a backend's breaker would have been open if the candidate (proposed)
/// configuration had been active.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Episode {
    /// When the breaker would have opened.
    pub opened: Timestamp,
    /// When the breaker would have closed, or `None` if it would still be open.
    pub closed: Option<Timestamp>,
    /// The rule that would have opened the breaker.
    pub reason: TripReason,
    /// The number of requests that would have been rejected while the breaker was open, because no
    /// other region had capacity for them.
    pub rejected: f64,
    /// The peak traffic, in requests per second, that would have failed over to other regions while
    /// the breaker was open.
    pub moved: f64,
}

/// The simulated state of one backend under the candidate configuration.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct CandidateBreaker {
    breaker: Breaker,
    controller: Controller,
    /// The estimated state of the request queue at the backend. The simulation copies this estimate
    /// from the controller of the backend's real breaker.
    queue: QueueState,
    evaluated: Timestamp,
    /// The most recent periods during which the simulated breaker was open, oldest first.
    episodes: VecDeque<Episode>,
    /// Totals for the old episodes (periods with an open breaker) that were dropped from
    /// `episodes`: how many there were, and how many requests they would have rejected.
    forgotten: (usize, f64),
}

/// The inputs for evaluating one backend under the candidate configuration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Samples<'a> {
    /// The backend's statistics, summed over all replicas.
    pub figures: &'a ReplicaView,
    /// Whether the live breaker admits requests to the backend. If it does not, there are no
    /// request outcomes for the simulated breaker to evaluate.
    pub flowing: bool,
    /// The requests per second that the service's other regions would take over from this backend.
    pub room: f64,
    /// A uniform random number in [0, 1) that adds jitter to the simulated breaker's timing.
    pub jitter: f64,
}

impl Candidates {
    /// Advances the simulation of one backend's breaker under the candidate configuration. Does
    /// nothing if the candidate has the same breaker settings as the active configuration.
    pub(crate) fn evaluate(
        &self,
        ctx: &DecisionContext,
        live: &Breaker,
        name: &BackendName,
        figures: &ReplicaView,
    ) {
        let Some(fleet) = ctx.config() else {
            return;
        };
        let Some((set, policy)) = policies(&fleet, name) else {
            return;
        };
        let now = ctx.clock.now();
        let flowing = fleet
            .policy(name)
            .is_some_and(|policy| live.admission(policy, None, now) > 0.0);
        let mut state = self.0.lock();
        if state.set != set {
            *state = State {
                set,
                backends: BTreeMap::new(),
            };
        }
        let beside = state.backends.entry(name.clone());
        let beside = beside.or_insert_with(|| CandidateBreaker::new(now));
        let others = alternatives::of(ctx, &fleet, name, &beside.breaker);
        beside.queue = ctx.snapshots.queue(name);
        let policy =
            beside
                .controller
                .policy_for(&policy, &others, &beside.queue, &beside.breaker, now);
        let samples = Samples {
            figures,
            flowing,
            room: others.absorbed * figures.demand_milli as f64 / 1000.0,
            jitter: jitter(),
        };
        beside.evaluate(&samples, &policy, now);
    }

    /// Returns a backend's simulated breaker state under the candidate configuration that was set
    /// at the time `set`. Returns `None` if the backend has not been evaluated under that candidate
    /// yet.
    pub(crate) fn get(&self, set: Timestamp, name: &BackendName) -> Option<CandidateBreaker> {
        let state = self.0.lock();
        let of_this = state.set == set;
        state.backends.get(name).filter(|_| of_this).cloned()
    }

    /// Discards the simulated breakers of the backends for which `keep` returns false.
    pub(crate) fn retain(&self, keep: impl Fn(&BackendName) -> bool) {
        self.0.lock().backends.retain(|name, _| keep(name));
    }
}

/// Returns the time at which the candidate (proposed) configuration was set, and its breaker policy
/// for the backend `name`. Returns `None` if there is nothing to simulate, because that policy
/// equals the live policy or disables the breaker.
pub(crate) fn policies(
    fleet: &ActiveConfig,
    name: &BackendName,
) -> Option<(Timestamp, BreakerPolicy)> {
    fleet
        .candidate_differs(name)
        .then(|| in_shadow(fleet, name))?
}

fn in_shadow(fleet: &ActiveConfig, name: &BackendName) -> Option<(Timestamp, BreakerPolicy)> {
    let candidate = fleet.candidate.as_ref()?;
    let live = fleet.policy(name)?;
    let policy = candidate.policy(name)?;
    (policy.mode != Mode::Disabled).then(|| {
        let policy = BreakerPolicy {
            mode: Mode::Shadow,
            // Keep the live configuration's threshold for slow calls. Agents count slow calls by
            // the live threshold, so there is no data for a different one.
            slow_call_duration: policy.slow_call_duration.and(live.slow_call_duration),
            ..policy.clone()
        };
        (candidate.applied, policy)
    })
}

/// Returns the `live` breaker policy, with its statistics window extended if the candidate
/// configuration uses a longer window. Enough samples are then kept to evaluate both policies.
pub(crate) fn widened<'a>(
    fleet: &ActiveConfig,
    name: &BackendName,
    live: &'a BreakerPolicy,
) -> Cow<'a, BreakerPolicy> {
    match policies(fleet, name) {
        Some((_, policy)) if policy.window > live.window => Cow::Owned(BreakerPolicy {
            window: policy.window,
            ..live.clone()
        }),
        _ => Cow::Borrowed(live),
    }
}

impl CandidateBreaker {
    /// Creates a simulated breaker that is closed and has not been evaluated yet.
    pub(crate) fn new(now: Timestamp) -> Self {
        Self {
            breaker: Breaker::new(0, now),
            controller: Controller::default(),
            queue: QueueState::default(),
            evaluated: now,
            episodes: VecDeque::new(),
            forgotten: (0, 0.0),
        }
    }

    /// Advances the simulated breaker by one evaluation, and counts the requests that it would have
    /// rejected since the last evaluation. `policy` is in SHADOW (observe-only) mode, so the
    /// backend keeps getting normal traffic. That traffic replaces the trial requests that would
    /// test for recovery.
    pub(crate) fn evaluate(
        &mut self,
        samples: &Samples<'_>,
        policy: &BreakerPolicy,
        now: Timestamp,
    ) {
        let figures = samples.figures;
        let demand = figures.demand_milli as f64 / 1000.0;
        let past = now.since(self.evaluated).as_secs_f64();
        self.evaluated = now;
        if let Some(open) = self.open_episode() {
            open.rejected += (demand - samples.room).max(0.0) * past;
            open.moved = open.moved.max(demand.min(samples.room));
        }
        let open = self.breaker.fleet.state() != StateName::Closed;
        // Keep the simulated breaker open while the real breaker admits no requests. A backend
        // without requests has no failures, and the simulation would mistake that for a recovery.
        if open && !samples.flowing {
            return;
        }
        let mut observed = figures.observations(samples.jitter);
        observed.queue = Some(self.queue);
        let evaluate = self.controller.evaluate(&observed, policy);
        let (conclusion, _) = evaluate.run(&mut self.breaker, &(), now);
        // Start an episode (a recorded period with an open breaker) only when the simulated breaker
        // opens, not when it merely throttles.
        match (open, self.breaker.fleet.state()) {
            (false, StateName::Open | StateName::HalfOpen) => {
                self.episodes.push_back(Episode {
                    opened: now,
                    closed: None,
                    reason: conclusion.verdict.evidence.rule,
                    rejected: 0.0,
                    moved: demand.min(samples.room),
                });
                if self.episodes.len() > EPISODES
                    && let Some(oldest) = self.episodes.pop_front()
                {
                    self.forgotten.0 += 1;
                    self.forgotten.1 += oldest.rejected;
                }
            }
            (true, StateName::Closed) => {
                if let Some(ended) = self.open_episode() {
                    ended.closed = Some(now);
                }
            }
            _ => {}
        }
    }

    fn open_episode(&mut self) -> Option<&mut Episode> {
        self.episodes.back_mut().filter(|e| e.closed.is_none())
    }

    /// Returns the simulated breaker's current state.
    pub(crate) fn state(&self) -> StateName {
        self.breaker.fleet.state()
    }

    /// Returns the most recent periods during which the simulated breaker was open, oldest first.
    pub(crate) fn episodes(&self) -> impl ExactSizeIterator<Item = &Episode> {
        self.episodes.iter()
    }

    /// Returns two totals for the simulated breaker: how often it would have opened, and how many
    /// requests it would have rejected.
    pub(crate) fn total(&self) -> (usize, f64) {
        let kept: f64 = self.episodes.iter().map(|e| e.rejected).sum();
        let (count, rejected) = self.forgotten;
        (count + self.episodes.len(), rejected + kept)
    }

    /// Returns the POPs whose per-POP breaker for this backend would be open or half-open under the
    /// candidate configuration.
    pub(crate) fn pops(&self) -> impl Iterator<Item = &PopId> {
        let pops = self.breaker.pops.iter();
        pops.filter(|(_, circuit)| circuit.state() != StateName::Closed)
            .map(|(pop, _)| pop)
    }
}

#[cfg(test)]
mod tests;
