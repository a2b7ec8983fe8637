//! Buffers the start of a response body, so that a filter can see how large and how fast the body
//! is before passing it on.

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http_body::{Body as _, Frame};
use http_body_util::BodyExt;
use tokio::time::timeout;

use crate::{backend::relay::Broken, request::body::Body};

#[derive(Debug)]
pub(crate) struct ReadAhead {
    frames: VecDeque<Result<Frame<Bytes>, Broken>>,
    bytes: usize,
    /// The unread part of the body, or `None` if the body has ended or failed.
    rest: Option<Body>,
}

impl ReadAhead {
    /// Buffers `body` until it ends, `most_bytes` have been read, or the time `longest` has passed.
    pub(crate) async fn read(body: Body, most_bytes: usize, longest: Duration) -> Box<Self> {
        let mut ahead = Box::new(Self {
            frames: VecDeque::new(),
            bytes: 0,
            rest: Some(body),
        });
        let read = async {
            while let Some(rest) = ahead.rest.as_mut().filter(|_| ahead.bytes < most_bytes) {
                let frame = rest.frame().await;
                match frame
                    .as_ref()
                    .and_then(|frame| frame.as_ref().ok()?.data_ref())
                {
                    Some(data) => ahead.bytes += data.len(),
                    None => ahead.rest = None,
                }
                ahead.frames.extend(frame);
            }
        };
        // A timeout is not an error: the rest of the body is streamed later.
        let _ = timeout(longest, read).await;
        ahead
    }

    /// Returns the number of body bytes that were read ahead.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether the whole body was read without an error.
    pub(crate) fn is_whole(&self) -> bool {
        self.rest.is_none() && self.frames.back().is_none_or(Result::is_ok)
    }

    pub(crate) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        match (self.frames.pop_front(), &mut self.rest) {
            (None, Some(rest)) => Pin::new(rest).poll_frame(cx),
            (frame, _) => Poll::Ready(frame),
        }
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.frames.is_empty() && self.rest.as_ref().is_none_or(Body::is_end_stream)
    }
}
