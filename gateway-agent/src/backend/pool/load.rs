//! Tracks each request's contribution to an endpoint's load. However the request ends, the
//! endpoint's statistics are updated exactly once.

use std::{
    cell::Cell,
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};

use breaker_core::{FailureKind, OutcomeClass, endpoints::Ending};
use fleet_client::admit::{backend::SharedState, permit::Permit};
use fleet_config::Endpoint;
use tokio::time::Instant;

use super::{Pool, record::Caller};
use crate::backend::stalled::Stands;

/// A guard that counts one request in an endpoint's load. If it is dropped before response headers
/// arrive, the request counts as abandoned.
#[derive(Debug)]
pub(crate) struct Load {
    pool: Rc<Pool>,
    /// How long the endpoint took to send successful response headers, and when they arrived. Kept
    /// so that the endpoint's latency estimate can be updated once the request has succeeded.
    header: Cell<Option<(Duration, Duration)>>,
    caller: Caller,
    /// The request's sequence number among this core's requests to the backend. It shows whether
    /// the request started before or after an endpoint's first error or ejection.
    number: u64,
    judged: Cell<bool>,
}

impl Pool {
    /// Counts a new request as in flight at the endpoint until the returned guard is dropped.
    pub(crate) fn enter(self: &Rc<Self>) -> Load {
        self.in_flight.update(|n| n + 1);
        Load {
            pool: self.clone(),
            header: Cell::new(None),
            caller: self.take_caller(),
            number: self.siblings.begin(),
            judged: Cell::new(false),
        }
    }

    /// Counts a request that the agent has stopped waiting for as still in flight at the endpoint,
    /// until the returned guard is dropped. The request's outcome has already been recorded, so the
    /// guard does not record one.
    pub(crate) fn occupy(self: &Rc<Self>) -> Load {
        self.in_flight.update(|n| n + 1);
        Load {
            pool: self.clone(),
            header: Cell::new(None),
            caller: Caller::default(),
            number: 0,
            judged: Cell::new(true),
        }
    }
}

impl Load {
    /// Returns the endpoint that the request was sent to.
    pub(crate) fn endpoint(&self) -> &Endpoint {
        self.pool.endpoint()
    }

    /// Returns the shared state of the request's backend.
    pub(crate) fn shared(&self) -> &Arc<SharedState> {
        &self.pool.shared
    }

    /// Registers this request's client with the connection pool, so that the request can be aborted
    /// to free capacity if the client stops reading or sending.
    pub(crate) fn may_stand(&self, client: Weak<dyn Stands>) {
        self.pool.standing.add(client);
    }

    /// Records a latency sample: after `waited`, the request either timed out or got response
    /// headers with a status below 400.
    ///
    /// The sample can raise the endpoint's latency estimate immediately, but can lower it only once
    /// the request has succeeded. A fast 200 is not proof of success, because gRPC also sends
    /// errors with status 200.
    pub(crate) fn observe(&self, waited: Duration, now: Instant) {
        let at = self.pool.shared.addresses.since_start(now.into_std());
        self.pool.waited_at_least(waited, at);
        self.header.set(Some((waited, at)));
    }

    /// Records the outcome of one attempt to send the request in the statistics of the endpoint
    /// that was tried. The backend-wide outcome is recorded later, through `permit`.
    pub(crate) fn judge_attempt(&self, class: OutcomeClass, permit: &mut Permit) {
        permit.attempted(&self.pool.target, class);
        self.judge(class);
    }

    /// Updates the endpoint's statistics with the request's outcome.
    pub(crate) fn judge(&self, class: OutcomeClass) {
        let pool = &self.pool;
        let ending = match class {
            OutcomeClass::Success => {
                pool.shared.addresses.succeeded(&pool.target);
                self.served().unwrap_or(Ending::ClientError)
            }
            OutcomeClass::Failure(_) => Ending::Failed,
            OutcomeClass::Overload => pool.refusal_of(self.caller),
            OutcomeClass::ClientGone => return,
        };
        self.judged.set(true);
        // Skip failures to connect, because they were already counted against the endpoint's
        // address while connecting.
        if matches!(class, OutcomeClass::Failure(kind) if kind != FailureKind::Connect) {
            pool.count_failure(&pool.target);
        }
        pool.ended(self.number, ending);
    }

    /// If successful response headers arrived, adds their latency to the endpoint's estimate and
    /// returns `Ending::Served`.
    fn served(&self) -> Option<Ending> {
        let (waited, at) = self.header.get()?;
        self.pool.answered(waited, at);
        Some(Ending::Served(waited))
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        let pool = &self.pool;
        if !self.judged.get() {
            pool.ended(self.number, self.served().unwrap_or(Ending::Abandoned));
        }
        pool.in_flight.update(|n| n - 1);
        if pool.retired.get() && pool.in_flight.get() == 0 {
            pool.retire();
        }
    }
}
