//! Accepts both plaintext and TLS connections on one port.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use rustls::pki_types::CertificateDer;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

/// The first byte of a TLS connection, which marks a handshake record (RFC 8446 §5.1).
pub const TLS_STARTS_WITH: u8 = 0x16;

/// An accepted connection.
#[derive(Debug)]
pub enum Stream {
    /// A plaintext connection.
    Plain(TcpStream),
    /// A TLS connection.
    Tls(Box<TlsStream<TcpStream>>),
}

impl Stream {
    /// Peeks at the first byte to tell TLS from plaintext, and completes the TLS handshake if
    /// needed. `acceptor` is called only for TLS.
    ///
    /// # Errors
    /// Fails if the client disconnects, the handshake fails, or there is no acceptor for a TLS
    /// connection.
    pub async fn accept(
        stream: TcpStream,
        acceptor: impl FnOnce() -> Option<TlsAcceptor>,
    ) -> io::Result<Self> {
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first != [TLS_STARTS_WITH] {
            return Ok(Self::Plain(stream));
        }
        let acceptor = acceptor();
        let acceptor = acceptor.ok_or_else(|| {
            io::Error::other(
                "cannot accept a TLS connection because this server has no certificate",
            )
        })?;
        let accepted = acceptor.accept(stream).await?;
        Ok(Self::Tls(Box::new(accepted)))
    }

    /// Returns the certificates that the client presented. They have not been verified.
    pub fn client_certificates(&self) -> Option<&[CertificateDer<'static>]> {
        match self {
            Self::Plain(_) => None,
            Self::Tls(stream) => stream.get_ref().1.peer_certificates(),
        }
    }

    /// Returns whether the connection uses TLS.
    pub fn is_tls(&self) -> bool {
        matches!(self, Self::Tls(_))
    }
}

/// Calls the same method on the plaintext or the TLS stream, whichever is in use.
macro_rules! of_stream {
    ($stream:expr, $method:ident $(, $argument:expr)*) => {
        match &mut *$stream {
            Stream::Plain(stream) => Pin::new(stream).$method($($argument),*),
            Stream::Tls(stream) => Pin::new(stream).$method($($argument),*),
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        of_stream!(self, poll_read, cx, buf)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        of_stream!(self, poll_write, cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        of_stream!(self, poll_write_vectored, cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain(stream) => stream.is_write_vectored(),
            Self::Tls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        of_stream!(self, poll_flush, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        of_stream!(self, poll_shutdown, cx)
    }
}
