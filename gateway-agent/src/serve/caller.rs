//! Cancels a waiting request if its HTTP/1 client disconnects before the request is forwarded.
//!
//! hyper notices a disconnect only by reading, and it stops reading while nobody consumes the
//! request body. So while a request waits, its socket asks the kernel directly whether the client
//! has closed the connection.
//!
//! If the unread body is larger than the kernel's buffer, the kernel sees the close only after more
//! of the body has been read. The socket therefore keeps checking until the end of the body. This
//! ensures that the backend never receives the complete body of a cancelled request.

use std::{pin::Pin, rc::Rc, time::Duration};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::{net::TcpStream, task::yield_now, time::timeout};

use crate::serve::activity::Activity;

/// How long a request waits before the agent first checks whether its client has disconnected. The
/// delay is short so that the check can still recognise a client that closed only its sending side
/// right after the request, and still expects a response.
const FIRST_CHECK: Duration = Duration::from_millis(20);

/// The interval between further checks of whether a waiting request's client has disconnected. If
/// it has, the request is cancelled, which frees its concurrency slot.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// A handle for detecting that a request's HTTP/1 client has disconnected. The default value
/// watches nothing, and is used for HTTP/2 requests and for copies of a request.
#[derive(Debug, Clone, Default)]
pub(crate) struct Caller(Option<Rc<Activity>>);

impl Caller {
    pub(crate) fn on(activity: &Rc<Activity>) -> Self {
        Self((!activity.is_http2()).then(|| activity.clone()))
    }

    /// Awaits `work` while checking periodically that the HTTP/1 client is still connected. If the
    /// client has disconnected, the request's future is dropped, so this function never returns.
    pub(crate) async fn watch<T>(&self, mut work: Pin<&mut impl Future<Output = T>>) -> T {
        let Some(activity) = &self.0 else {
            return work.await;
        };
        if let Ok(done) = timeout(FIRST_CHECK, &mut work).await {
            return done;
        }
        loop {
            check(activity).await;
            if let Ok(done) = timeout(CHECK_EVERY, &mut work).await {
                check(activity).await;
                return done;
            }
        }
    }
}

/// Asks the client's socket to check whether the client has disconnected, and yields so that the
/// check can run. The socket checks when it is flushed, and hyper flushes it after each poll of a
/// request.
async fn check(activity: &Activity) {
    activity.wants_close_check.set(true);
    yield_now().await;
}

/// Returns whether the client has closed or reset the connection, even if unread bytes precede the
/// close.
pub(super) fn has_closed(socket: &TcpStream) -> bool {
    poll(
        &mut [PollFd::new(socket, PollFlags::RDHUP)],
        Some(&Timespec::default()),
    ) == Ok(1)
}
