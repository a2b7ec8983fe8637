//! State that is shared by all attempts to send one request, including retries and failovers.
//!
//! The request is classified only once, so every attempt has the same priority, deadline and shed
//! key (the value, such as a user ID, that groups requests for load shedding).

use std::{cell::Cell, fmt, ops::Deref, pin::pin, time::Instant};

use agent_core::{
    addresses::Work,
    admit::{
        backend::BackendIndex,
        backpressure::Waiter,
        outliers::prefixes::Prefixes,
        permit::Permit,
        rejection::{Denied, RejectionReason},
        service::RequestInfo,
    },
};
use fleet_config::Repeatable;
use fleet_rules::traffic::Method;
use http::HeaderMap;
use http_body::Body as _;

use crate::{
    backend::{connection::Connection, forward::Call, pinned::Tie, pool::Pool, retry},
    core::{Retries, Upstream},
    request::{
        agent_error::AgentError,
        client_request::{self, ClientRequest},
        context::Context,
        deadline::Deadline,
        rejection::Rejection,
        retries::NextTry,
    },
    serve::caller::Caller,
};

/// The state shared by all attempts to send one request to a service, including retries and
/// failovers, together with the request's context.
pub(crate) struct Trip<'a> {
    context: &'a Context,
    pub(crate) info: RequestInfo,
    method: Method,
    prefixes: Prefixes,
    pub(crate) grpc: bool,
    /// Whether the request is safe to send twice. [`Call::may_repeat`] says whether an attempt may be
    /// repeated, and [`RequestInfo::is_read`] whether the request may go to another region.
    pub(crate) is_repeatable: bool,
    /// Whether the request is an ordinary one or opens a tunnel.
    pub(crate) work: Work,
    pub(crate) caller: Caller,
    /// The deadline set by a gRPC client, after which the client abandons the call.
    pub(crate) deadline: Option<&'a Deadline>,
    /// Ties the backend connection to the client's connection. NTLM and Negotiate authentication
    /// need this, because they authenticate connections instead of requests.
    pub(crate) tie: Option<Tie<'a>>,
    /// The target of the next attempt, if one was chosen while the current attempt was still
    /// waiting for a response.
    pub(crate) moved: Cell<Option<NextTry>>,
    /// A backend connection that was established while the request waited for an endpoint to accept
    /// connections. The next attempt uses this connection.
    pub(crate) connected: Cell<Option<Box<Connection>>>,
    /// The number of times the request was resent because an HTTP/2 endpoint did not process it.
    pub(crate) resends: Cell<u8>,
    /// The number of connections that broke after the request was written to them.
    pub(crate) breaks: Cell<u32>,
    /// Whether the request's `Idempotency-Key` was sent again while an earlier attempt may still
    /// have been running.
    has_duplicate_key: Cell<bool>,
}

impl Deref for Trip<'_> {
    type Target = Context;

    fn deref(&self) -> &Context {
        self.context
    }
}

impl<'a> Trip<'a> {
    /// Creates the state that all attempts of a request share. This also determines the request's
    /// priority, its client, and its shed key (the value, such as a user ID, that groups requests
    /// for load shedding).
    #[inline]
    pub(crate) fn new(
        context: &'a Context,
        asked: &ClientRequest,
        deadline: Option<&'a Deadline>,
    ) -> Self {
        let client = &*context.client;
        let grpc = asked.is_call();
        let headers = &asked.parts.headers;
        let is_repeatable = retry::is_repeatable(context.destination.repeatable, &asked.parts);
        let is_declared_read = || !context.service().interchangeable().reads_follow_writes();
        // A tunnel may carry writes, and stays in its region for long.
        let is_read = is_repeatable
            && (asked.parts.method.is_safe() || is_declared_read())
            && asked.upgrade.is_none();
        let method = Method::of(asked.parts.method.as_str());
        let class = asked.class().on_route(context.destination.key, method);
        let head = (&asked.parts.method, &asked.parts.uri, headers);
        let class = class.with_wait_hint(context.destination.long_poll, grpc, head);
        let ranking = &context.destination.ranking;
        let mut info = ranking.info(headers, class, is_read, || client.address_key(headers));
        ranking.verify(&mut info, |ranges| {
            client_request::is_within(ranges, client, headers)
        });
        if let Some(member) = context.hop.as_ref().and_then(|hop| hop.inherited()) {
            ranking.inherit(&mut info, headers, member);
        }
        Self {
            context,
            info,
            method,
            prefixes: Prefixes::of(asked.path()),
            grpc,
            is_repeatable,
            work: if asked.upgrade.is_some() {
                Work::Tunnels
            } else {
                Work::Requests
            },
            caller: asked.caller.clone(),
            deadline,
            tie: client.ties.of(&asked.parts.headers),
            moved: Cell::new(None),
            connected: Cell::new(None),
            resends: Cell::new(0),
            breaks: Cell::new(0),
            has_duplicate_key: Cell::new(false),
        }
    }
}

impl Trip<'_> {
    /// Returns whether the request could use another region if its own were down.
    pub(crate) fn has_standby(&self) -> bool {
        self.service().has_standby_for(&self.info)
    }

    /// Returns whether the method is GET, which watches and subscriptions use.
    pub(crate) fn is_get(&self) -> bool {
        self.method == Method::Get
    }

    /// Records in `permit` that an attempt at the endpoint of `pool` begins.
    pub(crate) fn sending(&self, permit: &mut Permit, pool: &Pool, now: Instant) {
        permit.sending(pool.target(), self.destination.key, self.method, now);
        permit.on_path(self.prefixes);
    }

    /// Admits the request to the region that the failover plan selects. The request must already
    /// have been charged to its quota.
    #[inline]
    pub(crate) fn admit(&self, now: Instant) -> Result<Permit, Denied> {
        let left = self.deadline.map(|deadline| deadline.left());
        let make_room = |backend| self.make_room(backend);
        self.core
            .gate
            .admit_paid(self.service(), &self.info, (now, left), &make_room)
    }

    /// Handles a request that was denied admission. If the reason is the backend's concurrency
    /// limit, the request waits in a queue for a permit. Otherwise it is rejected. Queueing is
    /// rare, so its future is boxed to avoid enlarging the future of every request.
    pub(crate) async fn wait_or_refuse(
        &self,
        denied: Denied,
        asked: &ClientRequest,
    ) -> Result<Permit, Rejection> {
        match denied {
            Denied::Full(_) => Box::pin(self.wait(denied, asked)).await,
            denied => Err(self.rejection(denied)),
        }
    }

    async fn wait(&self, denied: Denied, asked: &ClientRequest) -> Result<Permit, Rejection> {
        let gate = &self.core.gate;
        let service = self.service();
        let info = &self.info;
        let until = self.deadline.map(|deadline| deadline.at);
        let make_room = |backend| self.make_room(backend);
        let body = if asked.grpc {
            Some(0)
        } else {
            asked.body.size_hint().exact()
        };
        let waiter = Waiter::new(service, info, until).with_request(&asked.parts, body);
        let permit = pin!(gate.wait_in_queue(waiter, denied, &make_room));
        self.wait_unsent(&self.caller, permit)
            .await?
            .map_err(|denied| self.rejection(denied))
    }

    /// Converts a denied admission into the rejection that the client gets. The admission check
    /// reports a backend without endpoints as being at its concurrency limit, so that case is
    /// corrected to a `NoEndpoints` error here.
    fn rejection(&self, denied: Denied) -> Rejection {
        match denied {
            Denied::Refused(refusal) | Denied::Full(refusal)
                if matches!(
                    refusal.reason,
                    RejectionReason::Limit | RejectionReason::QueueTimeout
                ) && self
                    .service()
                    .region(&refusal.backend)
                    .is_some_and(|backend| backend.shared.addresses.is_empty()) =>
            {
                Rejection::ErrorAt(AgentError::NoEndpoints, refusal.backend, refusal.version)
            }
            denied => denied.into(),
        }
    }

    fn make_room(&self, backend: BackendIndex) -> bool {
        let upstream = self.table.upstream(backend);
        upstream.is_some_and(|upstream| upstream.endpoints.make_room())
    }

    /// Builds the settings for one attempt to send the request, including whether it may be retried
    /// if it fails. `nth` is the number of retries so far.
    pub(crate) fn call<'a>(
        &'a self,
        upstream: &Upstream,
        retries: Option<&'a Retries>,
        nth: u32,
        refused: &'a [BackendIndex],
    ) -> Call<'a> {
        let left = retries.filter(|retries| retries.may_resend(nth));
        // Listing a code in `grpc_codes` declares the retry safe, unless the route has its own setting.
        let trusts_codes = self.grpc && self.destination.repeatable == Repeatable::ByMethod;
        let may_retry_answer =
            (self.is_repeatable || trusts_codes) && !upstream.state().stance.load().shadow;
        Call {
            grpc: self.grpc,
            may_repeat: self.is_repeatable && may_retry_answer,
            may_retry_answer,
            retry: retries.and_then(|retries| retries.settings(nth)),
            may_move: left.is_some() && (self.has_standby() || upstream.endpoints.has_several()),
            may_resend: left.is_some(),
            refused,
            trip: self,
        }
    }

    /// Returns whether a reserved connection or session affinity ties the request to one endpoint.
    pub(crate) fn is_pinned(&self) -> bool {
        self.tie.is_some() || self.destination.affinity.is_some()
    }

    /// Returns whether the route explicitly allows this request to be sent twice, as opposed to
    /// relying on its method.
    pub(crate) fn is_declared_repeatable(&self) -> bool {
        self.is_repeatable && self.destination.repeatable != Repeatable::ByMethod
    }

    /// Records that a retry resends the `Idempotency-Key` in `headers`, if there is one, while an
    /// earlier attempt with that key may still be running.
    pub(crate) fn note_possible_duplicate(&self, headers: &HeaderMap) {
        if headers.contains_key(retry::IDEMPOTENCY_KEY) {
            self.has_duplicate_key.set(true);
        }
    }

    /// Returns whether a backend may see two attempts with the same `Idempotency-Key` at once.
    pub(crate) fn may_conflict_with_itself(&self) -> bool {
        self.has_duplicate_key.get()
    }

    /// Returns whether the current attempt was cancelled so that the request can go to another
    /// endpoint or region.
    pub(crate) fn has_moved(&self) -> bool {
        let next = self.moved.take();
        let has = next.is_some();
        self.moved.set(next);
        has
    }
}

impl fmt::Debug for Trip<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("Trip");
        shown.field("wish", &self.info).finish_non_exhaustive()
    }
}
