//! A raw HTTP/2 client or backend that sends whatever frames a test gives it. Headers are encoded
//! by hand without compression, so no library corrects malformed input.

use std::net::SocketAddr;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Duration, Instant, timeout},
};

use super::super::rig::{Wire, within};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(in crate::tests::proxy) const DATA: u8 = 0;
pub(in crate::tests::proxy) const HEADERS: u8 = 1;
pub(in crate::tests::proxy) const PRIORITY: u8 = 2;
pub(in crate::tests::proxy) const RST_STREAM: u8 = 3;
pub(in crate::tests::proxy) const SETTINGS: u8 = 4;
pub(in crate::tests::proxy) const PUSH_PROMISE: u8 = 5;
pub(in crate::tests::proxy) const PING: u8 = 6;
pub(in crate::tests::proxy) const GOAWAY: u8 = 7;
pub(in crate::tests::proxy) const WINDOW_UPDATE: u8 = 8;
pub(in crate::tests::proxy) const CONTINUATION: u8 = 9;

pub(in crate::tests::proxy) const END_STREAM: u8 = 1;
pub(in crate::tests::proxy) const END_HEADERS: u8 = 4;

/// The time within which the agent must close a hostile connection. It is long enough for a slow
/// machine, and shorter than the timeouts that would end the connection or its requests anyway.
pub(in crate::tests::proxy) const PATIENCE: Duration = Duration::from_secs(25);

/// A frame received from the agent.
#[derive(Debug, Clone)]
pub(in crate::tests::proxy) struct Frame {
    pub(in crate::tests::proxy) kind: u8,
    pub(in crate::tests::proxy) flags: u8,
    pub(in crate::tests::proxy) stream: u32,
    pub(in crate::tests::proxy) payload: Vec<u8>,
}

/// Encodes one HTTP/2 frame.
pub(in crate::tests::proxy) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a frame").to_be_bytes();
    let mut out = length[1..].to_vec();
    out.extend([kind, flags]);
    out.extend(stream.to_be_bytes());
    out.extend(payload);
    out
}

fn all(settings: &[(u16, u32)]) -> Vec<u8> {
    let settings = settings.iter().flat_map(|(id, value)| {
        let id = id.to_be_bytes().to_vec();
        [id, value.to_be_bytes().to_vec()].concat()
    });
    frame(SETTINGS, 0, 0, &settings.collect::<Vec<_>>())
}

/// Encodes headers as HPACK literals without indexing (RFC 7541 §6.2.2).
pub(in crate::tests::proxy) fn literals(fields: &[(&str, &str)]) -> Vec<u8> {
    let mut out = Vec::new();
    for (name, value) in fields {
        out.push(0);
        string(&mut out, name.as_bytes());
        string(&mut out, value.as_bytes());
    }
    out
}

/// Encodes a header that is added to the HPACK dynamic table (RFC 7541 §6.2.1).
pub(in crate::tests::proxy) fn remembered(name: &str, value: &str) -> Vec<u8> {
    let mut out = vec![0x40];
    string(&mut out, name.as_bytes());
    string(&mut out, value.as_bytes());
    out
}

fn string(out: &mut Vec<u8>, bytes: &[u8]) {
    match bytes.len() {
        length @ 0..127 => out.push(length as u8),
        length => {
            out.push(127);
            let mut rest = length - 127;
            while rest >= 128 {
                out.push((rest % 128) as u8 | 128);
                rest /= 128;
            }
            out.push(rest as u8);
        }
    }
    out.extend(bytes);
}

/// Encodes the pseudo-headers that start every request.
pub(in crate::tests::proxy) fn request(method: &str, path: &str) -> Vec<u8> {
    literals(&[
        (":method", method),
        (":scheme", "http"),
        (":authority", "a.example"),
        (":path", path),
    ])
}

/// One end of a raw HTTP/2 connection, acting as either the client or the backend.
pub(in crate::tests::proxy) struct RawH2 {
    stream: TcpStream,
    next: u32,
}

impl RawH2 {
    /// Connects as a client, and sends the preface and the given settings.
    pub(in crate::tests::proxy) async fn connect(
        address: SocketAddr,
        settings: &[(u16, u32)],
    ) -> Self {
        let mut stream = TcpStream::connect(address).await.expect("it listens");
        stream.set_nodelay(true).expect("a socket");
        let hello = [PREFACE, &all(settings)].concat();
        within(stream.write_all(&hello)).await.expect("it is open");
        Self { stream, next: 1 }
    }

    /// Acts as the backend on `wire`, and waits for the first request, which is on stream 1.
    pub(in crate::tests::proxy) async fn asked(wire: Wire) -> Self {
        Self::asked_with(wire, &[]).await
    }

    /// Acts as the backend on `wire` with the given settings, and waits for the first request.
    pub(in crate::tests::proxy) async fn asked_with(
        Wire(stream): Wire,
        settings: &[(u16, u32)],
    ) -> Self {
        let mut backend = Self { stream, next: 2 };
        let mut preface = [0; PREFACE.len()];
        let read = backend.stream.read_exact(&mut preface);
        within(read).await.expect("a preface");
        assert_eq!(preface, PREFACE);
        backend.send(&all(settings)).await;
        while backend.frame().await.expect("a request").kind != HEADERS {}
        backend
    }

    /// Allocates the next stream ID.
    pub(in crate::tests::proxy) fn stream(&mut self) -> u32 {
        let stream = self.next;
        self.next += 2;
        stream
    }

    /// Sends raw bytes, and returns whether the write succeeded.
    pub(in crate::tests::proxy) async fn send(&mut self, bytes: &[u8]) -> bool {
        within(self.stream.write_all(bytes)).await.is_ok()
    }

    /// Sends a request without a body, and returns its stream ID.
    pub(in crate::tests::proxy) async fn get(&mut self, block: &[u8]) -> u32 {
        let stream = self.stream();
        let get = frame(HEADERS, END_HEADERS | END_STREAM, stream, block);
        self.send(&get).await;
        stream
    }

    /// Reads the next frame. Returns `None` when the connection has closed.
    pub(in crate::tests::proxy) async fn frame(&mut self) -> Option<Frame> {
        let mut head = [0; 9];
        within(self.stream.read_exact(&mut head)).await.ok()?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        let mut payload = vec![0; length];
        within(self.stream.read_exact(&mut payload)).await.ok()?;
        Some(Frame {
            kind: head[3],
            flags: head[4],
            stream: u32::from_be_bytes([head[5], head[6], head[7], head[8]]),
            payload,
        })
    }

    /// Reads frames until `stream` or the connection ends, and returns them.
    pub(in crate::tests::proxy) async fn until_end_of(&mut self, stream: u32) -> Vec<Frame> {
        let mut frames = Vec::new();
        while let Some(frame) = self.frame().await {
            let ends = matches!(frame.kind, DATA | HEADERS) && frame.flags & END_STREAM != 0;
            let ends = (ends || frame.kind == RST_STREAM) && frame.stream == stream;
            let over = ends || frame.kind == GOAWAY;
            frames.push(frame);
            if over {
                break;
            }
        }
        frames
    }

    /// Sends `attack` repeatedly until the agent closes the connection, discarding whatever
    /// arrives. Returns the elapsed time and the number of bytes sent.
    pub(in crate::tests::proxy) async fn flood(
        mut self,
        mut attack: impl FnMut(&mut Self) -> Vec<u8>,
    ) -> (Duration, usize) {
        let started = Instant::now();
        let mut sent = 0;
        let ended = timeout(PATIENCE, async {
            let mut unread = vec![0; 64 << 10];
            loop {
                let bytes = attack(&mut self);
                sent += bytes.len();
                let (mut reading, mut writing) = self.stream.split();
                let closed = async {
                    loop {
                        match reading.read(&mut unread).await {
                            Ok(0) | Err(_) => return,
                            Ok(_) => {}
                        }
                    }
                };
                tokio::select! {
                    () = closed => return,
                    written = writing.write_all(&bytes) => if written.is_err() { return },
                }
                tokio::task::yield_now().await;
            }
        });
        ended.await.expect("a flood ends its connection in time");
        (started.elapsed(), sent)
    }
}
