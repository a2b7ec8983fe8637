//! A TCP socket that records when its data arrived.
//!
//! Real agents read a decision in parallel, each on its own machine. Simulated agents share one
//! thread, so the last of a thousand reads the decision tens of milliseconds after it arrived.
//! Using the kernel's receive timestamp keeps that delay out of the measurements.

use std::{
    io::{self, IoSliceMut},
    os::fd::AsRawFd as _,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use nix::{
    cmsg_space,
    sys::{
        socket::{ControlMessageOwned, MsgFlags, recvmsg, setsockopt, sockopt::ReceiveTimestamp},
        time::{TimeVal, TimeValLike as _},
    },
};
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf},
    net::TcpStream,
};

/// The maximum size of one read, in bytes. The size is small because the buffer is zeroed before
/// each read, and most messages are shorter.
const CHUNK: usize = 2048;

/// A TCP stream that records its [`Arrival`].
pub(crate) struct Socket {
    stream: TcpStream,
    arrival: Arrival,
    /// The buffer for the control message that carries the kernel's timestamp.
    control: Vec<u8>,
}

/// The arrival time of the data that a socket read most recently.
#[derive(Clone, Default)]
pub(crate) struct Arrival(Arc<AtomicU64>);

impl Arrival {
    /// Returns the arrival time since the Unix epoch, or `None` if the kernel provided no
    /// timestamp.
    pub(crate) fn get(&self) -> Option<Duration> {
        let micros = self.0.load(Relaxed);
        (micros > 0).then(|| Duration::from_micros(micros))
    }
}

impl Socket {
    /// Enables receive timestamps on `stream`.
    ///
    /// # Errors
    /// Fails if the kernel does not support receive timestamps.
    pub(crate) fn new(stream: TcpStream) -> io::Result<(Self, Arrival)> {
        setsockopt(&stream, ReceiveTimestamp, &true)?;
        let arrival = Arrival::default();
        let socket = Self {
            stream,
            arrival: arrival.clone(),
            control: cmsg_space!(TimeVal),
        };
        Ok((socket, arrival))
    }
}

/// Reads into `buffer`. Returns the number of bytes read and their arrival time in microseconds
/// since the Unix epoch, or 0 if the time is unknown.
fn read(stream: &TcpStream, buffer: &mut [u8], control: &mut [u8]) -> io::Result<(usize, u64)> {
    let fd = stream.as_raw_fd();
    let buffers = &mut [IoSliceMut::new(buffer)];
    let read = recvmsg::<()>(fd, buffers, Some(control), MsgFlags::empty())?;
    let micros = read.cmsgs()?.find_map(|message| match message {
        ControlMessageOwned::ScmTimestamp(at) => at.num_microseconds().try_into().ok(),
        _ => None,
    });
    Ok((read.bytes, micros.unwrap_or_default()))
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self {
            stream,
            arrival,
            control,
        } = self.get_mut();
        loop {
            ready!(stream.poll_read_ready(context))?;
            let room = buffer.initialize_unfilled_to(buffer.remaining().min(CHUNK));
            match stream.try_io(Interest::READABLE, || read(stream, room, control)) {
                Ok((size, micros)) => {
                    buffer.advance(size);
                    arrival.0.store(micros, Relaxed);
                    return Poll::Ready(Ok(()));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Instant, SystemTime};

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    fn now() -> Duration {
        SystemTime::UNIX_EPOCH.elapsed().expect("after 1970")
    }

    #[tokio::test]
    async fn bytes_are_dated_by_their_arrival_and_not_by_their_reading() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let stream = TcpStream::connect(listener.local_addr().expect("bound")).await;
        let (mut socket, arrival) = Socket::new(stream.expect("it listens")).expect("Linux");
        let (mut peer, _) = listener.accept().await.expect("connected");
        // The kernel enables timestamps asynchronously, so retry until a read has one.
        let begin = Instant::now();
        while begin.elapsed() < Duration::from_secs(10) {
            let sent = now() - Duration::from_micros(1);
            peer.write_u8(7).await.expect("sent");
            socket.stream.peek(&mut [0]).await.expect("it arrives");
            let unread = now();
            assert_eq!(socket.read_u8().await.expect("read"), 7);
            if let Some(arrived) = arrival.get() {
                return assert!((sent..=unread).contains(&arrived));
            }
        }
        panic!("no timestamp");
    }
}
