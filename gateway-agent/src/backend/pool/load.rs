//! One request in an endpoint's load. However it ends, the endpoint's record learns of it once.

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

/// One request in an endpoint's load. Dropped before a header came, it counts as abandoned.
#[derive(Debug)]
pub(crate) struct Load {
    pool: Rc<Pool>,
    /// How long a good header took, and when it came.
    header: Cell<Option<(Duration, Duration)>>,
    caller: Caller,
    /// Among the requests of its backend on this core.
    number: u64,
    judged: Cell<bool>,
}

impl Pool {
    /// Adds a request to its load.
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

    /// The same for a request that was judged already.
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
    /// Its endpoint.
    pub(crate) fn endpoint(&self) -> &Endpoint {
        self.pool.endpoint()
    }

    /// Its backend.
    pub(crate) fn shared(&self) -> &Arc<SharedState> {
        &self.pool.shared
    }

    /// Registers a client that may stall.
    pub(crate) fn may_stand(&self, client: Weak<dyn Stands>) {
        self.pool.standing.add(client);
    }

    /// A header below 400, or a time-out, came after this time. Until the request has ended well
    /// it cannot make the endpoint look quicker: gRPC sends its errors with status 200.
    pub(crate) fn observe(&self, waited: Duration, now: Instant) {
        let at = self.pool.shared.addresses.since_start(now.into_std());
        self.pool.waited_at_least(waited, at);
        self.header.set(Some((waited, at)));
    }

    /// Applies the outcome of an attempt that its `permit` is about to record.
    pub(crate) fn judge_attempt(&self, class: OutcomeClass, permit: &mut Permit) {
        permit.attempted(&self.pool.target, class);
        self.judge(class);
    }

    /// Applies the request's outcome.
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
        // A failed connection was counted for its address already.
        if matches!(class, OutcomeClass::Failure(kind) if kind != FailureKind::Connect) {
            pool.count_failure(&pool.target);
        }
        pool.ended(self.number, ending);
    }

    /// If a good header came: learns its latency.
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
