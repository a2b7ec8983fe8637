//! A client's body. Over HTTP/2, the unread rest is still received for a while and discarded.
//! Otherwise its stream would be reset right after the answer, and clients that are still
//! sending would miss the answer. Over HTTP/1.1, the connection does this at its end.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Bytes, BytesMut};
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
    /// Read already, and still to be passed on. Boxed, as few have it.
    ahead: Option<Box<Bytes>>,
}

impl ClientBody {
    /// The body of a request of this version.
    pub(crate) fn new(body: Incoming, version: Version) -> Self {
        Self {
            body: Some(body),
            http2: version == Version::HTTP_2,
            ahead: None,
        }
    }

    /// One that is all there.
    pub(crate) fn whole(bytes: Bytes) -> Self {
        Self {
            body: None,
            http2: false,
            ahead: (!bytes.is_empty()).then(|| Box::new(bytes)),
        }
    }

    /// Reads a body of known length, and returns it. It is passed on all the same.
    pub(crate) async fn read_ahead(&mut self) -> Result<Bytes, hyper::Error> {
        let mut all = BytesMut::new();
        while self.size_hint().lower() > 0
            && let Some(frame) = self.frame().await
        {
            all.extend_from_slice(&frame?.into_data().unwrap_or_default());
        }
        let all = all.freeze();
        self.ahead = (!all.is_empty()).then(|| Box::new(all.clone()));
        Ok(all)
    }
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
        if let Some(ahead) = self.ahead.take() {
            return Poll::Ready(Some(Ok(Frame::data(*ahead))));
        }
        match &mut self.body {
            Some(body) => Pin::new(body).poll_frame(cx),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.ahead.is_none() && self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        match (&self.ahead, &self.body) {
            (Some(ahead), _) => SizeHint::with_exact(ahead.len() as u64),
            (None, Some(body)) => body.size_hint(),
            (None, None) => SizeHint::with_exact(0),
        }
    }
}
