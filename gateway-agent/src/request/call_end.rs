//! Watches the body of a gRPC response, to learn the call's final status from its trailers.

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll, ready},
};

use agent_core::classify;
use bytes::Bytes;
use fleet_rules::OutcomeClass;
use http::{HeaderMap, StatusCode};
use http_body::{Body as _, Frame};

use crate::{backend::relay::Broken, request::body::Body};

pub(crate) struct CallEnd {
    pub(super) body: Body,
    ended: Option<Box<dyn FnOnce(bool)>>,
}

impl fmt::Debug for CallEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.body.fmt(f)
    }
}

impl CallEnd {
    /// Wraps `body` so that `ended` is called when the trailers arrive, with `true` if their status
    /// is a backend failure. Without trailers, `ended` is never called.
    pub(super) fn watch(body: &mut Body, ended: impl FnOnce(bool) + 'static) {
        *body = Body::CallEnd(Box::new(Self {
            body: std::mem::replace(body, Body::Empty),
            ended: Some(Box::new(ended)),
        }));
    }

    pub(super) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        let next = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &next
            && let Some(trailers) = frame.trailers_ref()
            && let Some(ended) = self.ended.take()
        {
            ended(has_failed(trailers));
        }
        Poll::Ready(next)
    }
}

fn has_failed(trailers: &HeaderMap) -> bool {
    classify::at_end(true, StatusCode::OK, Some(trailers)).class != OutcomeClass::Success
        && !classify::is_over_quota(true, StatusCode::OK, trailers)
}
