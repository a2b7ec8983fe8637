//! A client's body. Over HTTP/2, the unread rest is still received for a while and discarded.
//! Otherwise its stream would be reset right after the answer, and clients that are still
//! sending would miss the answer. Over HTTP/1.1, the connection does this at its end.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::Version;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::time::{Duration, timeout};

/// Longest time for discarding a body, like nginx's `lingering_time`.
pub(crate) const LINGER: Duration = Duration::from_secs(30);
pub(crate) const LINGER_IDLE: Duration = Duration::from_secs(2);

/// The body.
#[derive(Debug)]
pub(crate) struct ClientBody {
    /// `None`: it was moved to the task that discards it.
    body: Option<Incoming>,
    http2: bool,
}

impl ClientBody {
    /// The body of a request of this version.
    pub(crate) fn new(body: Incoming, version: Version) -> Self {
        Self {
            body: Some(body),
            http2: version == Version::HTTP_2,
        }
    }
}

#[cfg(feature = "simulation")]
impl ClientBody {
    /// No body.
    pub(crate) const NONE: Self = Self {
        body: None,
        http2: false,
    };
}

impl Drop for ClientBody {
    fn drop(&mut self) {
        if self.http2
            && let Some(body) = self.body.take()
            && !body.is_end_stream()
        {
            tokio::task::spawn_local(timeout(LINGER, throw_away(body)));
        }
    }
}

async fn throw_away(mut body: Incoming) {
    while let Ok(Some(Ok(_))) = timeout(LINGER_IDLE, body.frame()).await {}
}

impl Body for ClientBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match &mut self.body {
            Some(body) => Pin::new(body).poll_frame(cx),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let none = || SizeHint::with_exact(0);
        self.body.as_ref().map_or_else(none, Incoming::size_hint)
    }
}
