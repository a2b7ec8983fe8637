//! A simulated agent, which handles requests, outcomes and trial leases using the real admission
//! and reporting rules.

use std::time::Duration;

use fleet_rules::{
    Breaker, BreakerPolicy, Counts, PopId, Timestamp, TrialLease,
    breaker::{StateName, TrialOutcome, Version},
    report_requests::pace,
    reporting::{Pace, ReportSchedule, SteadyStateSchedule, Urgency},
    window::SLOT,
};

use super::{
    Event, Micros, ToAgent, ToReplica, World, ms,
    statistics::{Report, Slot},
};

/// The backend's own latency.
const SERVICE_TIME: Micros = ms(5);
/// The route's timeout, which no request exceeds.
const LONGEST_SERVICE: Duration = Duration::from_secs(2);

pub struct Agent {
    pub pop: PopId,
    pub up: bool,
    /// The agent's restart count, used to drop messages that were sent to it before a crash.
    pub life: u64,
    pub replica: usize,
    pub applied: Option<Breaker>,
    /// The decision versions applied since the last restart, oldest first.
    pub history: Vec<Version>,
    lease: Option<TrialLease>,
    /// The IDs of all leases received since the last restart, so that a duplicated message grants
    /// nothing.
    granted: Vec<String>,
    slots: Vec<(u64, Counts)>,
    demand: u64,
    /// The number of requests rejected by the throttle or the ramp.
    refused: u64,
    sequence: u64,
    in_flight: u64,
    rhythm: ReportSchedule,
    urgency: Urgency,
    pace: Pace,
    calm_round: SteadyStateSchedule,
}

impl Agent {
    pub fn new(pop: PopId, replica: usize) -> Self {
        Self {
            pop,
            up: true,
            life: 0,
            replica,
            applied: None,
            history: Vec::new(),
            lease: None,
            granted: Vec::new(),
            slots: Vec::new(),
            demand: 0,
            refused: 0,
            sequence: 0,
            in_flight: 0,
            rhythm: ReportSchedule::default(),
            urgency: Urgency::default(),
            pace: Pace::default(),
            calm_round: SteadyStateSchedule::default(),
        }
    }

    pub fn restarted(&self) -> Self {
        Self {
            life: self.life + 1,
            ..Self::new(self.pop.clone(), self.replica)
        }
    }

    pub fn admission(&self, policy: &BreakerPolicy, now: Timestamp) -> f64 {
        self.applied.as_ref().map_or(1.0, |breaker| {
            breaker.admission(policy, Some(&self.pop), now)
        })
    }

    /// Takes the trial lease if it is usable: its circuit is HALF_OPEN, and a request can still
    /// finish before the lease expires.
    fn take_lease(&mut self, policy: &BreakerPolicy, now: Timestamp) -> Option<TrialLease> {
        let half_open = self.state(policy) == StateName::HalfOpen;
        self.lease
            .take_if(|lease| half_open && lease.expires >= now + LONGEST_SERVICE)
    }

    fn state(&self, policy: &BreakerPolicy) -> StateName {
        let applied = self.applied.as_ref();
        applied.map_or(StateName::Closed, |b| b.state(policy, Some(&self.pop)))
    }

    /// Returns whether a report is due. `hot` is the report interval during a fault.
    fn is_report_due(&mut self, policy: &BreakerPolicy, hot: Duration, now: Timestamp) -> bool {
        if self.rhythm.is_urgent() && self.pace.allow(now) {
            return true;
        }
        if self.slots.is_empty() && self.demand == 0 {
            return self.rhythm.empty_due_at(now) == Some(now);
        }
        let is_calm = self.admission(policy, now) >= 1.0;
        let calm_at = is_calm.then(|| self.calm_round.due_at());
        self.rhythm.due_at(now, calm_at, hot) <= now
    }
}

impl World {
    pub(super) fn request(&mut self, index: usize) {
        let now = self.time();
        let policy = &self.setup.policy;
        let agent = &mut self.agents[index];
        if !agent.up {
            return;
        }
        agent.demand += 1;
        let admission = agent.admission(policy, now);
        let lease = agent.take_lease(policy, now);
        let life = agent.life;
        let trial = lease.map(|lease| lease.id);
        if trial.is_none() && !self.rng.chance(admission) {
            agent.refused += u64::from(admission > 0.0);
            return;
        }
        agent.in_flight += 1;
        self.reached.push((self.now, index));
        if let Some(id) = &trial {
            self.trials_in_flight.push(id.clone());
            self.most_trials_in_flight =
                self.most_trials_in_flight.max(self.trials_in_flight.len());
        }
        let failed = self.rng.chance((self.fault)(index, self.now));
        let outcome = Event::Outcome {
            agent: index,
            life,
            failed,
            trial,
        };
        let slow = self.setup.slow.filter(|(share, _)| self.rng.chance(*share));
        self.after(slow.map_or(SERVICE_TIME, |(_, took)| ms(took)), outcome);
    }

    pub(super) fn outcome(&mut self, index: usize, life: u64, failed: bool, trial: Option<String>) {
        self.trials_in_flight
            .retain(|id| Some(id) != trial.as_ref());
        let now = self.time();
        let overloads = self.setup.overloads;
        let agent = &mut self.agents[index];
        if agent.life != life || !agent.up {
            return;
        }
        agent.in_flight -= 1;
        if let Some(id) = trial {
            let outcome = if failed {
                TrialOutcome::Failed
            } else {
                TrialOutcome::Succeeded
            };
            let replica = agent.replica;
            self.send(|| Event::AtReplica {
                replica,
                agent: index,
                message: ToReplica::Trial(id.clone(), outcome),
            });
            return;
        }
        let counts = Counts {
            requests: 1,
            failures: u64::from(failed && !overloads),
            overloads: u64::from(failed && overloads),
            slow: 0,
        };
        let slot = now.as_millis() / SLOT.as_millis() as u64;
        match agent.slots.last_mut() {
            Some((at, sum)) if *at == slot => *sum += counts,
            _ => agent.slots.push((slot, counts)),
        }
        if agent.urgency.note(now, counts) {
            agent.rhythm.failed(now);
            self.report_if_due(index);
        }
    }

    pub(super) fn report_if_due(&mut self, index: usize) {
        let now = self.time();
        let policy = &self.setup.policy;
        let hot = pace::hot_reports(self.agents.len() / self.replicas.len());
        let agent = &mut self.agents[index];
        if !agent.up || !agent.is_report_due(policy, hot, now) {
            return;
        }
        let slots = std::mem::take(&mut agent.slots);
        let age = |slot: u64| now.as_millis() - slot * SLOT.as_millis() as u64;
        let report = Report {
            life: agent.life,
            sequence: agent.sequence,
            slots: slots
                .into_iter()
                .map(|(at, counts)| Slot {
                    age_ms: age(at),
                    counts,
                })
                .collect(),
            demand: std::mem::take(&mut agent.demand),
            refused: std::mem::take(&mut agent.refused),
            in_flight: agent.in_flight,
        };
        agent.sequence += 1;
        agent.rhythm.told(now);
        agent.calm_round.told(now, pace::CALM_REPORTS);
        let replica = agent.replica;
        self.send(|| Event::AtReplica {
            replica,
            agent: index,
            message: ToReplica::Report(report.clone()),
        });
    }

    /// Gives back a trial lease that expires too soon to use, so that another agent can try.
    pub(super) fn return_lease_if_late(&mut self, index: usize) {
        let now = self.time();
        let agent = &mut self.agents[index];
        let late = |lease: &mut TrialLease| lease.expires < now + LONGEST_SERVICE;
        let Some(lease) = agent.lease.take_if(late) else {
            return;
        };
        let replica = agent.replica;
        let up = agent.up;
        if up {
            self.send(|| Event::AtReplica {
                replica,
                agent: index,
                message: ToReplica::Trial(lease.id.clone(), TrialOutcome::Returned),
            });
        }
    }

    pub(super) fn at_agent(&mut self, index: usize, message: ToAgent) {
        let now = self.time();
        let agent = &mut self.agents[index];
        if !agent.up {
            return;
        }
        match message {
            ToAgent::Decision(breaker) => {
                let newer = agent
                    .applied
                    .as_ref()
                    .is_none_or(|held| held.version < breaker.version);
                if newer {
                    let before = agent.state(&self.setup.policy);
                    agent.history.push(breaker.version);
                    agent.applied = Some(*breaker);
                    if agent.state(&self.setup.policy) != before {
                        agent.rhythm.put_off(now);
                    }
                }
            }
            ToAgent::Grant(lease, life) => {
                let known = agent.granted.contains(&lease.id);
                if life == agent.life && lease.expires > now && !known {
                    agent.granted.push(lease.id.clone());
                    agent.lease = Some(lease);
                }
            }
            ToAgent::ReportNow => {
                agent.rhythm.asked(now);
                self.report_if_due(index);
            }
        }
    }
}
