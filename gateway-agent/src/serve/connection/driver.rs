//! Polls a connection until it ends, idles or is drained.
//!
//! One timer for each connection checks all time-outs of reading and writing. It is set to the
//! earliest possible expiry, so requests never set timers.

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

/// Why driving a connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ended {
    /// It is open and idle.
    Resting,
    /// It ended normally after its last answer.
    Whole,
    /// It broke, or a time-out expired.
    Cut,
    /// A header of HTTP/1 did not come in time.
    Late,
}

/// Result of polling a connection.
enum AfterPoll {
    /// A drain has begun.
    Drains,
    Over(Ended),
    /// An HTTP/2 connection has a request during a drain.
    Busy,
    /// The timer has expired.
    Look,
}

/// Drives a connection, enforces its time-outs, and closes it gracefully on drain.
pub(super) async fn drive<C: GracefulConnection>(
    mut connection: Pin<&mut C>,
    activity: &Activity,
    drain: &Drain,
    batched: Option<&Batched<Box<ClientSocket>>>,
) -> Ended {
    let mut bell = pin!(drain.bell());
    let mut look = pin!(sleep_until(Instant::now()));
    // The waker registered with these two, so that they are not polled each time, which would
    // be expensive.
    let mut registered: Option<Waker> = None;
    let mut draining = false;
    // When the drain began, for as long as the client may still send a request.
    let mut last_call: Option<Instant> = None;
    loop {
        let turn = poll_fn(|cx| {
            // Checked first, so that a response sent now announces the close.
            if !draining && drain.has_begun() {
                return Poll::Ready(AfterPoll::Drains);
            }
            if let Poll::Ready(ended) = connection.as_mut().poll(cx) {
                // Errors are ignored, as its requests have recorded their outcomes.
                return Poll::Ready(AfterPoll::Over(ended.map_or(Ended::Cut, |()| Ended::Whole)));
            }
            if let Some(Poll::Ready(Err(_))) = batched.map(|socket| socket.poll_send(cx)) {
                return Poll::Ready(AfterPoll::Over(Ended::Cut));
            }
            // Not HTTP/1: hyper would also close after an answer whose header promised keep-alive.
            if last_call.is_some() && activity.is_http2() && !activity.rests() {
                return Poll::Ready(AfterPoll::Busy);
            }
            let known = registered
                .as_ref()
                .is_some_and(|registered| registered.will_wake(cx.waker()));
            if known && !look.is_elapsed() {
                return Poll::Pending;
            }
            let rang = !draining && bell.as_mut().poll(cx).is_ready();
            let looked = look.as_mut().poll(cx);
            // With tokio's budget used up, no waker was registered.
            registered = has_budget_remaining().then(|| cx.waker().clone());
            match looked {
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
                    look.as_mut().reset(now + LAST_REQUEST);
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
                    Health::Fine(next) | Health::Resting(next) => look.as_mut().reset(next),
                    Health::Late => return Ended::Late,
                    Health::Dead => return Ended::Cut,
                    Health::Idle if draining => return Ended::Cut,
                    Health::Idle => {
                        connection.as_mut().graceful_shutdown();
                        draining = true;
                        look.as_mut().reset(now + GOODBYE);
                    }
                }
            }
        }
        registered = None;
    }
}
