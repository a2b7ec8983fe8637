//! Ends a request whose HTTP/1 client closes while it waits unsent.
//!
//! hyper sees a close only by reading, and reads nothing behind a body that nobody takes. So a request that waits has
//! its socket ask the kernel. A close behind more of a body than the kernel's buffer holds arrives only once that is
//! read. So the socket goes on asking until the body's end, which the backend then does not get.

use std::{pin::Pin, rc::Rc, time::Duration};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::{net::TcpStream, task::yield_now, time::timeout};

use crate::serve::activity::Activity;

/// A shorter wait is not checked. The first check comes soon enough to recognise a client that half-closes with its request.
const FIRST_CHECK: Duration = Duration::from_millis(20);

/// Time between later checks, which free the request's place.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// The connection of a request's HTTP/1 client. By default there is none to watch: over HTTP/2, or for a copy.
#[derive(Debug, Clone, Default)]
pub(crate) struct Caller(Option<Rc<Activity>>);

impl Caller {
    pub(crate) fn on(activity: &Rc<Activity>) -> Self {
        Self((!activity.is_http2()).then(|| activity.clone()))
    }

    /// Waits for `work`. If the client has closed by its end, the connection drops the request, and this never returns.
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

/// hyper flushes the socket after each poll of a request, and the socket checks then.
async fn check(activity: &Activity) {
    activity.wants_close_check.set(true);
    yield_now().await;
}

/// Whether a client's close or reset has arrived, also behind bytes that are not read yet.
pub(super) fn has_closed(socket: &TcpStream) -> bool {
    poll(
        &mut [PollFd::new(socket, PollFlags::RDHUP)],
        Some(&Timespec::default()),
    ) == Ok(1)
}
