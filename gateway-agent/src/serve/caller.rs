//! Cancels a waiting request if its HTTP/1 client disconnects before the request is forwarded.
//!
//! hyper notices a close only by reading, and it stops reading while nobody consumes the request
//! body. So while a request waits, its socket asks the kernel directly whether the client has
//! closed. If the unread body is larger than the kernel's buffer, the close arrives only after more
//! of the body has been read. The socket therefore keeps checking until the end of the body, and
//! the backend never receives the complete body of a cancelled request.

use std::{pin::Pin, rc::Rc, time::Duration};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::{net::TcpStream, task::yield_now, time::timeout};

use crate::serve::activity::Activity;

/// The wait after which the client's connection is first checked. Shorter waits are never checked.
/// The first check is early enough to recognise a client that half-closes right after sending its
/// request.
const FIRST_CHECK: Duration = Duration::from_millis(20);

/// The interval between later checks for a disconnected client. Detecting a disconnect frees the
/// request's slot.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// A handle for detecting that a request's HTTP/1 client has disconnected. The default value
/// watches nothing, and is used for HTTP/2 requests and for copies of a request.
#[derive(Debug, Clone, Default)]
pub(crate) struct Caller(Option<Rc<Activity>>);

impl Caller {
    pub(crate) fn on(activity: &Rc<Activity>) -> Self {
        Self((!activity.is_http2()).then(|| activity.clone()))
    }

    /// Waits for `work` while checking that the client is still connected. If the client has
    /// closed, the connection drops the request and this function never returns.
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

/// Asks the socket to check whether the client has closed. The socket checks when it is flushed,
/// which hyper does after each poll of a request.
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
