//! Wraps response bodies to record a call's outcome when its body ends. The response headers are
//! not enough, because gRPC sends its status in the trailers and any body can fail midway.

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll, ready},
};

use agent_core::{admit::backend, classify::Verdict, clock};
use fleet_rules::FailureKind;
use http::{HeaderMap, Response, StatusCode};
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
        ending: Ending,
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

/// Ends a gRPC stream whose region has lost the writes, because a switch waits for it.
enum Ending {
    Never,
    When(Pin<Box<dyn Future<Output = ()> + Send + Sync>>),
    Ended,
}

impl fmt::Debug for Ending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Ending")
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
        let awaited = call
            .as_ref()
            .filter(|call| call.grpc && call.permit.is_confined_write());
        let ending = awaited.map_or(Ending::Never, |call| {
            let shared = call.endpoint.backend.shared.clone();
            Ending::When(Box::pin(backend::due(shared, true)))
        });
        response.map(|inner| Self {
            inner,
            status,
            call,
            ending,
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
        match this.ending {
            Ending::Ended => return Poll::Ready(None),
            Ending::When(due) => {
                if this.call.is_some() && due.as_mut().poll(cx).is_ready() {
                    (*this.ending, *this.call) = (Ending::Ended, None);
                    return Poll::Ready(Some(Ok(Frame::trailers(unavailable()))));
                }
            }
            Ending::Never => {}
        }
        let is_stream = this.inner.size_hint().exact().is_none();
        let next = ready!(this.inner.poll_frame(cx));
        let is_data = matches!(&next, Some(Ok(frame)) if frame.is_data());
        if let Some(call) = this.call.as_mut().filter(|_| is_data && is_stream) {
            call.delivers_since.get_or_insert_with(clock::instant);
        }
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
        matches!(self.ending, Ending::Ended) || self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

fn unavailable() -> HeaderMap {
    let mut trailers = HeaderMap::new();
    let status = tonic::Status::unavailable("the service's writes are moving to another region");
    // The message is a valid header value, so this cannot fail.
    let _ = status.add_header(&mut trailers);
    trailers
}
