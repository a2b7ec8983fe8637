//! A simulated control-plane replica. It shares snapshots of its statistics, runs the real
//! controller and the real rules for requesting reports, then commits and publishes. All decisions
//! from one evaluation go into one commit.

use std::time::Duration;

use fleet_rules::{
    Breaker,
    breaker::{BreakerEvent, StateName, Version},
    controller::{CALM, Controller, HOT, Observations, SPACING, TrialResult},
    report_requests::{OTHERS_AFTER, ReportRequests, ReportRounds, SecondRound},
};

use super::{
    Event, Micros, ToAgent, ToReplica, World, micros, ms,
    statistics::{ReplicaSurroundings, Statistics},
};

/// The round-trip time to the store.
const STORE: Micros = ms(1);
/// The retry interval while the store is unreachable.
const AWAY: Micros = ms(250);
pub const SNAPSHOT_LIFE: Duration = Duration::from_secs(3);

pub struct Proposal {
    expected: Version,
    next: Breaker,
    happenings: Vec<BreakerEvent>,
    /// The trial results that this proposal consumed, which are reused if another replica commits
    /// first.
    results: Vec<TrialResult>,
}

#[derive(Default)]
pub struct Replica {
    pub up: bool,
    pub life: u64,
    figures: Statistics,
    controller: Controller,
    asking: ReportRequests,
    results: Vec<TrialResult>,
    /// The time of the next evaluation.
    due: Option<Micros>,
    /// The earliest time at which the next evaluation may start.
    spaced_until: Micros,
    committing: bool,
    /// The breaker as this replica last read it from the store.
    adopted: Option<Breaker>,
    published: Option<Version>,
    published_at: Micros,
}

impl Replica {
    pub fn started(life: u64) -> Self {
        Self {
            up: true,
            life,
            ..Self::default()
        }
    }

    fn is_in(&self, life: u64) -> bool {
        self.up && self.life == life
    }

    fn state(&self) -> StateName {
        let adopted = self.adopted.as_ref();
        adopted.map_or(StateName::Closed, |breaker| breaker.fleet.state())
    }
}

impl World {
    pub(super) fn at_replica(&mut self, replica: usize, agent: usize, message: ToReplica) {
        let now = self.time();
        let it = &mut self.replicas[replica];
        if !it.up {
            return;
        }
        match message {
            ToReplica::Report(report) => {
                let intake = it
                    .figures
                    .record(agent, &self.agents[agent].pop, report, now);
                let is_closed = it.state() == StateName::Closed;
                let is_throttled = intake.overloaded && self.setup.policy.overload_throttle;
                if is_throttled && it.asking.is_due_for_throttle(now) {
                    let turns = it.asking.for_throttle(it.figures.users(), now);
                    self.ask_in_turns(replica, turns);
                }
                if intake.urgent && is_closed {
                    self.evaluate_in(replica, 0);
                }
            }
            ToReplica::Trial(lease, outcome) => {
                it.results.push(TrialResult::new(lease, outcome, false));
                self.evaluate_in(replica, 0);
            }
        }
    }

    fn ask_in_turns(&mut self, replica: usize, turns: ReportRounds<usize>) {
        self.ask(replica, turns.first);
        if let Some(turn) = turns.second {
            let life = self.replicas[replica].life;
            self.after(
                micros(OTHERS_AFTER),
                Event::AskOthers {
                    replica,
                    life,
                    turn,
                },
            );
        }
    }

    pub(super) fn ask_others(&mut self, replica: usize, life: u64, turn: SecondRound<usize>) {
        let now = self.time();
        let it = &mut self.replicas[replica];
        if it.is_in(life) {
            let state = it.state();
            let others = it
                .asking
                .second_turn(turn, state, || it.figures.users(), now);
            self.ask(replica, others);
        }
    }

    fn ask(&mut self, replica: usize, agents: Vec<usize>) {
        for agent in agents {
            if self.agents[agent].replica == replica {
                self.send(|| Event::AtAgent {
                    agent,
                    message: ToAgent::ReportNow,
                });
            }
        }
    }

    /// Schedules an evaluation after `wait`, unless one is due sooner.
    pub(super) fn evaluate_in(&mut self, replica: usize, wait: Micros) {
        let it = &mut self.replicas[replica];
        let at = (self.now + wait).max(it.spaced_until);
        if it.up && it.due.is_none_or(|due| at < due) {
            it.due = Some(at);
            self.after(at - self.now, Event::Look { replica });
        }
    }

    /// Periodically resends the current decision, because the network may have lost it.
    pub(super) fn replica_tick(&mut self, replica: usize, life: u64) {
        let it = &self.replicas[replica];
        if !it.is_in(life) {
            return;
        }
        if self.now - it.published_at >= micros(CALM) {
            self.publish(replica, true);
        }
        if self.replicas[replica].due.is_none() {
            self.evaluate_in(replica, 0);
        }
        self.after(micros(HOT), Event::ReplicaTick { replica, life });
    }

    pub(super) fn look_if_due(&mut self, replica: usize) {
        let it = &mut self.replicas[replica];
        if !it.up || it.due.take_if(|due| *due == self.now).is_none() {
            return;
        }
        let wait = match (self.store.up, it.committing) {
            (false, _) => AWAY,
            (true, true) => STORE,
            (true, false) => self.evaluate(replica),
        };
        self.evaluate_in(replica, wait);
    }

    /// Evaluates the backend, and returns the time until the next evaluation.
    fn evaluate(&mut self, replica: usize) -> Micros {
        let now = self.time();
        let mut breaker = self.store.breaker.clone();
        let expected = breaker.version;
        self.replicas[replica].adopted = Some(breaker.clone());
        self.publish(replica, false);

        let it = &mut self.replicas[replica];
        let policy = &self.setup.policy;
        let since = breaker.evidence_since().max(now - policy.window);
        let own = it
            .figures
            .snapshot(policy, it.controller.baseline(), since, now);
        self.store.snapshots.insert(replica, (now, own));
        let all = self.snapshots();
        let mut observed = Observations::new(&all.view, self.rng.unit());
        observed.own_view = Some(&self.store.snapshots[&replica].1.view);
        observed.throttled = Some(&all.throttled);
        observed.demand = Some(all.demand);
        observed.wanting = &all.wanting;

        let throttles = !self.replicas[..replica].iter().any(|other| other.up);
        let it = &mut self.replicas[replica];
        let results = std::mem::take(&mut it.results);
        for result in &results {
            it.controller.trial_ended(result.clone());
        }
        let around = ReplicaSurroundings {
            figures: &it.figures,
            leases: &self.leases,
            throttles,
        };
        let evaluate = it.controller.evaluate(&observed, policy);
        let (conclusion, happenings) = evaluate.run(&mut breaker, &around, now);

        it.spaced_until = if conclusion.is_about_to_open {
            self.now
        } else {
            self.now + micros(SPACING)
        };
        it.committing = breaker.version != expected;
        let life = it.life;
        let commits = it.committing;
        if conclusion.wanted_reports {
            let turns = it.asking.for_verdict(|| it.figures.users(), now);
            self.ask_in_turns(replica, turns);
        }
        if commits {
            let proposal = Box::new(Proposal {
                expected,
                next: breaker,
                happenings,
                results,
            });
            self.after(
                STORE,
                Event::Commit {
                    replica,
                    life,
                    proposal,
                },
            );
        }
        micros(conclusion.next_evaluation)
    }

    pub(super) fn commit(&mut self, replica: usize, life: u64, proposal: Proposal) {
        let won = self.store.up && self.store.breaker.version == proposal.expected;
        let now = self.time();
        if won {
            self.store.breaker = proposal.next.clone();
            let happenings = proposal.happenings.clone();
            self.store.history.push((now, proposal.next, happenings));
            for other in (0..self.replicas.len()).filter(|other| *other != replica) {
                self.after(STORE, Event::Hint { replica: other });
            }
        }
        // A commit that the store accepted stays, even if the replica that made it has crashed
        // since.
        let it = &mut self.replicas[replica];
        if !it.is_in(life) {
            return;
        }
        it.committing = false;
        if !won {
            it.results.extend(proposal.results);
            self.evaluate_in(replica, 0);
            return;
        }
        it.adopted = Some(self.store.breaker.clone());
        self.publish(replica, false);
        for happening in proposal.happenings {
            if let BreakerEvent::TrialGranted(lease) = happening
                && let Some((agent, life)) = self.replicas[replica].figures.session(&lease.agent)
            {
                self.send(|| Event::AtAgent {
                    agent,
                    message: ToAgent::Grant(lease.clone(), life),
                });
            }
        }
    }

    /// Sends the decision to this replica's agents if it has not been sent yet, or if `again` is
    /// true.
    fn publish(&mut self, replica: usize, again: bool) {
        let it = &mut self.replicas[replica];
        let Some(breaker) = it.adopted.clone() else {
            return;
        };
        if !again && it.published == Some(breaker.version) {
            return;
        }
        it.published = Some(breaker.version);
        it.published_at = self.now;
        for agent in 0..self.agents.len() {
            if self.agents[agent].replica == replica {
                self.send(|| Event::AtAgent {
                    agent,
                    message: ToAgent::Decision(Box::new(breaker.clone())),
                });
            }
        }
    }
}
