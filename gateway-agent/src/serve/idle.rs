//! Waits for the next request on an idle HTTP/1 connection, while keeping only its socket.
//!
//! The state of hyper and the agent is dropped after a few seconds without a request, and is
//! created again for the next one. Most connections are idle most of the time, so their size
//! matters.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use pin_project_lite::pin_project;
use tokio::{
    net::TcpStream,
    sync::futures::Notified,
    time::{Duration, Instant, Sleep, sleep_until},
};

use crate::serve::drain::Drain;

/// How long an idle connection stays open after a graceful shutdown begins, in case a request is
/// already in transit. The response to such a request then closes the connection. HTTP/2
/// connections get the same delay before their GOAWAY, because not every client retries a request
/// that a GOAWAY leaves unprocessed.
pub(crate) const LAST_REQUEST: Duration = Duration::from_secs(2);

pin_project! {
    /// A future that waits on an idle HTTP/1 connection. It resolves to `true` when the client
    /// sends data or closes, and to `false` when the timeout expires.
    ///
    /// It is written by hand to save memory, because an `async fn` would store its arguments twice.
    pub(crate) struct Rest<'a> {
        socket: &'a TcpStream,
        drain: &'a Drain,
        draining: bool,
        #[pin]
        until: Sleep,
        #[pin]
        bell: Notified<'a>,
    }
}

impl<'a> Rest<'a> {
    /// Creates a future that waits until the client sends data on `socket`, or until the time
    /// `until`. The wait is shortened if the agent begins to shut down.
    pub(crate) fn until(until: Instant, socket: &'a TcpStream, drain: &'a Drain) -> Self {
        Self {
            socket,
            drain,
            draining: false,
            until: sleep_until(until),
            bell: drain.bell(),
        }
    }
}

impl Future for Rest<'_> {
    type Output = bool;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<bool> {
        let mut this = self.project();
        // A socket error counts as ready too. The next read reports the error.
        if this.socket.poll_read_ready(cx).is_ready() {
            return Poll::Ready(true);
        }
        if !*this.draining && (this.drain.has_begun() || this.bell.poll(cx).is_ready()) {
            *this.draining = true;
            let last = Instant::now() + LAST_REQUEST;
            if last < this.until.deadline() {
                this.until.as_mut().reset(last);
            }
        }
        this.until.poll(cx).map(|()| false)
    }
}
