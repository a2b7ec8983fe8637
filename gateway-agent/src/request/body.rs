//! Response bodies: empty, the agent's own, or a backend's stream.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{Response, header};
use http_body::{Frame, SizeHint};

use crate::{
    backend::{relay, relay::Broken},
    request::{cached::fill::Tee, call_end::CallEnd, filter::Gzip, read_ahead::ReadAhead},
    serve::tunnel::Tunnel,
    telemetry::recorded_body::RecordedBody,
};

/// A response to a client. Boxed, as it is moved often.
pub(crate) type BoxedResponse = Box<Response<Body>>;

/// A response's body.
#[derive(Debug)]
pub(crate) enum Body {
    /// Nothing.
    Empty,
    /// A complete body of ours.
    Full(Bytes),
    /// A backend's.
    Relay(relay::SharedRelay),
    /// Any body whose request is logged or traced.
    Recorded(Box<RecordedBody>),
    /// A backend's, copied as it comes.
    Tee(Box<Tee>),
    /// Any body of which the start was read.
    ReadAhead(Box<ReadAhead>),
    /// Any body, compressed.
    Gzip(Box<Gzip>),
    /// A gRPC call's, whose status is awaited.
    CallEnd(Box<CallEnd>),
    /// None, but a backend that has switched protocols, to be joined to the client.
    Tunnel(Box<Tunnel>),
}

impl Body {
    /// The backend to join the client to.
    pub(crate) fn take_tunnel(&mut self) -> Option<Box<Tunnel>> {
        let switched = matches!(self, Self::Tunnel(_));
        match switched.then(|| std::mem::replace(self, Self::Empty)) {
            Some(Self::Tunnel(tunnel)) => Some(tunnel),
            _ => None,
        }
    }
}

/// Removes the body of a response to HEAD and keeps its length, as hyper would send the body
/// over HTTP/2.
pub(crate) fn take_off(response: &mut Response<Body>) {
    let Body::Full(bytes) = response.body() else {
        return;
    };
    let length = bytes.len().into();
    let headers = response.headers_mut();
    headers.entry(header::CONTENT_LENGTH).or_insert(length);
    *response.body_mut() = Body::Empty;
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = Broken;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        match &mut *self {
            Self::Relay(relay) => return relay::poll(relay, cx),
            Self::Recorded(body) => return body.poll_frame(cx),
            Self::Tee(tee) => return tee.poll_frame(cx),
            Self::ReadAhead(body) => return body.poll_frame(cx),
            Self::CallEnd(call) => return call.poll_frame(cx),
            Self::Gzip(body) => return body.poll_frame(cx),
            Self::Empty | Self::Full(_) | Self::Tunnel(_) => {}
        }
        match std::mem::replace(&mut *self, Self::Empty) {
            Self::Full(bytes) => Poll::Ready(Some(Ok(Frame::data(bytes)))),
            _ => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Empty | Self::Tunnel(_) => true,
            Self::Full(_) => false,
            Self::Relay(relay) => relay.borrow().is_end_stream(),
            Self::Recorded(body) => body.is_end_stream(),
            Self::Tee(tee) => tee.is_end_stream(),
            Self::ReadAhead(body) => body.is_end_stream(),
            Self::CallEnd(call) => call.body.is_end_stream(),
            Self::Gzip(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Empty | Self::Tunnel(_) => SizeHint::with_exact(0),
            Self::Full(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Relay(relay) => relay.borrow().size_hint(),
            Self::Recorded(body) => body.size_hint(),
            Self::Tee(tee) => tee.size_hint(),
            Self::CallEnd(call) => call.body.size_hint(),
            Self::ReadAhead(_) | Self::Gzip(_) => SizeHint::default(),
        }
    }
}
