//! Monitors a request while it waits for response headers, and records the outcome if a gRPC client
//! cancels it at its deadline.

use std::{ops::ControlFlow, rc::Rc, time::Duration};

use agent_core::admit::latency::overdue::NOTICED;
use fleet_rules::outcome::{FailureKind, OutcomeClass};
use tokio::time::Instant;

use crate::{
    backend::{
        connection::Connection,
        exchange::SendingPermit,
        forward::Call,
        pool::{Load, Pool},
        retry_copy::RetryCopy,
        upload::Progress,
    },
    request::{deadline::Deadline, hanging::ShutWatch, retries::NextTry},
};

/// The minimum interval between checks on a request that is waiting for response headers. The
/// interval grows to an eighth of the time waited, so that checking on long polls costs little.
pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Periodically checks one request that is waiting for response headers. If the request's HTTP/2
/// connection has stopped receiving data, the connection is flagged for replacement. If the breaker
/// of the request's region has opened, or its endpoint seems to be at fault, the request is moved.
#[derive(Debug)]
pub(crate) struct Lookout<'a> {
    sending: &'a SendingPermit,
    pool: &'a Rc<Pool>,
    connection: &'a Connection,
    call: &'a Call<'a>,
    /// A copy of the request to send elsewhere, or `None` if the request may not be moved.
    spare: Option<&'a RetryCopy>,
    shut: ShutWatch,
    /// Whether the endpoint's statistics know that this request hangs.
    is_noted: bool,
}

impl<'a> Lookout<'a> {
    pub(crate) fn new(
        sending: &'a SendingPermit,
        pool: &'a Rc<Pool>,
        connection: &'a Connection,
        call: &'a Call<'a>,
        spare: Option<&'a RetryCopy>,
    ) -> Self {
        Self {
            sending,
            pool,
            connection,
            call,
            spare: spare.filter(|_| call.may_move && call.may_repeat),
            shut: ShutWatch::default(),
            is_noted: false,
        }
    }

    /// Returns how long the request waits for response headers before it is first checked for a
    /// dead connection or an open breaker.
    pub(crate) fn first(&self) -> Duration {
        match self.spare {
            Some(_) => LOOK_EVERY,
            None => NOTICED,
        }
    }

    /// Returns whether the request has been given somewhere else to go.
    pub(crate) fn has_moved(&self) -> bool {
        self.call.trip.has_moved()
    }

    /// Checks on a request that has waited for response headers for the duration `owed`. Returns
    /// `Break` if the request should stop waiting because it has somewhere else to go. Returns
    /// `Continue` with the total wait time at which to check again, or with `None` if no further
    /// check is needed.
    pub(crate) fn look(&mut self, owed: Duration) -> ControlFlow<(), Option<Duration>> {
        if owed < self.first() {
            return ControlFlow::Continue(Some(self.first()));
        }
        let hangs = self.sending.with(|permit| permit.hangs(owed));
        if hangs == Some(true) {
            self.connection.note_overdue();
            let (balance, now) = (self.pool.balance(), self.pool.now());
            balance.waited_at_least(owed, now);
            if !std::mem::replace(&mut self.is_noted, true) {
                balance.note_hang(now.saturating_sub(owed));
            }
        }
        if let Some(spare) = self.spare {
            let Call { trip, refused, .. } = *self.call;
            let other = self.sending.with(|permit| {
                let is_shut = self.shut.has_lasted(permit, trip.core.gate.now());
                if hangs == Some(false) || !spare.body().is_whole() {
                    None
                } else if is_shut {
                    trip.leave_paid(permit, refused, &mut self.shut)
                        .map(NextTry::Elsewhere)
                } else {
                    trip.leave_endpoint(permit, self.pool, owed)
                        .map(NextTry::Here)
                }
            });
            if other.is_some() {
                trip.moved.set(other);
                return ControlFlow::Break(());
            }
        }
        let goes_on = self.spare.is_some() || !self.connection.is_own();
        ControlFlow::Continue(goes_on.then(|| owed + LOOK_EVERY.max(owed / 8)))
    }
}

/// A guard that, when dropped, records the outcome of a gRPC call that the client has cancelled
/// because its deadline expired. The guard is needed because the client's timer races with the
/// agent's timer, and the recorded outcome must be the same whichever fires first.
pub(crate) struct Cancelled<'a> {
    pub(crate) deadline: &'a Deadline,
    pub(crate) sending: &'a SendingPermit,
    pub(crate) load: &'a Load,
    pub(crate) progress: &'a Progress,
    pub(crate) started: Instant,
}

impl Drop for Cancelled<'_> {
    fn drop(&mut self) {
        let permit = self.sending.end().filter(|_| self.deadline.runs_out());
        let Some((mut permit, since)) = permit.zip(self.progress.owed_since(self.started)) else {
            return;
        };
        let waited = since.elapsed();
        // If the backend's normal latency is not known yet, there is no way to tell whether the
        // backend was too slow. In that case, return early so that the call counts as an ordinary
        // client disconnect.
        let Some(had_time) = permit.had_time(waited) else {
            return;
        };
        permit.waited_for(waited);
        if had_time {
            let class = OutcomeClass::Failure(FailureKind::Timeout);
            self.load.judge_attempt(class, &mut permit);
            self.load.observe(waited, Instant::now());
            permit.finish(class, None);
        }
    }
}
