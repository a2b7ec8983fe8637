//! Combines everything that an HTTP/2 connection writes during one poll into one system call.
//!
//! h2 flushes after each DATA frame, which would cost one system call and one packet per response.
//! The data is sent at the end of the same poll, so batching adds no delay.

use std::{
    cell::RefCell,
    io::{self, IoSlice},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use hyper::rt::{Read, ReadBufCursor, Write};

use crate::limits::H2_BATCH_BYTES;

/// A socket that buffers hyper's writes. The connection's driver holds a clone, and calls
/// [`poll_send`](Self::poll_send) after each poll of the connection.
#[derive(Debug)]
pub(crate) struct Batched<S>(Rc<RefCell<Batch<S>>>);

#[derive(Debug)]
struct Batch<S> {
    socket: S,
    /// The bytes waiting to be sent. The allocation is freed whenever the buffer is empty.
    unsent: Vec<u8>,
    /// Whether hyper requested a flush after its last write, which means that no frame is half
    /// written.
    is_flush_due: bool,
}

impl<S> Clone for Batched<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S: Write + Unpin> Batched<S> {
    pub(crate) fn new(socket: S) -> Self {
        Self(Rc::new(RefCell::new(Batch {
            socket,
            unsent: Vec::new(),
            is_flush_due: false,
        })))
    }

    /// Sends the buffered bytes and flushes the socket, if hyper has requested a flush.
    pub(crate) fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let batch = &mut *self.0.borrow_mut();
        if batch.is_flush_due {
            ready!(batch.poll_unsent(cx))?;
            ready!(Pin::new(&mut batch.socket).poll_flush(cx))?;
            batch.is_flush_due = false;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: Write + Unpin> Batch<S> {
    fn poll_unsent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                all if all == self.unsent.len() => self.unsent = Vec::new(),
                some => drop(self.unsent.drain(..some)),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: Read + Unpin> Read for Batched<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.borrow_mut().socket).poll_read(cx, buffer)
    }
}

impl<S: Write + Unpin> Write for Batched<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let batch = &mut *self.0.borrow_mut();
        let length: usize = slices.iter().map(|slice| slice.len()).sum();
        batch.is_flush_due = false;
        if batch.unsent.len() + length > H2_BATCH_BYTES {
            ready!(batch.poll_unsent(cx))?;
        }
        if length > H2_BATCH_BYTES {
            return Pin::new(&mut batch.socket).poll_write_vectored(cx, slices);
        }
        batch
            .unsent
            .reserve_exact(H2_BATCH_BYTES - batch.unsent.len());
        slices
            .iter()
            .for_each(|slice| batch.unsent.extend_from_slice(slice));
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.borrow_mut().is_flush_due = true;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let batch = &mut *self.0.borrow_mut();
        batch.is_flush_due = false;
        ready!(batch.poll_unsent(cx))?;
        Pin::new(&mut batch.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, task::Waker};

    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn flushed_frames_wait_for_the_end_of_the_poll() {
        let (ours, mut theirs) = duplex(1024);
        let socket = Batched::new(TokioIo::new(ours));
        let mut writer = TokioIo::new(socket.clone());
        let mut bytes = [0; 8];
        for frame in [b"one", b"two"] {
            writer.write_all(frame).await.unwrap();
            writer.flush().await.unwrap();
        }
        let idle = &mut Context::from_waker(Waker::noop());
        assert!(
            std::pin::pin!(theirs.read(&mut bytes))
                .poll(idle)
                .is_pending()
        );
        poll_fn(|cx| socket.poll_send(cx)).await.unwrap();
        let count = theirs.read(&mut bytes).await.unwrap();
        assert_eq!(&bytes[..count], b"onetwo");
    }

    #[tokio::test]
    async fn a_slow_reader_gets_writes_of_all_sizes_in_order_before_the_end() {
        let (ours, mut theirs) = duplex(1000);
        let mut writer = TokioIo::new(Batched::new(TokioIo::new(ours)));
        let sizes = [
            1,
            H2_BATCH_BYTES - 1,
            9,
            H2_BATCH_BYTES + 1,
            5000,
            H2_BATCH_BYTES,
            7,
        ];
        let frames = Vec::from_iter(
            sizes
                .into_iter()
                .zip(0_u8..)
                .map(|(size, byte)| vec![byte; size]),
        );
        let write = async {
            for frame in &frames {
                writer.write_all(frame).await.unwrap();
            }
            writer.shutdown().await.unwrap();
        };
        let mut read = Vec::new();
        tokio::join!(write, theirs.read_to_end(&mut read))
            .1
            .unwrap();
        assert!(read == frames.concat());
    }
}
