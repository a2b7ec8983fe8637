//! Wraps response bodies to record a call's outcome when its body ends. The response headers are
//! not enough, because gRPC sends its status in the trailers and any body can fail midway.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use breaker_core::FailureKind;
use fleet_client::classify::Verdict;
use http::{Response, StatusCode};
use http_body::{Body, Frame, SizeHint};
use pin_project_lite::pin_project;

use crate::{Region, call::Call};

pin_project! {
    /// A wrapper that passes a response body through unchanged and records the call's outcome when
    /// the body ends. The call counts as in flight until the body ends or is dropped.
    #[derive(Debug)]
    pub struct ResponseBody<B> {
        #[pin]
        inner: B,
        status: StatusCode,
        call: Option<Call>,
    }

    impl<B> PinnedDrop for ResponseBody<B> {
        fn drop(this: Pin<&mut Self>) {
            let this = this.project();
            // The body was dropped before its end. For plain HTTP, the calling code may only have
            // needed the status, so the status decides the outcome. A gRPC call has no status until
            // its trailers arrive, so it counts as cancelled.
            if let Some(call) = this.call.take_if(|call| !call.grpc) {
                call.ended(*this.status, None);
            }
        }
    }
}

impl<B> ResponseBody<B> {
    /// Records that the response headers for `call` have arrived, and wraps the response's body so
    /// that the call's outcome can be recorded when the body ends.
    pub(crate) fn around(mut response: Response<B>, call: Option<Call>) -> Response<Self> {
        if let Some(call) = &call {
            response
                .extensions_mut()
                .insert(Region(call.endpoint.backend.name.clone()));
        }
        let status = response.status();
        let call = call.and_then(|call| call.answered(status, response.headers()));
        response.map(|inner| Self {
            inner,
            status,
            call,
        })
    }
}

impl<B: Body> Body for ResponseBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let this = self.project();
        let next = ready!(this.inner.poll_frame(cx));
        let is_data = matches!(&next, Some(Ok(frame)) if frame.is_data());
        if let Some(call) = this.call.take_if(|_| !is_data) {
            match &next {
                None => call.ended(*this.status, None),
                Some(Ok(frame)) => call.ended(*this.status, frame.trailers_ref()),
                Some(Err(_)) => call.finish(Verdict::failure(FailureKind::Reset)),
            }
        }
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
