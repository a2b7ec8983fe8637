//! Keeps a backend connection readable after writes to it fail.
//!
//! A backend may respond to an upload early and close the connection. Further writes then fail
//! although the response can still be read (RFC 9112 §9.5), and hyper would stop at the first
//! error. Failed writes are therefore reported as successful, and the next read returns the
//! response or the error.

use std::{
    io::{self, ErrorKind, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::stream::Stream;

/// A backend connection that silently discards writes once the backend has stopped accepting them,
/// so that an early response can still be read.
#[derive(Debug)]
pub(crate) struct StillReadable {
    inner: Stream,
    /// Whether writes are silently discarded, because the backend no longer accepts data on this
    /// connection.
    deaf: bool,
}

impl From<Stream> for StillReadable {
    fn from(inner: Stream) -> Self {
        Self { inner, deaf: false }
    }
}

impl StillReadable {
    pub(crate) fn stream(&self) -> &Stream {
        &self.inner
    }

    /// Discards all further writes, while reporting them as successful.
    pub(crate) fn write_no_more(&mut self) {
        self.deaf = true;
    }

    /// Returns the result of a write, unless the write failed because the backend closed the
    /// connection. In that case returns success with the value from `all`, so that the backend's
    /// response can still be read.
    fn wrote<T>(&mut self, written: io::Result<T>, all: impl FnOnce() -> T) -> io::Result<T> {
        let gone = [ErrorKind::BrokenPipe, ErrorKind::ConnectionReset];
        match written {
            Err(error) if gone.contains(&error.kind()) => {
                self.deaf = true;
                Ok(all())
            }
            written => written,
        }
    }
}

/// Returns the total length of `slices`, in bytes.
pub(crate) fn all_of(slices: &[IoSlice<'_>]) -> usize {
    slices.iter().map(|slice| slice.len()).sum()
}

impl AsyncRead for StillReadable {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, into)
    }
}

impl AsyncWrite for StillReadable {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.deaf {
            return Poll::Ready(Ok(bytes.len()));
        }
        let written = ready!(Pin::new(&mut self.inner).poll_write(cx, bytes));
        Poll::Ready(self.wrote(written, || bytes.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.deaf {
            return Poll::Ready(Ok(all_of(slices)));
        }
        let written = ready!(Pin::new(&mut self.inner).poll_write_vectored(cx, slices));
        Poll::Ready(self.wrote(written, || all_of(slices)))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.deaf {
            return Poll::Ready(Ok(()));
        }
        let flushed = ready!(Pin::new(&mut self.inner).poll_flush(cx));
        Poll::Ready(self.wrote(flushed, || ()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
