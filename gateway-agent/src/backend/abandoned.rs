//! Keeps a backend request open after its client has disconnected.
//!
//! Most backends keep working on a request after the connection has closed, so cancelling the
//! request would hide load that is still there. While the backend has a learned (adaptive)
//! concurrency limit, an abandoned request therefore stays open and still counts towards that
//! limit.

use std::{
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{task::spawn_local, time::timeout};

use crate::backend::{
    header_timeout::{Alarm, HeaderWithin},
    pool::Pool,
    send::Sent,
};

/// How long a backend request stays open after its client has disconnected, before it is cancelled.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// How much longer it stays open if its client or route is capped. The cap must count such requests for
/// as long as they occupy a worker, and it also bounds their number.
const CAPPED_KEPT_FOR: Duration = Duration::from_secs(50);

/// A future that waits for a backend's response headers. Dropping it before it completes means that
/// the client has disconnected. The backend request may then be kept open in the background, so
/// that it still counts towards the backend's concurrency limit.
pub(super) struct KeptOpen<'a, F: Future<Output = Sent> + 'static> {
    pub(super) header: Option<HeaderWithin<'a, Pin<Box<F>>>>,
    /// The connection pool of the request's endpoint, needed to keep the request counted as load
    /// after its client disconnects. `None` if the wait for response headers has ended, or if the
    /// request must be cancelled as soon as its client disconnects.
    pub(super) pool: Option<&'a Rc<Pool>>,
}

impl<F: Future<Output = Sent>> Future for KeptOpen<'_, F> {
    type Output = (Option<Sent>, Alarm);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let ended = ready!(
            self.header
                .as_mut()
                .map_or(Poll::Pending, |header| Pin::new(header).poll(cx))
        );
        self.pool = None;
        Poll::Ready(ended)
    }
}

impl<F: Future<Output = Sent>> Drop for KeptOpen<'_, F> {
    fn drop(&mut self) {
        if let Some(pool) = self.pool
            && let Some((sent, wait)) = self.header.take().map(HeaderWithin::into_parts)
            && wait.progress.ended()
            && let Some(place) = wait
                .sending
                .and_then(|sending| sending.with(|permit| permit.keep_place()))
        {
            let load = pool.occupy();
            spawn_local(async move {
                let mut sent = sent;
                let mut ended = timeout(KEPT_FOR, &mut sent).await;
                if ended.is_err() && place.is_capped() {
                    ended = timeout(CAPPED_KEPT_FOR, sent).await;
                }
                if let Ok(Ok(response)) = ended
                    && response.status().as_u16() < 400
                {
                    place.served();
                }
                drop(load);
            });
        }
    }
}
