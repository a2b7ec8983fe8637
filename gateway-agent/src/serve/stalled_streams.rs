//! Resets an individual HTTP/2 stream if its client reads nothing for the length of the body
//! timeout. Each stream has its own flow-control window, so a stalled stream cannot be detected
//! from the state of the connection.

use std::{
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use hyper::rt::Executor;
use pin_project_lite::pin_project;

use crate::{backend::watchdog::Watchdog, serve::activity::Activity};

/// An executor that runs one connection's streams on the current core, each with a timer that
/// detects a stalled client.
#[derive(Debug, Clone)]
pub(crate) struct Streams {
    activity: Rc<Activity>,
    /// How long a stream's response data may stay unsent before the stream is reset.
    idle: Duration,
}

impl Streams {
    pub(crate) fn new(activity: Rc<Activity>, idle: Duration) -> Self {
        Self { activity, idle }
    }
}

impl<F> Executor<F> for Streams
where
    F: Future<Output = ()> + 'static,
{
    fn execute(&self, stream: F) {
        tokio::task::spawn_local(StreamFuture {
            stream,
            activity: self.activity.clone(),
            watchdog: Watchdog::new(self.idle, None),
            clients_turn: false,
        });
    }
}

pin_project! {
    /// The task that serves one HTTP/2 stream, and ends it if the client stops reading the
    /// response. It is a hand-written future, because an `async` block would move the stream's
    /// large future in memory.
    struct StreamFuture<F> {
        #[pin]
        stream: F,
        activity: Rc<Activity>,
        watchdog: Watchdog,
        clients_turn: bool,
    }
}

impl<F: Future<Output = ()>> Future for StreamFuture<F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = self.project();
        // Poll the stream, then use `take_turn` to learn whether its response body had data for the
        // client. `take_turn` reports on the body polled last on the whole connection, which must
        // be this stream's, because a stream polls only its own body.
        let ended = this.stream.poll(cx);
        if let Some(turn) = this.activity.take_turn() {
            this.watchdog.fed();
            *this.clients_turn = turn;
        }
        match ended {
            Poll::Ready(()) => Poll::Ready(()),
            Poll::Pending if *this.clients_turn => this.watchdog.poll_bite(cx),
            Poll::Pending => Poll::Pending,
        }
    }
}
