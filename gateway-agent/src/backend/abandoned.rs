//! Keeps a backend request open after its client has disconnected or been sent elsewhere.
//!
//! Most backends keep working on a request after the connection has closed, so cancelling the
//! request would hide load that is still there. While the backend has a learned (adaptive)
//! concurrency limit, an abandoned request therefore stays open and still counts towards that
//! limit.
//!
//! A trial request that hangs is resent to another region. The original stays open too, because only its
//! response can tell a cold region from a dead one.

use std::{
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{task::spawn_local, time::timeout};

use crate::backend::{
    exchange::SendingPermit,
    header_timeout::{Alarm, HeaderWithin},
    pool::Pool,
    send::Sent,
};

/// How long a backend request stays open after its client has disconnected, before it is cancelled.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// How much longer it stays open if its client or route is capped. The cap must count such requests for
/// as long as they occupy a worker, and it also bounds their number.
const CAPPED_KEPT_FOR: Duration = Duration::from_secs(50);

/// How long a trial request stays open after it has been resent.
const TRIAL_KEPT_FOR: Duration = Duration::from_secs(3);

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
        if self.pool.take().is_some() && ended.0.is_none() {
            self.keep_trial();
        }
        Poll::Ready(ended)
    }
}

impl<F: Future<Output = Sent>> KeptOpen<'_, F> {
    fn keep_trial(&mut self) {
        if let Some((sent, wait)) = self.header.take().map(HeaderWithin::into_parts)
            && wait.lookout.is_some_and(|lookout| lookout.has_moved())
            && let Some(trial) = wait.sending.and_then(SendingPermit::detach_trial)
        {
            spawn_local(async move {
                if let Ok(Ok(response)) = timeout(TRIAL_KEPT_FOR, sent).await {
                    trial.responded(response.status().as_u16());
                }
            });
        }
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
