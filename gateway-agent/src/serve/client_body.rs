//! The body of a client's request.
//!
//! If an HTTP/2 body is dropped before its end, the rest is read and discarded for a while.
//! Otherwise the stream would be reset right after the response, and a client that is still sending
//! would miss the response. Over HTTP/1.1, the connection does the discarding before it closes.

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

/// The maximum time spent reading and discarding the rest of a request body, so that a client that
/// is still sending does not miss the response. It corresponds to nginx's `lingering_time`.
pub(crate) const LINGER: Duration = Duration::from_secs(30);
pub(crate) const LINGER_IDLE: Duration = Duration::from_secs(2);

/// The body of a client's request. If an HTTP/2 body is dropped early, the rest is read and
/// discarded in the background, so that the stream is not reset before the client has seen the
/// response.
#[derive(Debug)]
pub(crate) struct ClientBody {
    /// The request body as it streams in from the client. `None` if the whole body is already
    /// buffered in `ahead`, or if the stream was moved to a background task that discards it.
    body: Option<Incoming>,
    http2: bool,
    /// Body bytes that have been read but not yet forwarded. Boxed because few requests have any.
    ahead: Option<Box<Bytes>>,
}

impl ClientBody {
    /// Wraps the body of a request that uses the given HTTP version.
    pub(crate) fn new(body: Incoming, version: Version) -> Self {
        Self {
            body: Some(body),
            http2: version == Version::HTTP_2,
            ahead: None,
        }
    }

    /// Creates a body whose content is already in memory.
    pub(crate) fn whole(bytes: Bytes) -> Self {
        Self {
            body: None,
            http2: false,
            ahead: (!bytes.is_empty()).then(|| Box::new(bytes)),
        }
    }

    /// Reads a body of known length into memory and returns a copy. The body is still forwarded
    /// afterwards.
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
