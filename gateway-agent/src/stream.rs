//! A byte stream to a client or a backend endpoint, with or without TLS.
//!
//! The stream is an enum so that callers handle every kind of connection with one type. The TLS
//! variant is boxed because it is large and often unused.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, Waker},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf},
    net::TcpStream,
    task::coop::has_budget_remaining,
};
use tokio_rustls::TlsStream;

use crate::coalesce;

/// A connection to a client or an endpoint.
#[derive(Debug)]
pub(crate) enum Stream {
    /// A plain TCP connection.
    Plain(Socket),
    /// A TLS connection.
    Tls(Box<TlsStream<TcpStream>>),
    /// An in-memory connection to a simulated endpoint.
    Simulated(tokio::io::DuplexStream),
}

/// A TCP socket that skips a read if the task is already waiting for data and none has arrived.
/// This saves work because hyper tries to read every time a connection is polled, and tokio would
/// register the task's waker again for each empty read.
#[derive(Debug)]
pub(crate) struct Socket {
    inner: TcpStream,
    reader: Option<Waker>,
    /// Whether the waker in `reader` is registered with tokio and will be woken when data arrives.
    /// While this is true, reads that would find no data can be skipped.
    listens: bool,
}

impl From<TcpStream> for Socket {
    fn from(inner: TcpStream) -> Self {
        Self {
            inner,
            reader: None,
            listens: false,
        }
    }
}

impl Socket {
    fn poll_read(&mut self, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let reader = self.reader.as_ref();
        let known = reader.is_some_and(|reader| reader.will_wake(cx.waker()));
        let nothing = || self.inner.try_io(Interest::READABLE, || Ok(())).is_err();
        if known && self.listens && nothing() {
            return Poll::Pending;
        }
        let polled = Pin::new(&mut self.inner).poll_read(cx, into);
        // `Pending` alone does not prove that the waker is registered, because tokio also returns
        // `Pending`, without registering the waker, when the task has used up its cooperative
        // scheduling budget.
        self.listens = polled.is_pending() && has_budget_remaining();
        if self.listens && !known {
            self.reader = Some(cx.waker().clone());
        }
        polled
    }
}

impl Stream {
    /// Returns the underlying TCP socket of a client's connection.
    pub(crate) fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(stream) => &stream.inner,
            Self::Tls(stream) => stream.get_ref().0,
            Self::Simulated(_) => unreachable!("simulated clients have no connections"),
        }
    }

    /// Makes the connection close with a TCP reset. If the option cannot be set, the connection
    /// closes normally.
    pub(crate) fn reset_on_close(&self) {
        if matches!(self, Self::Simulated(_)) {
            return;
        }
        let _ = self.socket().set_zero_linger();
    }

    /// Returns the protocol negotiated with ALPN, if any.
    pub(crate) fn protocol(&self) -> Option<&[u8]> {
        match self {
            Self::Plain(_) | Self::Simulated(_) => None,
            Self::Tls(stream) => stream.get_ref().1.alpn_protocol(),
        }
    }

    /// Returns whether the peer presented a certificate.
    pub(crate) fn has_peer_certificate(&self) -> bool {
        matches!(self, Self::Tls(stream) if stream.get_ref().1.peer_certificates().is_some())
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => stream.poll_read(cx, into),
            Self::Tls(stream) => Pin::new(stream).poll_read(cx, into),
            Self::Simulated(stream) => Pin::new(stream).poll_read(cx, into),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(&mut stream.inner).poll_write(cx, bytes),
            Self::Tls(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Simulated(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => coalesce::write(
                (Pin::new(&mut stream.inner), cx),
                slices,
                |(stream, cx), whole| stream.poll_write(cx, whole),
                |(stream, cx), slices| stream.poll_write_vectored(cx, slices),
            ),
            Self::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, slices),
            Self::Simulated(stream) => Pin::new(stream).poll_write_vectored(cx, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain(stream) => stream.inner.is_write_vectored(),
            Self::Tls(stream) => stream.is_write_vectored(),
            Self::Simulated(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(&mut stream.inner).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
            Self::Simulated(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(&mut stream.inner).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Simulated(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{future::poll_fn, time::Duration};
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
        task::{consume_budget, yield_now},
        time::timeout,
    };

    const PATIENCE: Duration = Duration::from_secs(10);

    async fn pair() -> (Stream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let (ours, other) = tokio::join!(TcpStream::connect(address), listener.accept());
        let ours = ours.expect("it listens");
        let (other, _) = other.expect("it connects");
        (Stream::Plain(ours.into()), other)
    }

    /// Reads one byte, but first polls `asks` extra times, as hyper does.
    async fn read(stream: &mut Stream, asks: usize) -> u8 {
        let mut left = asks;
        poll_fn(|cx| {
            let mut into = [0; 8];
            let mut into = ReadBuf::new(&mut into);
            loop {
                if Pin::new(&mut *stream).poll_read(cx, &mut into).is_ready() {
                    return Poll::Ready(into.filled()[0]);
                }
                if left == 0 {
                    return Poll::Pending;
                }
                left -= 1;
            }
        })
        .await
    }

    #[tokio::test]
    async fn the_last_task_to_poll_is_woken_however_often_it_polled() {
        let (mut stream, mut other) = pair().await;
        // 1000 polls exceed tokio's cooperative budget for one task poll.
        for (asks, byte) in [(0, b'a'), (3, b'b'), (1000, b'c')] {
            let send = async {
                yield_now().await;
                other.write_all(&[byte]).await.expect("it is open");
            };
            let both = async { tokio::join!(read(&mut stream, asks), send).0 };
            assert_eq!(timeout(PATIENCE, both).await, Ok(byte));
        }
        // One task polls the socket first, and then a different task reads from it.
        let early = poll_fn(|cx| {
            let mut into = [0; 8];
            let polled = Pin::new(&mut stream).poll_read(cx, &mut ReadBuf::new(&mut into));
            Poll::Ready(polled.is_pending())
        });
        assert!(early.await);
        let later = tokio::spawn(async move { stream.read_u8().await });
        yield_now().await;
        other.write_all(b"d").await.expect("it is open");
        let read = timeout(PATIENCE, later).await.expect("it is woken");
        assert_eq!(read.expect("no panic").ok(), Some(b'd'));
    }

    #[tokio::test]
    async fn a_task_that_has_had_its_share_is_woken_by_the_next_bytes() {
        // When the last unit of the budget is spent, tokio finds no data but does not register the
        // waker.
        for used in [127, 128] {
            let (mut stream, mut other) = pair().await;
            other.write_all(b"12345678").await.expect("it is open");
            let reads = tokio::spawn(async move {
                // Fill the buffer exactly, so that tokio assumes that more data may be available.
                stream.read_exact(&mut [0; 8]).await.expect("it is open");
                yield_now().await;
                for _ in 0..used {
                    consume_budget().await;
                }
                read(&mut stream, 2).await
            });
            yield_now().await;
            yield_now().await;
            yield_now().await;
            other.write_all(b"a").await.expect("it is open");
            let read = timeout(PATIENCE, reads).await.expect("it is woken");
            assert_eq!(read.ok(), Some(b'a'), "{used}");
        }
    }
}
