//! Wraps a response body to count its bytes and detect its end, so that the request is logged only
//! once its response has finished.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};

use crate::{
    backend::relay::Broken, request::body::Body, telemetry::request_record::RequestRecord,
};

/// A response body that notes the bytes sent, and how the response ended, in the request's record
/// for the access log and traces.
#[derive(Debug)]
pub(crate) struct RecordedBody {
    body: Body,
    record: RequestRecord,
}

impl RecordedBody {
    pub(crate) fn new(body: Body, record: RequestRecord) -> Self {
        Self { body, record }
    }

    pub(crate) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        let next = ready!(Pin::new(&mut self.body).poll_frame(cx));
        match &next {
            None => self.record.complete(),
            Some(Err(broken)) => self.record.broke(broken.reason(), broken.ended_by()),
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    self.record.sent(data.len());
                }
                let trailers = frame.trailers_ref();
                if let Some(trailers) = trailers {
                    self.record.trailers(trailers);
                }
                // Mark the response as complete now, because hyper does not poll a body again after
                // its trailers or its last frame.
                if trailers.is_some() || self.body.is_end_stream() {
                    self.record.complete();
                }
            }
        }
        Poll::Ready(next)
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for RecordedBody {
    /// Records the response as complete if the whole body was sent. This is needed because hyper
    /// stops polling once it has read the declared length, so `poll_frame` may never see the end of
    /// the body.
    fn drop(&mut self) {
        if self.body.size_hint().exact() == Some(0) {
            self.record.complete();
        }
    }
}
