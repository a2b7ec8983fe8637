//! A request without a connection and without another place to go waits for one: while packets
//! are lost, and with `timeouts.wait_for_endpoint` while an instance restarts.
//!
//! Nothing of it was sent, so its method does not matter. It keeps its slot in `max_concurrency`,
//! which bounds how many wait. Its failure counts only once it gives up or its caller leaves, and
//! a breaker that opens meanwhile does not end it. An operator who forces it open does.

use std::{pin::pin, rc::Rc, time::Duration};

use fleet_client::{
    admit::{backend::BackendIndex, permit::Permit},
    dice::unit,
};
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

/// Time after a try that was refused: from this to twice as much, so that waiting requests
/// do not all arrive at once.
const PAUSE: Duration = Duration::from_millis(100);

/// The time for a connection doubles with each time-out, up to this. A longer try would be slow
/// to notice that packets arrive again, as the kernel's pauses double, too.
const LONGEST_TRY: Duration = Duration::from_secs(8);

/// The end of a wait.
pub(crate) enum Waited {
    Connected(Rc<Pool>, Box<Connection>),
    /// Its region has opened, and another one admits it.
    Moved(Permit),
    /// Its time is over; this was the last error.
    InVain(AgentError),
}

impl Trip<'_> {
    /// How long after its start the request may wait for a connection after this error.
    pub(crate) fn may_wait(&self, error: AgentError) -> Option<Duration> {
        let destination = &self.destination;
        match error {
            AgentError::ConnectTimeout if !destination.fixed_connect => {
                Some(destination.timeouts.total)
            }
            AgentError::ConnectTimeout | AgentError::Connect => destination.wait_for_endpoint,
            _ => None,
        }
    }

    /// Waits for a connection. `failed`: the last error, and how much of its total is spent. `refused`: regions that it
    /// must not go to; `None`: all.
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

    /// Tries the backend's endpoints in turn.
    async fn try_endpoints(
        &self,
        (upstream, protocol): (&Upstream, Protocol),
        permit: &Permit,
        (mut error, spent): (AgentError, Duration),
        refused: Option<&[BackendIndex]>,
    ) -> Waited {
        let (started, endpoints) = (Instant::now(), &upstream.endpoints);
        let (mut tried, mut shut) = (Vec::new(), ShutWatch::default());
        let first_try = self.destination.timeouts.connect;
        let (mut limit, mut timed_out) = (first_try, error == AgentError::ConnectTimeout);
        while let Some(longest) = self.may_wait(error) {
            let end = started + longest.saturating_sub(spent);
            let end = self.deadline.map_or(end, |deadline| deadline.at.min(end));
            let pause = PAUSE.mul_f64(1.0 + unit(self.core.dice.roll()));
            if Instant::now() + pause >= end
                || self.core.gate.forced_open(self.service(), permit).is_some()
            {
                break;
            }
            match timed_out && !self.destination.fixed_connect {
                true => limit = LONGEST_TRY.min(limit * 2),
                false => sleep(pause).await,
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
                // Others that have waited may soon be done with theirs.
                Ok(Err(ConnectError::Limit)) => {}
                Ok(Err(why)) => error = Failure::Connect(why).fault(),
                Err(_) => break,
            }
            tried.push(pool);
        }
        Waited::InVain(error)
    }
}
