//! Runs one evaluation of a backend. Defines the order of the rules, and what is retried
//! when another replica commits first.

mod judgement;

use std::{collections::VecDeque, time::Duration};

use super::{
    Controller, Observations, Surroundings, outage,
    overload_cause::{OverloadCause, Statistics},
    schedule,
    slowdown::Avoidance,
    trials,
};
use crate::{
    breaker::{Breaker, BreakerEvent, Input, StateName, Step, TrialOutcome},
    ids::PopId,
    policy::BreakerPolicy,
    queue::{Limiter, LimiterInputs, QueueMonitor, QueueState},
    rules::{Exception, Mechanism, Overruled},
    throttle::Load,
    time::Timestamp,
    verdict::{Verdict, awaits_reports},
};

/// The maximum number of attempts to commit a decision when other replicas keep committing first.
/// Giving up is safe, because each conflict means that another replica has updated the breaker.
pub const ATTEMPTS: usize = 4;

/// A throttle changes by at least its share divided by this number.
const SHARE_PARTS: f64 = 20.0;

/// An evaluation in progress. The [module](super) shows the loop that drives it.
#[derive(Debug)]
pub struct Evaluation<'a> {
    controller: &'a mut Controller,
    observed: &'a Observations<'a>,
    policy: &'a BreakerPolicy,
    stage: Stage,
    /// The changes that this stage may still propose, including retries after a conflict.
    attempts_left: usize,
    /// The POPs whose breakers this stage has yet to visit. `None` stands for the fleet.
    circuits: VecDeque<Option<PopId>>,
    /// The share of the demand that can be admitted without overloading the backend's queue.
    share: f64,
    verdict: Option<Verdict>,
    /// The exception that keeps the breaker closed, if there is one.
    overruled: Overruled,
    load: Option<Load>,
    wake_at: Option<Timestamp>,
    wanted_reports: bool,
}

/// A change that the controller proposes, for the calling code to apply and commit.
#[derive(Debug)]
pub struct Decision<'a> {
    /// The input to apply to the breaker. The calling code commits any resulting change.
    pub input: Input<'a>,
    /// Whether to ask agents for immediate reports before applying this decision. The backend is
    /// failing, and its breaker will open if those reports show no recent successes.
    pub wants_reports: bool,
}

/// The result of one evaluation of a backend.
#[derive(Debug, Clone, PartialEq)]
pub struct Conclusion {
    /// Whether the recent request outcomes justify opening the breaker. Slow calls caused by a
    /// traffic spike or a brief pause do not count as a reason to open.
    pub verdict: Verdict,
    /// The time of the breaker's next scheduled change, such as the end of the open period.
    pub wake_at: Option<Timestamp>,
    /// The time until the next evaluation, unless a failure is reported sooner.
    pub next_evaluation: Duration,
    /// Whether the next report from an agent may be enough to open the breaker. If so, the next
    /// evaluation should not wait for the usual minimum interval ([`SPACING`](super::SPACING)).
    pub is_about_to_open: bool,
    /// Whether any [`Decision`] in this evaluation asked for immediate reports from agents.
    pub wanted_reports: bool,
    /// Set if agents should try other regions first, because the backend is slow.
    pub avoidance: Option<Avoidance>,
    /// The exception that keeps the fleet-wide breaker closed although requests fail or are slow.
    pub kept_closed_by: Option<Exception>,
}

/// The stages of one evaluation of a backend's breaker, in the order in which they run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Reset,
    EndTrials,
    LimitQueue,
    Evaluate,
    ProbesAsTrials,
    CloseUnwanted,
    GrantTrials,
    Done,
}

/// A [`Decision`] without its references to the evaluation's data.
enum Proposal {
    Input(Input<'static>),
    EndTrial,
    Throttle { admission: f64 },
    Tick { may_open: bool, wants_reports: bool },
}

impl<'a> Evaluation<'a> {
    pub(super) fn new(
        controller: &'a mut Controller,
        observed: &'a Observations<'a>,
        policy: &'a BreakerPolicy,
    ) -> Self {
        Self {
            controller,
            observed,
            policy,
            stage: Stage::Reset,
            attempts_left: ATTEMPTS,
            circuits: VecDeque::new(),
            share: 1.0,
            verdict: None,
            overruled: Overruled::default(),
            load: None,
            wake_at: None,
            wanted_reports: false,
        }
    }

    /// Returns the next proposed change to the breaker, or `None` when the evaluation is finished.
    /// Call [`applied`](Self::applied) after committing each change. Without that call, this method
    /// assumes that another replica committed first, and makes the previous decision again from the
    /// breaker's current state.
    pub fn next(
        &mut self,
        breaker: &Breaker,
        around: &impl Surroundings,
        now: Timestamp,
    ) -> Option<Decision<'_>> {
        while self.stage != Stage::Done {
            if self.attempts_left > 0 {
                self.attempts_left -= 1;
                if let Some(proposal) = self.propose(breaker, around, now) {
                    return self.decision(proposal);
                }
            }
            self.enter_next_stage(breaker, around, now);
        }
        None
    }

    /// Tells the evaluation that its last decision was committed or changed nothing, so that the
    /// decision is not retried. `step` is the result of applying the decision to the breaker.
    pub fn applied(&mut self, step: &Step) {
        match self.stage {
            Stage::EndTrials => {
                self.controller.trials.pop();
                self.attempts_left = ATTEMPTS;
            }
            Stage::LimitQueue => self.attempts_left = 0,
            Stage::Evaluate => {
                self.wake_at = step.wake_at;
                self.attempts_left = 0;
            }
            Stage::GrantTrials if step.next.is_none() => self.attempts_left = 0,
            Stage::Reset
            | Stage::ProbesAsTrials
            | Stage::GrantTrials
            | Stage::CloseUnwanted
            | Stage::Done => {}
        }
    }

    /// Finishes the evaluation of a backend and updates its learned normal failure rates. Returns
    /// whether the backend is failing and when to evaluate it next.
    pub fn finish(mut self, breaker: &Breaker, now: Timestamp) -> Conclusion {
        let verdict = self.verdict.take();
        let verdict = verdict.unwrap_or_else(|| self.judge(breaker, &(), now));
        let evidence = &verdict.evidence;
        let second = self.controller.second_to_learn(now);
        if let (Some(second), Some(own)) = (second, self.observed.own_view) {
            self.controller.learn(own, breaker, evidence, second);
        }
        // Keep evaluating the backend frequently for a while after an overload, because its queue
        // often builds up again once traffic is no longer limited.
        let is_full =
            self.controller.queue().is_full || self.controller.limiter.was_overloaded(now);
        let interval = schedule::interval(breaker, evidence, is_full, self.observed);
        let demand = self.observed.demand.unwrap_or_default();
        Conclusion {
            kept_closed_by: self.kept_closed_by(&verdict, breaker),
            avoidance: self.controller.slowdown.avoidance(demand),
            wake_at: self.wake_at,
            next_evaluation: schedule::next_evaluation(interval, self.wake_at, now),
            is_about_to_open: schedule::is_about_to_open(breaker, evidence, now),
            wanted_reports: self.wanted_reports,
            verdict,
        }
    }

    /// Evaluates the backend and applies all resulting changes to the breaker in one call. Use this
    /// only for a breaker that no other replica changes. Returns the evaluation's conclusion and
    /// the events that it produced.
    pub fn run(
        mut self,
        breaker: &mut Breaker,
        around: &impl Surroundings,
        now: Timestamp,
    ) -> (Conclusion, Vec<BreakerEvent>) {
        let policy = self.policy;
        let mut happenings = Vec::new();
        while let Some(decision) = self.next(breaker, around, now) {
            let step = breaker.step(decision.input, policy, now);
            self.applied(&step);
            happenings.extend(step.happenings);
            if let Some(next) = step.next {
                *breaker = next;
            }
        }
        (self.finish(breaker, now), happenings)
    }

    fn enter_next_stage(&mut self, breaker: &Breaker, around: &impl Surroundings, now: Timestamp) {
        let observed = self.observed;
        let policy = self.policy;
        self.attempts_left = ATTEMPTS;
        self.stage = match self.stage {
            Stage::Reset => {
                self.share = self.measure_queue(breaker, now);
                if self.share < 1.0 && !Mechanism::ThrottleServedShare.decides() {
                    self.share = 1.0;
                }
                let queue = self.queue();
                let is_throttled = breaker.throttle.is_some() && !breaker.is_throttled_as_slow();
                self.controller
                    .refusals
                    .judge_errors(&queue, is_throttled, now);
                self.controller
                    .stall
                    .observe(observed, &queue, breaker, now);
                let Controller {
                    short_outage,
                    trials,
                    ..
                } = &mut *self.controller;
                short_outage.observe(observed, breaker, now);
                for trial in trials
                    .iter()
                    .filter(|one| one.outcome == TrialOutcome::Succeeded)
                {
                    short_outage.trial_served(trial.slow, now);
                }
                match breaker.fleet.state() {
                    StateName::Closed => self.controller.warmup.observe(&queue, now),
                    _ => self.controller.warmup.restart(now),
                }
                let accepted = trials::accepted(breaker, &queue, policy, now);
                let unused = trials::unused_leases(breaker, around, policy);
                for ended in unused.into_iter().chain(accepted) {
                    self.controller.trial_ended(ended);
                }
                Stage::EndTrials
            }
            Stage::EndTrials => Stage::LimitQueue,
            Stage::LimitQueue => Stage::Evaluate,
            Stage::Evaluate => {
                self.controller.unwanted.update(breaker, observed, now);
                self.visit(
                    self.controller
                        .unwanted
                        .tried_by_probes(breaker, observed, policy, now),
                );
                Stage::ProbesAsTrials
            }
            Stage::ProbesAsTrials => {
                self.visit(
                    self.controller
                        .unwanted
                        .to_close(breaker, observed, policy, now),
                );
                Stage::CloseUnwanted
            }
            Stage::CloseUnwanted => Stage::GrantTrials,
            Stage::GrantTrials | Stage::Done => Stage::Done,
        };
    }

    /// Sets the breakers that this stage visits. After a conflict, a change waits for the next
    /// evaluation.
    fn visit(&mut self, circuits: Vec<Option<PopId>>) {
        self.attempts_left = circuits.len();
        self.circuits = circuits.into();
    }

    /// Returns the next change that this stage proposes, if any.
    fn propose(
        &mut self,
        breaker: &Breaker,
        around: &impl Surroundings,
        now: Timestamp,
    ) -> Option<Proposal> {
        match self.stage {
            Stage::Reset => {
                let is_outdated = around.was_unreachable()
                    && outage::is_over_for_agents(breaker, self.observed.view, self.policy, now)
                    && Exception::ServedMeanwhile.decides();
                let is_replaced = around.has_new_endpoints()
                    && !breaker.is_steady()
                    && Exception::NewEndpoints.decides();
                let is_unused = !breaker.is_steady() && around.is_out_of_use();
                let resets = is_outdated
                    || is_replaced
                    || is_unused
                    || around.is_left_by_drill(breaker, now);
                resets.then_some(Proposal::Input(Input::Reset))
            }
            Stage::EndTrials => self.controller.trials.last().map(|_| Proposal::EndTrial),
            Stage::LimitQueue => {
                let share = share_to_commit(self.share, breaker);
                let admission = share.filter(|_| around.throttles())?;
                let mut load = self.observed.load(&[], breaker.evidence_since(), now)?;
                // Operators see this demand, and the outcomes lack the requests that are still queued.
                let wanted = self.queue().wanted * load.span.as_secs_f64();
                load.wanted = load.wanted.max(wanted as u64);
                self.load = Some(load);
                Some(Proposal::Throttle { admission })
            }
            Stage::Evaluate => Some(self.tick(breaker, around, now)),
            Stage::ProbesAsTrials => {
                let interval = self.observed.check_interval?;
                let mut circuits = std::iter::from_fn(|| self.circuits.pop_front());
                let probe = circuits.find_map(|pop| trials::probe_as_trial(pop, interval, around));
                probe.map(Proposal::Input)
            }
            Stage::GrantTrials => {
                trials::grant(breaker, around, self.policy, now).map(Proposal::Input)
            }
            Stage::CloseUnwanted => {
                let pop = self.circuits.pop_front()?;
                Some(Proposal::Input(Input::Unwanted { pop }))
            }
            Stage::Done => None,
        }
    }

    /// Returns whether the backend's errors are taken for the excess of an overload.
    fn errors_are_excess(&self) -> bool {
        self.controller.refusals.includes_errors && self.policy.overload_throttle
    }

    fn queue(&self) -> QueueState {
        self.observed.queue.unwrap_or(self.controller.queue())
    }

    /// Updates the queue measurements, and returns the share of the demand that fits.
    fn measure_queue(&mut self, breaker: &Breaker, now: Timestamp) -> f64 {
        let Controller {
            queue,
            limiter,
            in_flight,
            ..
        } = &mut *self.controller;
        if let Some(queue) = self.observed.queue {
            in_flight.record(queue.waiting as u64, now);
        }
        let waits = self.observed.waits;
        let Some(waits) = waits.filter(|waits| queue.is_some() || waits.wanted > 0) else {
            return 1.0;
        };
        let queue = queue.get_or_insert_with(|| Box::new(QueueMonitor::new(now)));
        queue.expect(self.observed.elsewhere.stay);
        queue.observe(waits, now);
        in_flight.record(waits.in_flight, now);
        if breaker.fleet.state() != StateName::Closed {
            *limiter = Limiter::default();
            return 1.0;
        }
        if !self.observed.needs_share {
            *limiter = Limiter::default();
            return self.observed.served_share;
        }
        let terms = LimiterInputs {
            latency_target: self.observed.latency_target,
            elsewhere: self.observed.elsewhere,
            mix: breaker.mix,
        };
        let share = limiter.share(queue, waits, &terms, now);
        if share < self.observed.served_share && Mechanism::ThrottleQueue.decides() {
            share
        } else {
            self.observed.served_share
        }
    }

    /// Returns the load to which the throttle for overload responses is adjusted.
    fn load(&mut self, breaker: &Breaker, verdict: &Verdict, now: Timestamp) -> Option<Load> {
        let suspects = &verdict.evidence.suspects;
        let recounted =
            (self.errors_are_excess()).then(|| self.observed.view.with_failures_as_overloads());
        if recounted.is_some() && verdict.recent.failures > 0 {
            Mechanism::ThrottleErrors.count();
        }
        let observed = Observations {
            view: recounted.as_ref().unwrap_or(self.observed.view),
            ..*self.observed
        };
        let load = observed.load(suspects, breaker.evidence_since(), now)?;
        let are_unfamiliar = verdict.evidence.blamed.is_some_and(|one| one.is_unfamiliar);
        let has_other_cause = (self.observed.fails_for_callee
            && Exception::ThrottleFailingCallee.decides())
            || (are_unfamiliar && Exception::ThrottleFewSources.decides());
        let is_throttled = breaker.is_throttled_as_slow() && Exception::ThrottledForQueue.is_on();
        Exception::ThrottledForQueue.count_if(|| is_throttled && load.overloads() > 0);
        if is_throttled || has_other_cause {
            self.controller.refusals = OverloadCause::default();
            let confirmed = load.confirmed && !has_other_cause;
            return Some(Load { confirmed, ..load });
        }
        let in_flight = &self.controller.in_flight;
        let figures = Statistics {
            view: observed.view,
            throttled: observed.throttled?,
            suspects,
            load: in_flight.as_sent(load, now),
            in_flight,
            queue: self.controller.queue(),
            now,
        };
        let admission = breaker.throttle.map_or(1.0, |held| held.admission);
        self.controller.refusals.load(admission, &figures)
    }

    fn tick(&mut self, breaker: &Breaker, around: &impl Surroundings, now: Timestamp) -> Proposal {
        let verdict = self.judge(breaker, around, now);
        let since = breaker.evidence_since();
        let wants_reports = breaker.fleet.state() == StateName::Closed
            && !verdict.fleet
            && around.can_ask()
            && awaits_reports(self.observed.view, self.policy, since, now);
        let may_open =
            !verdict.fleet || around.may_open(now) || !self.overruled.by(Exception::BlastRadius);
        self.load = if around.throttles() {
            self.load(breaker, &verdict, now)
        } else {
            None
        };
        self.verdict = Some(verdict);
        self.wanted_reports |= wants_reports;
        // A commit overwrites this, so it takes effect only if every attempt conflicts.
        self.wake_at = Some(now);
        Proposal::Tick {
            may_open,
            wants_reports,
        }
    }

    fn decision(&self, proposal: Proposal) -> Option<Decision<'_>> {
        let wants_reports =
            matches!(proposal, Proposal::Tick { wants_reports, .. } if wants_reports);
        let input = match proposal {
            Proposal::Input(input) => input,
            Proposal::EndTrial => {
                let trial = self.controller.trials.last()?;
                trial.input(self.observed)
            }
            Proposal::Throttle { admission } => Input::ThrottleSlow {
                admission,
                load: self.load.as_ref()?,
            },
            Proposal::Tick { may_open, .. } => Input::Tick {
                verdict: self.verdict.as_ref()?,
                retry_after: self.observed.believed_retry_after(),
                jitter: self.observed.jitter,
                may_open,
                load: self.load.as_ref(),
            },
        };
        Some(Decision {
            input,
            wants_reports,
        })
    }
}

/// Returns `share` if it differs enough from the throttle to be sent to every agent.
fn share_to_commit(share: f64, breaker: &Breaker) -> Option<f64> {
    let held = breaker.throttle.map_or(1.0, |held| held.admission);
    let differs = (share - held).abs() >= held / SHARE_PARTS;
    if breaker.is_throttled_as_slow() {
        (differs || share >= 1.0).then_some(share)
    } else {
        (differs && share < held).then_some(share)
    }
}
