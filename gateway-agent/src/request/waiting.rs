//! Keeps trying to connect for a request that has no other endpoint or region to go to. This lets
//! the request survive brief packet loss and, with `timeouts.wait_for_endpoint`, the restart of a
//! backend instance.
//!
//! No part of the request has been sent, so waiting is safe for any method. The request keeps its
//! `max_concurrency` slot, which bounds the number of waiting requests. A failure is recorded only
//! when the request gives up or its client disconnects. The wait continues if the breaker opens in
//! the meantime, unless an operator forces the breaker open.

use std::{pin::pin, rc::Rc, time::Duration};

use agent_core::{
    admit::{backend::BackendIndex, permit::Permit},
    dice::unit,
};
use fleet_rules::rules::Mechanism;
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    backend::{
        connection::Connection,
        failure::Failure,
        pool::{ConnectError, Pool, Protocol, wait_for_turn},
    },
    core::Upstream,
    request::{agent_error::AgentError, hanging::ShutWatch, rejection::Rejection, trip::Trip},
};

/// The minimum pause before a request tries to connect again after an endpoint refused the
/// connection. The actual pause is random, up to twice as long, so that waiting requests do not all
/// reconnect at once.
const PAUSE: Duration = Duration::from_millis(100);

/// The maximum timeout of one attempt to connect to an endpoint. The timeout doubles after each
/// attempt that times out, until it reaches this value. Longer attempts would be slow to notice
/// that the network has recovered, because the kernel waits longer and longer between
/// retransmissions within one attempt.
const LONGEST_TRY: Duration = Duration::from_secs(8);

/// The result of waiting for a backend connection.
pub(crate) enum Waited {
    Connected(Rc<Pool>, Box<Connection>),
    /// The breaker of the request's region has opened, and another region has admitted the request.
    Moved(Permit),
    /// No endpoint accepted a connection before the time ran out. Holds the last connection error.
    InVain(AgentError),
}

impl Trip<'_> {
    /// Returns how long the request may wait for a connection after `error`, measured from the
    /// start of the request. Returns `None` if the request may not wait.
    pub(crate) fn may_wait(&self, error: AgentError) -> Option<Duration> {
        let destination = &self.destination;
        let longest = match error {
            AgentError::ConnectTimeout if !destination.fixed_connect => {
                Some(destination.timeouts.total)
            }
            AgentError::ConnectTimeout | AgentError::Connect => destination.wait_for_endpoint,
            _ => None,
        };
        longest.filter(|_| Mechanism::WaitForConnection.decides())
    }

    /// Keeps trying to connect to the backend's endpoints, for a request that could not be sent
    /// yet.
    ///
    /// `failed` holds the last connection error and the time that the request has already used.
    /// While it waits, the request may move to any region that is not in `refused`. If `refused` is
    /// `None`, it may not move at all.
    pub(crate) async fn wait_for_connection(
        &self,
        to: (&Upstream, Protocol),
        permit: &Permit,
        failed: (AgentError, Duration),
        refused: Option<&[BackendIndex]>,
    ) -> Result<Waited, Rejection> {
        let tries = pin!(self.try_endpoints(to, permit, failed, refused));
        let waited = self.wait_unsent(&self.caller, tries).await?;
        match self.core.gate.forced_open(self.service(), permit) {
            Some(refusal) if !matches!(waited, Waited::Moved(_)) => {
                let other = refused
                    .and_then(|refused| self.leave(permit, refused, &mut ShutWatch::default()));
                other.map(Waited::Moved).ok_or(Rejection::Refused(refusal))
            }
            _ => Ok(waited),
        }
    }

    /// Tries to connect to the backend's endpoints in turn, until one accepts, the request moves to
    /// another region, or the time runs out.
    async fn try_endpoints(
        &self,
        (upstream, protocol): (&Upstream, Protocol),
        permit: &Permit,
        (mut error, spent): (AgentError, Duration),
        refused: Option<&[BackendIndex]>,
    ) -> Waited {
        let started = Instant::now();
        let endpoints = &upstream.endpoints;
        let mut tried = Vec::new();
        let mut shut = ShutWatch::default();
        let first_try = self.destination.timeouts.connect;
        let mut limit = first_try;
        let mut timed_out = error == AgentError::ConnectTimeout;
        while let Some(longest) = self.may_wait(error) {
            let end = started + longest.saturating_sub(spent);
            let end = self.deadline.map_or(end, |deadline| deadline.at.min(end));
            let pause = PAUSE.mul_f64(1.0 + unit(self.core.dice.roll()));
            if Instant::now() + pause >= end
                || self.core.gate.forced_open(self.service(), permit).is_some()
            {
                break;
            }
            if timed_out && !self.destination.fixed_connect {
                limit = LONGEST_TRY.min(limit * 2);
            } else {
                sleep(pause).await;
            }
            if let Some(refused) = refused
                && shut.has_lasted(permit, self.core.gate.now())
                && let Some(other) = self.leave(permit, refused, &mut shut)
            {
                return Waited::Moved(other);
            }
            if !endpoints.has_other(&tried, false) {
                tried.clear();
            }
            let Some(pool) = endpoints.pick_other(self.core.dice.roll(), &tried) else {
                break;
            };
            let connect = async || pool.connect(protocol, limit).await;
            let connected = match pool.take(protocol, Instant::now(), self.tie) {
                Some(connection) => Ok(Ok(connection)),
                None => timeout_at(end, pool.recovery.attempt(first_try, connect)).await,
            };
            timed_out = matches!(connected, Ok(Err(ConnectError::Timeout(_))));
            match connected {
                Ok(Ok(connection)) => {
                    wait_for_turn(end - Instant::now()).await;
                    return Waited::Connected(pool, Box::new(connection));
                }
                // The limit on backend connections is reached. Keep trying to connect, because
                // other requests that were also waiting may soon release their connections.
                Ok(Err(ConnectError::Limit)) => {}
                Ok(Err(why)) => error = Failure::Connect(why).fault(),
                Err(_) => break,
            }
            tried.push(pool);
        }
        Waited::InVain(error)
    }
}
