//! Limits how many HTTP/2 control frames and empty frames a backend may send, as the agent also
//! does for clients. Otherwise a backend could flood the agent, because h2 acknowledges PING and
//! SETTINGS frames and accepts empty frames without limit.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::Instant,
};

use crate::{
    backend::{http2_state::Received, still_readable::StillReadable},
    serve::frame_limit::{DATA, FrameLimit, Frames, HEADERS, RST_STREAM},
    stream::Stream,
};

/// The number of additional HTTP/2 frames that a backend may send for each request without being
/// treated as flooding the agent. These frames cover the response headers, trailers, a reset and
/// window updates.
const FRAMES_PER_REQUEST: u32 = 4;

/// An HTTP/2 backend connection that fails if the backend floods it with control frames or empty
/// frames.
#[derive(Debug)]
pub(crate) struct FrameLimited {
    inner: StillReadable,
    received: Rc<Received>,
    came: FrameLimit,
    sent: Frames,
    /// The number of additional frames that the backend may send in response to the frames that the
    /// agent has sent since the last read. The next read credits this number to `came`, the limiter
    /// for incoming frames.
    owed: u32,
}

impl FrameLimited {
    /// Wraps a newly opened connection.
    pub(crate) fn new(inner: Stream, received: Rc<Received>) -> Self {
        Self {
            inner: inner.into(),
            received,
            came: FrameLimit::of_backend(Instant::now()),
            sent: Frames::behind_preface(),
            owed: 0,
        }
    }

    fn note(&mut self, mut sent: &[u8]) {
        while let Some(frame) = self.sent.next(&mut sent) {
            let answers = match frame.kind {
                HEADERS => FRAMES_PER_REQUEST,
                DATA => 1,
                _ => 0,
            };
            self.owed = self.owed.saturating_add(answers);
            if frame.accepts_settings() {
                self.received.settle();
            }
            if frame.kind == RST_STREAM {
                self.came.gave_up(frame.stream);
            }
        }
    }
}

impl Drop for FrameLimited {
    /// Wakes any requests that are waiting for the backend's HTTP/2 settings, because the settings
    /// can no longer arrive once the connection is dropped.
    fn drop(&mut self) {
        self.received.settle();
    }
}

impl AsyncRead for FrameLimited {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        let read = Pin::new(&mut self.inner).poll_read(cx, into);
        let came = &mut into.filled_mut()[before..];
        if !came.is_empty() {
            let owed = std::mem::take(&mut self.owed);
            let now = Instant::now();
            self.received.at(now);
            self.came.read_all(came, now, owed)?;
        }
        read
    }
}

impl AsyncWrite for FrameLimited {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write(cx, bytes);
        if let Poll::Ready(Ok(count)) = written {
            self.note(&bytes[..count]);
        }
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write_vectored(cx, slices);
        if let Poll::Ready(Ok(mut count)) = written {
            for slice in slices {
                let here = slice.len().min(count);
                self.note(&slice[..here]);
                count -= here;
            }
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
