//! Most backends work on after a connection has closed. So while a learned limit is in force, a request whose caller
//! has left stays open and keeps its place.

use std::{
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{task::spawn_local, time::timeout};

use crate::backend::{
    forward::Sent,
    header_timeout::{Alarm, HeaderWithin},
    pool::Pool,
};

/// It is cancelled this long after its caller has left.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// The wait for a response's header. If it is dropped before its end, the caller has left.
pub(super) struct KeptOpen<'a, F: Future<Output = Sent> + 'static> {
    pub(super) header: Option<HeaderWithin<'a, Pin<Box<F>>>>,
    /// `None`: it has ended, or is cancelled with its caller.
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
                if let Ok(Ok(response)) = timeout(KEPT_FOR, sent).await
                    && response.status().as_u16() < 400
                {
                    place.served();
                }
                drop(load);
            });
        }
    }
}
