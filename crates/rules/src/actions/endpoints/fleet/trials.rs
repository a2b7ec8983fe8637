//! Tests an ejected endpoint with one request at a time, until it may return.

use std::time::Duration;

use super::{Ejected, Return};
use crate::{
    AgentId, PopId, Timestamp,
    breaker::TrialCandidate,
    endpoints::{ejection::Ejection, outliers::Peers},
    rules::{Exception, Mechanism},
    traffic::{Entry, Subject},
};

/// As many trials in a row must succeed as used to bring this many faults. An endpoint that fails
/// only some requests then passes by luck at most once in twenty times.
const FAULTS_MISSED: u64 = 3;

/// The time after which a trial without a result is given to another agent.
const TRIAL_TIME: Duration = Duration::from_secs(5);

/// The time after which an endpoint returns if no trial has had a result. The endpoint has then
/// been removed, or its backend is idle.
const UNTESTED_AFTER: Duration = Duration::from_secs(30);

/// The pause before the first trial of an endpoint that had stopped serving. It doubles with each failed
/// trial. Such an endpoint is often just restarting or busy, and a few successes show that it has changed.
const FIRST_PAUSE: Duration = Duration::from_secs(2);

/// One agent's permission to send one request to an ejected endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trial {
    /// The agent.
    pub agent: AgentId,
    /// The agent's POP.
    pub pop: PopId,
    /// The time of the permission, which also identifies it.
    pub at: Timestamp,
}

impl Trial {
    /// Creates a permission.
    pub const fn new(agent: AgentId, pop: PopId, at: Timestamp) -> Self {
        Self { agent, pop, at }
    }

    /// Returns whether the request was served, or `None` if its result is still unknown.
    fn has_passed(&self, entry: Option<&Entry>) -> Option<bool> {
        let record = entry?.pop(&self.pop)?;
        if record.faults().iter().any(|fault| fault.began >= self.at) {
            return Some(false);
        }
        (record.last_served() >= Some(self.at)).then_some(true)
    }
}

/// The progress of an ejected endpoint's trials.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Trials {
    /// The time from which the next result is wanted.
    pub due: Timestamp,
    /// The trial whose result is awaited.
    pub running: Option<Trial>,
    /// The number of trials that succeeded since the last one failed.
    pub passed: u32,
    /// The number of trials that failed.
    pub failed: u32,
    /// Whether one of the `passed` trials came from a POP that has not seen the fault.
    pub passed_elsewhere: bool,
}

impl Ejected {
    /// Returns the time until the next trial. Settings other than the defaults always get their
    /// full `base_ejection_time`.
    pub(super) fn pause(&self, settings: &Ejection) -> Duration {
        let full = settings.base_ejection_time * self.times;
        if self.outlier.has_stopped(settings)
            && *settings == Ejection::default()
            && Exception::Restarting.decides()
        {
            let doublings = self.trials.failed + self.times - 1;
            full.min(FIRST_PAUSE * (1 << doublings.min(8)))
        } else {
            full
        }
    }

    /// Reads the running trial's result and starts the next trial. Returns a reason if the endpoint
    /// should return.
    pub(super) fn test(
        &mut self,
        peers: &Peers<'_>,
        candidates: &dyn Fn() -> Vec<TrialCandidate>,
    ) -> Option<Return> {
        let now = peers.now;
        let entry = peers.table.get(Subject::Endpoint(self.outlier.key));
        let last = self.trials.running.clone();
        if let Some(trial) = &last
            && let Some(has_passed) = trial.has_passed(entry)
        {
            self.count(trial, has_passed, peers);
        }
        if self.has_passed_enough()
            || (now >= self.trials.due && !Mechanism::EndpointTrials.decides())
        {
            return Some(Return::Passed);
        }
        if now >= self.trials.due + UNTESTED_AFTER && Exception::Untested.decides() {
            return Some(Return::Untested);
        }
        let running = self.trials.running.as_ref();
        if now >= self.trials.due && running.is_none_or(|trial| now >= trial.at + TRIAL_TIME) {
            // The new trial must not take the result of one that ended in this millisecond.
            let at = now + Duration::from_millis(1);
            let next = self.choose(candidates(), last.as_ref());
            self.trials.running = next.map(|one| Trial::new(one.agent, one.pop, at));
        }
        None
    }

    fn has_passed_enough(&self) -> bool {
        let (faults, requests) = self.outlier.own;
        let passed = u64::from(self.trials.passed);
        passed * u64::from(faults.max(1)) >= FAULTS_MISSED * u64::from(requests.max(1))
    }

    fn count(&mut self, trial: &Trial, has_passed: bool, peers: &Peers<'_>) {
        let trials = &mut self.trials;
        trials.running = None;
        trials.due = peers.now;
        if has_passed {
            trials.passed += 1;
            trials.passed_elsewhere |= !self.scope.pops.contains(&trial.pop);
            return;
        }
        // An endpoint that serves one POP, but still nothing at another, is not broken for all.
        if std::mem::take(&mut trials.passed_elsewhere) && self.outlier.is_total() {
            self.scope.is_everywhere = false;
        }
        trials.passed = 0;
        trials.failed += 1;
        self.scope.pops.insert(trial.pop.clone());
        self.trials.due = peers.now + self.pause(peers.settings);
    }

    /// Picks an agent that has traffic, preferably repeatable. The first trial comes from a POP that
    /// has not seen the fault, if there is one, and the others from POPs that have.
    fn choose(&self, all: Vec<TrialCandidate>, last: Option<&Trial>) -> Option<TrialCandidate> {
        let is_first = self.trials.passed == 0;
        let able = all.into_iter();
        let able = able.filter(|one| one.demand > 0.0 && self.scope.includes(&one.pop));
        able.min_by(|a, b| {
            let rank = |one: &TrialCandidate| {
                (
                    one.idempotent <= 0.0,
                    last.is_some_and(|last| last.agent == one.agent),
                    self.scope.pops.contains(&one.pop) == is_first,
                    last.is_some_and(|last| last.pop == one.pop),
                )
            };
            let busier = b.idempotent.total_cmp(&a.idempotent);
            rank(a).cmp(&rank(b)).then(busier)
        })
    }
}
