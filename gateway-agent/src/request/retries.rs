//! Runs the retries of a request, and decides when and whether each is sent.
//! [`retry`] decides which failures are retried.

mod cause;
mod target;

use std::{pin::pin, rc::Rc, time::Duration};

use agent_core::{
    admit::{
        backend::BackendIndex,
        counts::{diversion::DiversionReason, recorder::Tally},
        permit::{PendingOutcome, Permit},
    },
    classify,
    dice::unit,
};
use fleet_rules::{FailureKind, Version};
use http::StatusCode;
use tokio::time::{Instant, sleep};

use self::cause::{Cause, may_still_run};
use crate::{
    backend::{
        forward::{Again, Attempt},
        pool::Pool,
        retry,
        send::protocol_of,
    },
    core::{Retries, Upstream},
    request::{
        agent_error::AgentError,
        attempts::{conclude, patience, send},
        body::BoxedResponse,
        endpoint_slot::Eligible,
        rejection::Rejection,
        rewrite::Renamed,
        trip::Trip,
        waiting::Waited,
    },
    telemetry::request_record::RequestRecord,
};

/// The target of a request's next attempt.
pub(crate) enum NextTry {
    /// Retry at this endpoint of the same backend.
    Here(Rc<Pool>),
    /// Retry in another region, which has issued this permit.
    Elsewhere(Permit),
}

/// The retry state of one request.
pub(crate) struct Attempts<'a> {
    trip: &'a Trip<'a>,
    /// The backend that the request's latest attempt went to. The field `here` counts the attempts
    /// made at this backend.
    upstream: &'a Upstream,
    here: u32,
    /// Whether this backend has responded to one of those attempts.
    has_responded: bool,
    tried: Vec<Rc<Pool>>,
    /// The endpoints that rejected this request as overloaded. A retry never goes back to them.
    busy: Vec<Rc<Pool>>,
    /// The backends that this request has already tried and then left for another region.
    left: Vec<BackendIndex>,
    /// The backends that this request has left and must not be retried at. A backend is listed if
    /// it rejected the request, or if the service has no `retry:` section.
    refused: Vec<BackendIndex>,
    /// The time that the request has spent on attempts and waiting so far, which counts against
    /// `timeouts.total`.
    spent: Duration,
    retries: u32,
    /// Whether every attempt so far ended in a connect timeout [attributed to packet
    /// loss](Self::waits_for_packets). If so, those attempts stop counting as retries once a
    /// connection succeeds. Always false if the service has a `retry:` section.
    has_only_waited: bool,
}

impl<'a> Attempts<'a> {
    /// Creates a request's retry state after its first attempt, which went to the endpoint whose
    /// connection pool is `pool`.
    pub(crate) fn new(trip: &'a Trip<'a>, upstream: &'a Upstream, pool: Rc<Pool>) -> Self {
        Self {
            trip,
            upstream,
            here: 1,
            has_responded: false,
            tried: vec![pool],
            busy: Vec::new(),
            left: Vec::new(),
            refused: Vec::new(),
            spent: Duration::ZERO,
            retries: 0,
            has_only_waited: true,
        }
    }

    /// Retries until an attempt succeeds or no more are allowed. Returns the last attempt's
    /// response, because a backend's own error is more informative than the agent's.
    pub(crate) async fn go_on(
        mut self,
        mut last: Attempt,
        mut decision: Version,
        renamed: Option<&Renamed>,
        record: &mut RequestRecord,
    ) -> Result<BoxedResponse, Rejection> {
        let trip = self.trip;
        while let Some(mut again) = last.again.take() {
            self.spent += last.waited;
            self.has_responded |= last.answer.is_ok();
            let cause = self.cause(&last.answer);
            let Some(next) = self.next(cause, &mut again, &mut last.answer).await? else {
                break;
            };
            let Again { mut request, owed } = *again;
            let Some((permit, pool)) = self.enter(next, cause, owed, record) else {
                break;
            };
            let (permit, pool) = self.with_endpoint_slot(permit, pool).await?;
            let upstream = self.upstream;
            decision = permit.version();
            request.body().restart();
            if let Some(renamed) = renamed
                && let Err(fault) = renamed.ask(&mut request, (upstream, &pool))
            {
                return conclude(trip, Err(fault), upstream, decision);
            }
            if may_still_run(&last.answer) {
                trip.note_possible_duplicate(request.headers());
            }
            upstream.count(&trip.core, Tally::Retry);
            self.here += 1;
            self.tried.push(pool.clone());
            let timeouts = trip.timeouts().within(self.spent);
            let mut timeouts = patience(timeouts, trip.grpc, &permit);
            if let Some(deadline) = trip.deadline {
                timeouts = deadline.bound(timeouts);
                deadline.pass_on(request.headers_mut());
            }
            let retries = upstream.retries.as_deref();
            let used = if self.has_only_waited {
                0
            } else {
                self.retries
            };
            let call = trip.call(upstream, retries, used, &self.refused);
            let at = (upstream, pool.clone());
            last = send(permit, at, timeouts, (request, None), call, record).await;
            // Discard any backend connection that was opened in advance for this attempt but not
            // used. A connection is left over if a drill (an injected fault) ended the attempt
            // first.
            trip.connected.take();
            if let Some(renamed) = renamed {
                renamed.answered(&mut last.answer, (upstream, &pool));
            }
            record.attempted(&last.answer);
            upstream.note_answer(trip, &pool, &last.answer);
        }
        conclude(trip, last.answer, self.upstream, decision)
    }

    /// Takes the slot that a retry needs under `limits.endpoint_concurrency`. Any untried endpoint
    /// may replace `pool`, unless a connection to `pool` has been opened for the retry.
    async fn with_endpoint_slot(
        &mut self,
        permit: Permit,
        pool: Rc<Pool>,
    ) -> Result<(Permit, Rc<Pool>), Rejection> {
        if !permit.needs_endpoint_slot() {
            return Ok((permit, pool));
        }
        let connected = self.trip.connected.take();
        let eligible =
            if connected.is_none() && self.upstream.endpoints.has_other(&self.tried, true) {
                Eligible::AllBut(&self.tried)
            } else {
                Eligible::Only(&pool)
            };
        self.trip.connected.set(connected);
        let started = Instant::now();
        let taken = self
            .trip
            .endpoint_slot(permit, self.upstream, eligible)
            .await;
        self.spent += started.elapsed();
        taken
    }

    /// Classifies why an attempt failed, which determines how the request is retried. A 503 without
    /// `Retry-After` normally counts as an overload rejection, but if the service has a `retry:`
    /// section, it counts as an ordinary failure, like a 502.
    fn cause(&self, answer: &Result<BoxedResponse, AgentError>) -> Cause {
        let (status, fields) = match answer {
            Ok(answer) => (answer.status(), answer.headers()),
            Err(error @ (AgentError::Connect | AgentError::ConnectTimeout)) => {
                return Cause::Unsent(*error);
            }
            Err(AgentError::Reset) => return Cause::Reset,
            Err(AgentError::Drill(FailureKind::Connect)) => return Cause::DrilledDead,
            Err(_) => return Cause::Failed,
        };
        match classify::refusal(self.trip.grpc, status, fields) {
            Some(_) if classify::is_over_quota(self.trip.grpc, status, fields) => Cause::OverQuota,
            Some(_) => Cause::Busy,
            None if status == StatusCode::SERVICE_UNAVAILABLE && !self.is_configured() => {
                Cause::Busy
            }
            None => Cause::Failed,
        }
    }

    fn is_configured(&self) -> bool {
        let retries = self.upstream.retries.as_ref();
        retries.is_some_and(|retries| retries.configured)
    }

    fn has_retries_left(&self) -> bool {
        let retries = self.upstream.retries.as_ref();
        retries.is_some_and(|retries| retries.may_resend(self.retries))
    }

    /// Chooses where the request's next attempt goes, trying these options in order:
    ///
    /// 1. Move to the endpoint or region that was chosen while the last attempt was hanging.
    /// 2. Make a normal retry. An attempt that sent nothing uses up no retry, as long as the request
    ///    goes on to an endpoint or region that it has not tried.
    /// 3. Wait until an endpoint accepts a connection. If none does, `answer` is replaced with the
    ///    connection error.
    async fn next(
        &mut self,
        cause: Cause,
        again: &mut Again,
        answer: &mut Result<BoxedResponse, AgentError>,
    ) -> Result<Option<NextTry>, Rejection> {
        if cause == Cause::Busy {
            self.busy.extend(self.tried.last().cloned());
        }
        let is_waiting = self.waits_for_packets(cause, &again.owed);
        again.owed.set_waiting(is_waiting);
        if self.has_only_waited && !matches!(cause, Cause::Unsent(_)) {
            self.count_from_last_attempt();
        }
        self.has_only_waited &= is_waiting && !self.is_configured();
        let is_free = matches!(cause, Cause::Unsent(_)) && !is_waiting;
        let retry = match self.trip.moved.take() {
            Some(next) => Some(next),
            None if is_free || self.has_retries_left() => self.retry(cause, &mut again.owed).await,
            None => None,
        };
        if let Some(next) = retry {
            self.retries += u32::from(!(is_free && self.is_untried(&next)));
            return Ok(Some(next));
        }
        let Cause::Unsent(error) = cause else {
            return Ok(None);
        };
        if self.another_region_serves() {
            again.owed.count_for_backend();
        }
        let started = Instant::now();
        let waited = self.trip.wait_for_connection(
            (self.upstream, protocol_of(&again.request)),
            again.owed.permit().ok_or(AgentError::Internal)?,
            (error, self.spent),
            self.upstream.retries.as_ref().map(|_| &self.refused[..]),
        );
        let waited = waited.await?;
        again.owed.set_waiting(false);
        self.spent += started.elapsed();
        Ok(match waited {
            Waited::Connected(pool, connection) => {
                self.trip.connected.set(Some(connection));
                Some(NextTry::Here(pool))
            }
            Waited::Moved(permit) => Some(NextTry::Elsewhere(permit)),
            Waited::InVain(error) => {
                *answer = Err(error);
                None
            }
        })
    }

    /// Resets the retry counts when a connection succeeds after packet loss. The earlier attempts
    /// are not counted, because they never sent the request and do not show that their endpoints
    /// are faulty.
    fn count_from_last_attempt(&mut self) {
        self.tried.drain(..self.tried.len() - 1);
        self.here = 1;
        self.retries = 0;
    }

    /// Returns whether the request should be treated as waiting for packet loss to end. That is the
    /// case if connecting timed out, no other region is available, and this region may recover
    /// soon. Such a request still counts as waiting for the backend, so the agent's timeout is not
    /// cut short if the client disconnects.
    fn waits_for_packets(&self, cause: Cause, owed: &PendingOutcome) -> bool {
        let may_recover =
            |permit: &Permit| permit.shard.shared.may_recover(self.trip.core.gate.now());
        cause == Cause::Unsent(AgentError::ConnectTimeout)
            && !self.trip.destination.fixed_connect
            && !self.another_region_serves()
            && owed.permit().is_some_and(may_recover)
    }

    /// Waits for the backoff delay and chooses where to retry the request. Returns `None` if no
    /// retry is allowed.
    ///
    /// Only retries that add load are charged to the retry budget. A retry is free in two cases:
    /// the request was never sent, or its connection broke and the retry goes to a different
    /// endpoint.
    async fn retry(&mut self, cause: Cause, owed: &mut PendingOutcome) -> Option<NextTry> {
        let upstream = self.upstream;
        let retries = upstream.retries.as_deref()?;
        if !cause.mechanism().is_on()
            || (!self.trip.has_standby() && self.endpoint(cause).is_none())
        {
            return None;
        }
        let wait = self.backoff(retries, cause)?;
        let paid = match cause {
            Cause::Unsent(_) | Cause::Reset | Cause::DrilledDead => None,
            Cause::Busy | Cause::OverQuota | Cause::Failed => Some(self.pay(retries)?),
        };
        if self.counts_at_once(cause) {
            owed.count_for_backend();
        }
        if !wait.is_zero() {
            self.trip
                .wait_unsent(&self.trip.caller, pin!(sleep(wait)))
                .await
                .ok()?;
            self.spent += wait;
        }
        let next = self.choose_target(cause, owed);
        match &next {
            None => {
                upstream.count(&self.trip.core, Tally::RetryRefused);
                paid.inspect(|second| retries.give_back(*second));
            }
            Some(NextTry::Here(pool)) if cause == Cause::Reset && self.has_tried(pool) => {
                self.pay(retries)?;
            }
            Some(_) => {}
        }
        next.inspect(|_| cause.mechanism().count())
    }

    /// Returns the delay before the next retry. The delay is zero if the backend rejected the last
    /// attempt, or if nothing was sent and a usable endpoint is left.
    /// Returns `None` if waiting would exceed the total timeout or the client's deadline.
    fn backoff(&self, retries: &Retries, cause: Cause) -> Option<Duration> {
        let roll = unit(self.trip.core.dice.roll());
        let tries_next = matches!(cause, Cause::Unsent(_))
            && self.upstream.endpoints.has_other(&self.tried, true);
        let wait = if cause.is_refusal() || tries_next {
            Duration::ZERO
        } else {
            retry::backoff(&retries.settings, self.retries + 1, roll)
        };
        let given_up = self.trip.deadline.is_some_and(|d| d.left() <= wait);
        (!given_up && self.spent + wait < self.trip.timeouts().total).then_some(wait)
    }

    /// Charges one retry to the backend's retry budget. Returns the clock second in which the retry
    /// was counted, which is needed for a refund, or `None` if the budget is exhausted.
    fn pay(&self, retries: &Retries) -> Option<u64> {
        let second = self.trip.core.second();
        let affordable = retries.take(second);
        if !affordable {
            self.upstream.count(&self.trip.core, Tally::RetryBudget);
        }
        affordable.then_some(second)
    }

    /// Returns whether to report a failed attempt to the backend's breaker immediately, before the
    /// retry backoff. Reporting is postponed if one of these holds:
    ///
    /// - Another endpoint of the same backend may still serve the request, and few have failed.
    /// - The request is waiting for a connection and has no other region to go to.
    fn counts_at_once(&self, cause: Cause) -> bool {
        let endpoints = &self.upstream.endpoints;
        let only = !self.trip.has_standby();
        let stays = endpoints.has_other(&self.tried, !only);
        match cause {
            Cause::Unsent(error) if self.another_region_serves() => {
                !stays || self.has_tried_many(error)
            }
            Cause::Unsent(error) => {
                self.has_tried_many(error) && self.trip.may_wait(error).is_none()
            }
            Cause::Reset | Cause::DrilledDead | Cause::Failed => !stays,
            Cause::Busy | Cause::OverQuota => false,
        }
    }

    /// Returns whether a region that this request has not tried yet is admitting requests.
    fn another_region_serves(&self) -> bool {
        let is_new = |index| index != self.upstream.index() && !self.left.contains(&index);
        let mut regions = self.trip.service().regions.iter();
        self.trip.has_standby()
            && regions.any(|other| is_new(other.index) && other.serves(self.trip.core.gate.now()))
    }

    fn has_tried(&self, pool: &Rc<Pool>) -> bool {
        self.tried.iter().any(|tried| Rc::ptr_eq(tried, pool))
    }

    fn is_untried(&self, next: &NextTry) -> bool {
        match next {
            NextTry::Here(pool) => !self.has_tried(pool),
            NextTry::Elsewhere(permit) => !self.left.contains(&permit.backend()),
        }
    }

    /// Records the final outcome of the previous attempt, and returns the admission permit and the
    /// endpoint for the next attempt.
    fn enter(
        &mut self,
        next: NextTry,
        cause: Cause,
        owed: PendingOutcome,
        record: &mut RequestRecord,
    ) -> Option<(Permit, Rc<Pool>)> {
        let mut permit = match next {
            NextTry::Here(pool) => return Some((owed.go_on()?, pool)),
            NextTry::Elsewhere(permit) => permit,
        };
        let core = &*self.trip.core;
        let from = self.upstream;
        let to = self.trip.table.upstream(permit.backend())?;
        let shunned = if to.endpoints.has_other(&self.tried, false) {
            &self.tried
        } else {
            &self.busy
        };
        let pool = to.endpoints.pick_other(core.dice.roll(), shunned)?;
        owed.forget();
        let reason = if cause.is_refusal() {
            DiversionReason::AfterRefusal
        } else {
            DiversionReason::AfterFailure
        };
        from.count_moved(core, reason, &mut permit);
        record.moved(&from.name, reason);
        self.left.push(from.index());
        if cause.is_refusal() || !self.is_configured() {
            self.refused.push(from.index());
        }
        self.upstream = to;
        self.here = 0;
        self.has_responded = false;
        Some((permit, pool))
    }
}
