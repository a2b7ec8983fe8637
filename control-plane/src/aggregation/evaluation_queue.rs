//! The queue through which new reports wake the coordinator, which makes the fleet's decisions.

use std::{collections::BTreeSet, time::Duration};

use fleet_rules::{BackendName, breaker::TrialOutcome, ids::ServiceName};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

/// The maximum number of trial request results queued for the coordinator (the task that decides
/// breaker states). Dropping a result is safe, because the agent's lease (its permission to send
/// the trial request) then simply expires.
pub(crate) const TRIALS_WAITING: usize = 1024;

/// The result of a trial request, which an agent sent to test whether a backend has recovered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TrialReport {
    /// The backend that the trial request was sent to.
    pub backend: BackendName,
    /// The ID of the lease that permitted the agent to send this trial request.
    pub lease: String,
    /// The outcome of the trial request.
    pub outcome: TrialOutcome,
    /// Whether the trial request succeeded but took much longer than the backend's baseline (usual)
    /// latency.
    pub slow: bool,
}

/// The queue of work that the coordinator (the task that makes fleet-wide decisions) must handle
/// immediately. The queue holds each backend and service at most once, and at most `TRIALS_WAITING`
/// results of trial requests.
#[derive(Debug, Default)]
pub(crate) struct EvaluationQueue {
    letters: Mutex<PendingEvaluations>,
    arrived: Notify,
    /// When the earliest evaluation that has not begun is due.
    next_due: Mutex<Option<Instant>>,
}

/// The pending work in the coordinator's `EvaluationQueue`.
#[derive(Debug, Default)]
pub(crate) struct PendingEvaluations {
    /// Backends to evaluate immediately, ahead of their regular schedule.
    pub urgent: BTreeSet<BackendName>,
    /// Services to evaluate immediately.
    pub services: BTreeSet<ServiceName>,
    /// The results of completed trial requests.
    pub trials: Vec<TrialReport>,
}

impl EvaluationQueue {
    /// Asks the coordinator to evaluate these backends immediately.
    pub(crate) fn urge(&self, backends: impl IntoIterator<Item = BackendName>) {
        let mut letters = self.letters.lock();
        let before = letters.urgent.len();
        letters.urgent.extend(backends);
        if letters.urgent.len() > before {
            self.arrived.notify_one();
        }
    }

    /// Asks the coordinator to evaluate these services immediately.
    pub(crate) fn urge_services(&self, services: impl IntoIterator<Item = ServiceName>) {
        let mut letters = self.letters.lock();
        let before = letters.services.len();
        letters.services.extend(services);
        if letters.services.len() > before {
            self.arrived.notify_one();
        }
    }

    /// Queues a trial result for the coordinator. Returns `false` if the queue is full.
    pub(crate) fn trial(&self, answer: TrialReport) -> bool {
        let mut letters = self.letters.lock();
        if letters.trials.len() >= TRIALS_WAITING {
            return false;
        }
        letters.trials.push(answer);
        self.arrived.notify_one();
        true
    }

    /// Waits until new work is added to the mailbox.
    pub(crate) async fn arrived(&self) {
        self.arrived.notified().await;
    }

    /// Records when the coordinator's earliest evaluation is due.
    pub(crate) fn set_next_due(&self, at: Option<Instant>) {
        *self.next_due.lock() = at;
    }

    /// Returns how long the oldest due evaluation has been waiting.
    pub(crate) fn behind(&self) -> Duration {
        let due = *self.next_due.lock();
        due.map_or(Duration::ZERO, |due| due.elapsed())
    }

    /// Removes and returns all pending work.
    pub(crate) fn take(&self) -> PendingEvaluations {
        std::mem::take(&mut *self.letters.lock())
    }
}
