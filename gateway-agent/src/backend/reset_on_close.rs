//! Wraps an HTTP/1 backend connection so that closing it before the response arrives sends a TCP
//! reset.
//!
//! A normal close ties up a local port for a minute. Clients that send requests and disconnect can
//! cause thousands of closes per second and exhaust the ports. A reset avoids this, and also shows
//! the backend immediately that nobody is waiting for the response.
//!
//! A backend may also respond during an upload and then neither read the rest nor close the
//! connection. Many clients do not read the response until they have sent everything, so the rest
//! of the upload is discarded in that case.

use std::{
    cell::Cell,
    io::{self, IoSlice},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Sleep, sleep},
};

use crate::{
    backend::still_readable::{StillReadable, all_of},
    serve::client_body::LINGER_IDLE,
    stream::Stream,
};

/// An HTTP/1 backend connection that is reset if it is dropped while a response is outstanding.
#[derive(Debug)]
pub(crate) struct ResetOnClose {
    inner: StillReadable,
    owes: Owes,
    /// A timer that limits how long a write may block after the backend has started to respond.
    stuck: Option<Pin<Box<Sleep>>>,
}

/// How much of the backend's latest response has yet to arrive. This decides whether closing the
/// connection sends a TCP reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum StillExpected {
    #[default]
    BoxedResponse,
    /// The response has started, so the agent does not force a reset on close. If unread response
    /// data is pending, the kernel resets the connection anyway. Otherwise a normal close lets data
    /// that was already sent, such as the rest of an upload, still reach the backend.
    Rest,
    /// The response is complete, but the request body is still being sent.
    Nothing,
}

pub(crate) type Owes = Rc<Cell<StillExpected>>;

impl ResetOnClose {
    /// Wraps a newly opened connection. Whenever the calling code sends a request, it must update
    /// `owes` to show that a response is outstanding.
    pub(crate) fn new(inner: Stream, owes: Owes) -> Self {
        owes.set(StillExpected::BoxedResponse);
        Self {
            inner: inner.into(),
            owes,
            stuck: None,
        }
    }

    /// Handles the result of a write or flush to the backend. If the backend has sent its whole
    /// response and stopped reading, discards the data and reports it as written, so that the
    /// client can finish its upload. `all` supplies the result for that case.
    fn poll_taken<T>(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<T>>,
        all: impl FnOnce() -> T,
    ) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.stuck = None;
            return written;
        }
        while self.owes.get() != StillExpected::BoxedResponse {
            let wait = self
                .stuck
                .get_or_insert_with(|| Box::pin(sleep(LINGER_IDLE)));
            ready!(wait.as_mut().poll(cx));
            self.stuck = None;
            if self.owes.get() == StillExpected::Nothing {
                self.inner.write_no_more();
                return Poll::Ready(Ok(all()));
            }
        }
        Poll::Pending
    }
}

impl Drop for ResetOnClose {
    fn drop(&mut self) {
        if self.owes.get() == StillExpected::BoxedResponse {
            self.inner.stream().reset_on_close();
        }
    }
}

impl AsyncRead for ResetOnClose {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        let read = Pin::new(&mut self.inner).poll_read(cx, into);
        if into.filled().len() > before && self.owes.get() == StillExpected::BoxedResponse {
            self.owes.set(StillExpected::Rest);
        }
        read
    }
}

impl AsyncWrite for ResetOnClose {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write(cx, bytes);
        self.poll_taken(cx, written, || bytes.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write_vectored(cx, slices);
        self.poll_taken(cx, written, || all_of(slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.inner).poll_flush(cx);
        self.poll_taken(cx, flushed, || ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::AsyncWriteExt,
        net::{TcpListener, TcpStream},
        time::timeout,
    };

    use super::*;

    /// A size in bytes that exceeds what the kernel buffers for a peer that does not read.
    const LONG: usize = 64 << 20;

    #[tokio::test(start_paused = true)]
    async fn a_request_is_thrown_away_if_its_backend_has_answered_and_takes_no_more() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        for (owed, goes_on) in [
            (StillExpected::BoxedResponse, false),
            (StillExpected::Rest, false),
            (StillExpected::Nothing, true),
        ] {
            let stream = TcpStream::connect(address).await.expect("a stream");
            let _deaf = listener.accept().await.expect("it came");
            let owes = Owes::default();
            let mut connection = ResetOnClose::new(Stream::Plain(stream.into()), owes.clone());
            owes.set(owed);
            let request = vec![0; LONG];
            let written = timeout(10 * LINGER_IDLE, connection.write_all(&request)).await;
            assert_eq!(written.is_ok(), goes_on, "{owed:?}");
        }
    }
}
