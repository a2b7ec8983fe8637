//! Tracks each request's contribution to an endpoint's load. However the request ends, the
//! endpoint's statistics are updated exactly once. All cores share those statistics.

use std::{
    cell::Cell,
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};

use agent_core::{
    addresses::{Balance, CountedTunnel, Work},
    admit::{backend::SharedState, permit::Permit},
    clock,
};
use fleet_config::Endpoint;
use fleet_rules::{
    FailureKind, OutcomeClass,
    endpoints::{
        Ending,
        cost::{Cost, SLOW_START},
        ejection::EjectionReason,
        fleet::returning_share,
    },
    rules::Exception,
    shed::ShedKey,
};
use tokio::time::Instant;

use super::Pool;
use crate::backend::pool::Stands;

/// A guard that counts one request in an endpoint's load. If it is dropped before response headers
/// arrive, the request counts as abandoned.
#[derive(Debug)]
pub(crate) struct Load {
    pool: Rc<Pool>,
    /// How long the endpoint took to send successful response headers, and when they arrived. Kept
    /// so that the endpoint's latency estimate can be updated once the request has succeeded.
    header: Cell<Option<(Duration, Duration)>>,
    /// The client, if session affinity chose the endpoint.
    pub(crate) client: Option<ShedKey>,
    /// The request's sequence number among the agent's requests to the endpoint.
    number: u64,
    judged: Cell<bool>,
}

/// A guard that counts one tunnel at an endpoint.
#[derive(Debug)]
pub(crate) struct TunnelLoad {
    pub(crate) shared: Arc<SharedState>,
    /// Is notified repeatedly while the endpoint is ejected or unhealthy.
    pub(crate) excluded: Arc<tokio::sync::Notify>,
    _counted: CountedTunnel,
}

impl Pool {
    /// Returns the agent's statistics about the endpoint.
    #[inline]
    pub(crate) fn balance(&self) -> &Balance {
        self.target.balance()
    }

    /// Returns the endpoint's cost for more of `work`. `now` is the time since the backend was
    /// created.
    pub(crate) fn cost(&self, work: Work, now: Duration) -> Cost {
        let mut slow_start = self.target.slow_start_left(now);
        if now < self.returns_until.get() {
            let share = returning_share(self.returns_until.get() - now);
            slow_start = slow_start.max(SLOW_START.mul_f64(1.0 - share));
        }
        // A cold endpoint serves clients better than the queue of an overloaded backend does.
        if !slow_start.is_zero() && self.shared.has_learned_limit() {
            slow_start = Duration::ZERO;
        }
        let cost = self.balance().cost(work);
        cost.starting(slow_start).needed(self.target.is_needed(now))
    }

    /// Returns whether the endpoint is rejecting requests as overloaded. Requests that other
    /// endpoints rejected are not retried at such an endpoint.
    pub(crate) fn keeps_refusing(&self) -> bool {
        self.balance().keeps_refusing(self.now())
    }

    /// Returns the time since the backend was created.
    pub(crate) fn now(&self) -> Duration {
        self.shared.addresses.since_start(clock::instant())
    }

    /// Notes that session affinity chose this endpoint for the next request, which is from `client`.
    pub(crate) fn picked_for(&self, client: ShedKey) {
        self.next_client.set(Some(client));
    }

    /// Counts a new request as in flight at the endpoint until the returned guard is dropped.
    pub(crate) fn enter(self: &Rc<Self>) -> Load {
        self.load(self.next_client.take())
    }

    /// Counts a request that the agent has stopped waiting for as still in flight at the endpoint,
    /// until the returned guard is dropped. The request's outcome has already been recorded, so the
    /// guard does not record one.
    pub(crate) fn occupy(self: &Rc<Self>) -> Load {
        let load = self.load(None);
        load.judged.set(true);
        load
    }

    fn load(self: &Rc<Self>, client: Option<ShedKey>) -> Load {
        self.users.update(|n| n + 1);
        Load {
            pool: self.clone(),
            header: Cell::new(None),
            client,
            number: self.balance().enter(),
            judged: Cell::new(false),
        }
    }

    /// Counts a tunnel to the endpoint until the returned guard is dropped.
    pub(crate) fn enter_tunnel(&self) -> TunnelLoad {
        TunnelLoad {
            shared: self.shared.clone(),
            excluded: self.excluded.clone(),
            _counted: self.target.count_tunnel(),
        }
    }

    /// Returns whether the endpoint is healthy and not ejected.
    pub(crate) fn is_fit(&self) -> bool {
        let addresses = &self.shared.addresses;
        addresses.is_healthy(&self.target) && !addresses.is_ejected(&self.target, clock::instant())
    }

    /// Returns whether the endpoint has tunnels although it is not fit.
    pub(crate) fn has_doubtful_tunnels(&self) -> bool {
        Arc::strong_count(&self.excluded) > 1 && !self.is_fit()
    }

    /// Makes the endpoint's tunnels test it, if it is not fit.
    pub(crate) fn warn_tunnels(&self) {
        if self.has_doubtful_tunnels() {
            self.excluded.notify_waiters();
        }
    }
}

impl Load {
    /// Returns the endpoint that the request was sent to.
    pub(crate) fn endpoint(&self) -> &Endpoint {
        self.pool.endpoint()
    }

    /// Returns the address that the request was sent to.
    pub(crate) fn target(&self) -> &agent_core::addresses::TargetAddress {
        &self.pool.target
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
        self.pool.balance().waited_at_least(waited, at);
        self.header.set(Some((waited, at)));
    }

    /// Records the outcome of one attempt to send the request in the statistics of the endpoint
    /// that was tried. The backend-wide outcome is recorded later, through `permit`. Only the first
    /// outcome counts.
    pub(crate) fn judge_attempt(&self, class: OutcomeClass, permit: &mut Permit) {
        if self.judged.get() {
            return;
        }
        let pool = &self.pool;
        permit.attempted(&pool.target, class);
        let ending = match class {
            OutcomeClass::Success => {
                pool.shared.addresses.succeeded(&pool.target);
                self.served().unwrap_or(Ending::ClientError)
            }
            // A failure to connect was counted against its address while connecting.
            OutcomeClass::Failure(FailureKind::Connect) => Ending::Failed,
            // An endpoint that responds may be right about the request. Only a comparison with its
            // siblings can show otherwise.
            OutcomeClass::Failure(FailureKind::Http5xx | FailureKind::Grpc)
                if self.needs_comparison() =>
            {
                Ending::Failed
            }
            OutcomeClass::Failure(_) => {
                pool.shared.count_failure(&pool.target);
                Ending::Failed
            }
            OutcomeClass::Overload => {
                pool.balance().note_refusal(pool.now());
                Ending::Refused
            }
            OutcomeClass::ClientGone => return,
        };
        self.end(ending);
    }

    /// Returns whether error responses in a row say too little. They do at a backend's only endpoint, and
    /// if affinity may send them all from one client.
    fn needs_comparison(&self) -> bool {
        let addresses = &self.pool.shared.addresses;
        let is_sticky = || {
            self.client.is_some()
                && addresses
                    .ejection()
                    .heeds_siblings(EjectionReason::FailuresInARow)
        };
        (addresses.lacks_comparison() && Exception::OnlyEndpoint.decides())
            || (is_sticky() && Exception::EjectionOneClient.decides())
    }

    fn end(&self, ending: Ending) {
        self.judged.set(true);
        let pool = &self.pool;
        // An ejected endpoint returns without a penalty for the errors of its last requests.
        let is_ejected = || {
            let addresses = &pool.shared.addresses;
            addresses.is_ejected(&pool.target, clock::instant())
        };
        if !(ending.is_error() && is_ejected()) {
            pool.balance().record(self.number, ending);
        }
    }

    /// If successful response headers arrived, adds their latency to the endpoint's estimate and
    /// returns `Ending::Served`.
    fn served(&self) -> Option<Ending> {
        let (waited, at) = self.header.get()?;
        self.pool.balance().served(waited, at);
        Some(Ending::Served(waited))
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        if !self.judged.get() {
            self.end(self.served().unwrap_or(Ending::Abandoned));
        }
        let pool = &self.pool;
        pool.balance().leave();
        pool.users.update(|n| n - 1);
        if pool.retired.get() && pool.users.get() == 0 {
            pool.retire();
        }
    }
}
