//! An HTTP/1 connection to a backend that is reset if it is closed before its answer.
//!
//! A normal close keeps one of our ports busy for a minute. Clients that send requests and
//! disconnect can cause thousands of closes a second and use up all ports. So a connection
//! whose answer is outstanding is reset, which also shows the backend at once that nobody waits
//! for the answer.
//!
//! A backend may also answer an upload, and neither take the rest nor close. Many clients
//! read no answer before they have sent everything, so the rest is thrown away for it.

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

/// The connection.
#[derive(Debug)]
pub(crate) struct ResetOnClose {
    inner: StillReadable,
    owes: Owes,
    /// Until then, a backend that has begun to answer may take nothing.
    stuck: Option<Pin<Box<Sleep>>>,
}

/// The outstanding part of the backend's last response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum StillExpected {
    #[default]
    BoxedResponse,
    /// In the middle of an answer, the kernel resets the connection by itself if more has
    /// come than was read; but what was sent until then arrives, as the rest of an upload may.
    Rest,
    /// The answer is whole, and the request is not.
    Nothing,
}

pub(crate) type Owes = Rc<Cell<StillExpected>>;

impl ResetOnClose {
    /// A new connection. The caller sets `owes` when it sends a request.
    pub(crate) fn new(inner: Stream, owes: Owes) -> Self {
        owes.set(StillExpected::BoxedResponse);
        Self {
            inner: inner.into(),
            owes,
            stuck: None,
        }
    }

    /// What came of writing, or of flushing. `all` of it was written, if a backend that has
    /// answered takes nothing.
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

    /// More than the kernel buffers for a peer that does not read.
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
