//! Polls a client connection until it closes, becomes idle or is drained.
//!
//! One timer per connection checks all read and write timeouts. The timer is set to the earliest
//! time at which any timeout could expire, so requests never have to set timers.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    task::{Poll, Waker},
};

use hyper_util::server::graceful::GracefulConnection;
use tokio::{
    task::coop::has_budget_remaining,
    time::{Instant, sleep_until},
};

use super::GOODBYE;
use crate::serve::{
    activity::{Activity, Health},
    batched::Batched,
    client_socket::ClientSocket,
    drain::Drain,
    idle::LAST_REQUEST,
};

/// The reason why `drive` stopped polling a client connection, which tells the caller what to do
/// with the connection next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ended {
    /// The connection is still open, but has been idle long enough to free its buffers.
    Resting,
    /// The connection ended normally after its last response.
    Whole,
    /// The connection failed, or a timeout expired.
    Cut,
    /// The headers of an HTTP/1 request did not arrive in time.
    Late,
}

/// The event that interrupted the polling of a connection.
enum AfterPoll {
    /// The agent has started draining its connections.
    Drains,
    Over(Ended),
    /// An HTTP/2 connection received a request during a drain.
    Busy,
    /// The timer has expired, so the timeouts must be checked.
    Look,
}

/// Polls a client connection until it ends or becomes idle. Enforces the connection's timeouts, and
/// closes it gracefully when the agent shuts down (drains).
pub(super) async fn drive<C: GracefulConnection>(
    mut connection: Pin<&mut C>,
    activity: &Activity,
    drain: &Drain,
    batched: Option<&Batched<Box<ClientSocket>>>,
) -> Ended {
    let mut bell = pin!(drain.bell());
    let mut check_timer = pin!(sleep_until(Instant::now()));
    // The waker that was last registered with the shutdown signal (`bell`) and the timeout timer
    // (`check_timer`). While the task's waker stays the same, those two futures need not be polled on
    // every wake-up, which would be expensive.
    let mut registered: Option<Waker> = None;
    let mut draining = false;
    // The time when this connection noticed that the agent is shutting down. It is `Some` only
    // during the grace period in which the client may send one last request.
    let mut last_call: Option<Instant> = None;
    loop {
        let turn = poll_fn(|cx| {
            // Check whether the agent is shutting down before polling the connection, so that a
            // response sent during this poll already tells the client that the connection will
            // close.
            if !draining && drain.has_begun() {
                return Poll::Ready(AfterPoll::Drains);
            }
            if let Poll::Ready(ended) = connection.as_mut().poll(cx) {
                // A connection error is not reported here, because each request on the connection
                // has already recorded its own outcome.
                return Poll::Ready(AfterPoll::Over(ended.map_or(Ended::Cut, |()| Ended::Whole)));
            }
            if let Some(Poll::Ready(Err(_))) = batched.map(|socket| socket.poll_send(cx)) {
                return Poll::Ready(AfterPoll::Over(Ended::Cut));
            }
            // During a shutdown, start closing an HTTP/2 connection as soon as a request is in
            // progress. HTTP/1 connections are excluded, because hyper would close them even after
            // a response whose headers had promised keep-alive.
            if last_call.is_some() && activity.is_http2() && !activity.rests() {
                return Poll::Ready(AfterPoll::Busy);
            }
            let known = registered
                .as_ref()
                .is_some_and(|registered| registered.will_wake(cx.waker()));
            if known && !check_timer.is_elapsed() {
                return Poll::Pending;
            }
            let rang = !draining && bell.as_mut().poll(cx).is_ready();
            let timer_state = check_timer.as_mut().poll(cx);
            // Remember the registered waker only if tokio's cooperative budget is not used up.
            // Without budget, polling the shutdown signal and the timer registers no waker, so both
            // must be polled again next time.
            registered = has_budget_remaining().then(|| cx.waker().clone());
            match timer_state {
                _ if rang => Poll::Ready(AfterPoll::Drains),
                Poll::Ready(()) => Poll::Ready(AfterPoll::Look),
                Poll::Pending => Poll::Pending,
            }
        });
        match turn.await {
            AfterPoll::Drains => {
                draining = true;
                activity.close_after_answer();
                if activity.is_http2() && !activity.rests() {
                    connection.as_mut().graceful_shutdown();
                } else {
                    let now = Instant::now();
                    last_call = Some(now);
                    check_timer.as_mut().reset(now + LAST_REQUEST);
                }
            }
            AfterPoll::Over(ended) => return ended,
            AfterPoll::Busy => {
                connection.as_mut().graceful_shutdown();
                last_call = None;
            }
            AfterPoll::Look => {
                let now = Instant::now();
                let is_due = |drain: &mut Instant| activity.last_request_is_late(*drain, now);
                if last_call.take_if(is_due).is_some() {
                    connection.as_mut().graceful_shutdown();
                }
                match activity.check(now) {
                    Health::Resting(_) if !draining => return Ended::Resting,
                    Health::Fine(next) | Health::Resting(next) => check_timer.as_mut().reset(next),
                    Health::Late => return Ended::Late,
                    Health::Dead => return Ended::Cut,
                    Health::Idle if draining => return Ended::Cut,
                    Health::Idle => {
                        connection.as_mut().graceful_shutdown();
                        draining = true;
                        check_timer.as_mut().reset(now + GOODBYE);
                    }
                }
            }
        }
        registered = None;
    }
}
