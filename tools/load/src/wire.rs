//! A minimal gRPC client: one connection to a control plane, carrying one stream. A single task
//! drives both, without the queues and background tasks of a general client, so that thousands of
//! streams stay cheap.

use std::{
    cell::RefCell,
    future::{Future as _, poll_fn},
    net::{Ipv4Addr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::{
    RecvStream, SendStream,
    client::{Connection, ResponseFuture},
};
use prost::Message as _;
use rampmeter_api::v1;
use tokio::net::TcpSocket;
use tonic::{Code, Status};

use crate::socket::{Arrival, Socket};

/// The HTTP/2 flow-control window of a stream, in bytes. This window and the connection window
/// match a real agent's.
const STREAM_WINDOW: u32 = 2 << 20;
const CONNECTION_WINDOW: u32 = 5 << 20;

/// The size of the prefix of each gRPC message, in bytes: a compression flag and the length.
const PREFIX: usize = 5;

/// The protobuf tag of `ConnectRequest.hello`: field 1, length-delimited.
const HELLO_TAG: u8 = 1 << 3 | 2;

/// A call of `AgentService.Connect`.
pub(crate) struct Stream {
    connection: Connection<Socket, Bytes>,
    /// The arrival time of the last message returned, or of a later message that was read with it.
    pub(crate) arrival: Arrival,
    /// Whether the connection has closed, after which it must not be polled again.
    is_over: bool,
    up: SendStream<Bytes>,
    answer: Answer,
    unread: BytesMut,
}

enum Answer {
    Awaited(ResponseFuture),
    Begun(RecvStream),
}

/// A received message and its size in bytes.
pub(crate) type Received = (Arc<v1::ConnectResponse>, usize);

thread_local! {
    /// A cache of the last decisions message, in encoded and decoded form. Real agents decode the
    /// same bytes in parallel on separate machines; simulated agents would have to wait for each
    /// other.
    static LAST: RefCell<(Vec<u8>, Arc<v1::ConnectResponse>)> = RefCell::default();
}

impl Stream {
    /// Connects from the local address `from` to the control plane at `to`, and starts the gRPC
    /// call.
    ///
    /// # Errors
    /// Returns the reason why the connection failed.
    pub(crate) async fn open(from: Ipv4Addr, to: SocketAddr) -> Result<Self, String> {
        let socket = TcpSocket::new_v4().map_err(|error| error.to_string())?;
        let bound = socket.bind((from, 0).into());
        bound.map_err(|error| format!("no port on {from}: {error}"))?;
        let connected = socket.connect(to).await;
        let connected = connected.and_then(|stream| stream.set_nodelay(true).map(|()| stream));
        let connected = connected.and_then(Socket::new);
        let (stream, arrival) = connected.map_err(|error| error.to_string())?;
        let mut client = h2::client::Builder::new();
        client.initial_window_size(STREAM_WINDOW);
        client.initial_connection_window_size(CONNECTION_WINDOW);
        let (mut requests, connection) = client
            .handshake(stream)
            .await
            .map_err(|error| error.to_string())?;
        let request = http::Request::post(format!("http://{to}/rampmeter.v1.AgentService/Connect"))
            .header(http::header::TE, "trailers")
            .header(http::header::CONTENT_TYPE, "application/grpc")
            .header(http::header::USER_AGENT, "fleet-sim");
        let request = request.body(()).map_err(|error| error.to_string())?;
        let (answer, up) = requests
            .send_request(request, false)
            .map_err(|error| error.to_string())?;
        Ok(Self {
            connection,
            arrival,
            is_over: false,
            up,
            answer: Answer::Awaited(answer),
            unread: BytesMut::new(),
        })
    }

    /// Queues a message, which the next call of [`receive`](Self::receive) sends. Returns the
    /// message's size in bytes.
    ///
    /// # Errors
    /// Fails if the stream has closed.
    pub(crate) fn send(&mut self, message: &impl prost::Message) -> Result<usize, String> {
        let size = message.encoded_len();
        let mut frame = BytesMut::with_capacity(PREFIX + size);
        begin_frame(&mut frame, size);
        message.encode_raw(&mut frame);
        self.send_frame(frame.freeze())
    }

    /// Queues the first message of the stream. `held` contains the agent's stored decisions,
    /// already encoded as fields of a [`v1::Hello`].
    ///
    /// # Errors
    /// Fails in the same cases as [`send`](Self::send).
    pub(crate) fn send_hello(&mut self, hello: &v1::Hello, held: &[u8]) -> Result<usize, String> {
        let inner = hello.encoded_len() + held.len();
        let size = 1 + prost::length_delimiter_len(inner) + inner;
        let mut frame = BytesMut::with_capacity(PREFIX + size);
        begin_frame(&mut frame, size);
        frame.put_u8(HELLO_TAG);
        // Encoding cannot fail, because the frame has enough capacity.
        let _ = prost::encode_length_delimiter(inner, &mut frame);
        hello.encode_raw(&mut frame);
        frame.put_slice(held);
        self.send_frame(frame.freeze())
    }

    fn send_frame(&mut self, frame: Bytes) -> Result<usize, String> {
        let size = frame.len();
        let sent = self.up.send_data(frame, false);
        sent.map(|()| size).map_err(|error| error.to_string())
    }

    /// Returns the next message, or `None` if the control plane closed the stream. This method is
    /// cancel safe.
    ///
    /// # Errors
    /// Fails if the call was rejected or the connection broke.
    pub(crate) async fn receive(&mut self) -> Result<Option<Received>, Status> {
        poll_fn(|context| self.poll(context)).await
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Received>, Status>> {
        if !self.is_over {
            // Ignore a connection error here, because polling the response below reports it.
            self.is_over = Pin::new(&mut self.connection).poll(context).is_ready();
        }
        loop {
            if let Some(received) = take_frame(&mut self.unread)? {
                return Poll::Ready(Ok(Some(received)));
            }
            match &mut self.answer {
                Answer::Awaited(answer) => {
                    let answer = ready!(Pin::new(answer).poll(context)).map_err(broken)?;
                    if let Some(status) = Status::from_header_map(answer.headers()) {
                        return Poll::Ready(ended(status));
                    }
                    self.answer = Answer::Begun(answer.into_body());
                }
                Answer::Begun(body) => {
                    if let Some(data) = ready!(body.poll_data(context)) {
                        let data = data.map_err(broken)?;
                        // Releasing capacity fails only if the stream has closed.
                        let _ = body.flow_control().release_capacity(data.len());
                        self.unread.extend_from_slice(&data);
                        continue;
                    }
                    let trailers = ready!(body.poll_trailers(context)).map_err(broken)?;
                    let status = trailers.and_then(|all| Status::from_header_map(&all));
                    return Poll::Ready(status.map_or(Ok(None), ended));
                }
            }
        }
    }
}

fn ended(status: Status) -> Result<Option<Received>, Status> {
    match status.code() {
        Code::Ok => Ok(None),
        _ => Err(status),
    }
}

fn broken(error: h2::Error) -> Status {
    Status::unavailable(error.to_string())
}

fn begin_frame(frame: &mut BytesMut, size: usize) {
    frame.put_u8(0);
    frame.put_u32(size as u32);
}

/// Removes and decodes the first message in `unread`, if the message is complete.
fn take_frame(unread: &mut BytesMut) -> Result<Option<Received>, Status> {
    let Some(mut prefix) = unread.get(..PREFIX) else {
        return Ok(None);
    };
    prefix.advance(1);
    let size = PREFIX + prefix.get_u32() as usize;
    if unread.len() < size {
        return Ok(None);
    }
    let message = decode(&unread[PREFIX..size])?;
    unread.advance(size);
    if unread.is_empty() {
        *unread = BytesMut::new();
    }
    Ok(Some((message, size)))
}

fn decode(bytes: &[u8]) -> Result<Arc<v1::ConnectResponse>, Status> {
    LAST.with_borrow_mut(|last| {
        if last.0 == bytes {
            return Ok(last.1.clone());
        }
        let message = v1::ConnectResponse::decode(bytes);
        let message = Arc::new(message.map_err(|error| Status::internal(error.to_string()))?);
        if let Some(v1::connect_response::Message::Decisions(_)) = message.message {
            *last = (bytes.to_vec(), message.clone());
        }
        Ok(message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_taken_when_they_are_complete() {
        let message =
            v1::ConnectResponse::from(v1::connect_response::Message::Heartbeat(v1::Heartbeat {
                nonce: 7,
            }));
        let mut unread = BytesMut::new();
        begin_frame(&mut unread, message.encoded_len());
        unread.put_slice(&message.encode_to_vec());
        let mut rest = unread.split_off(6);
        assert!(take_frame(&mut unread).expect("valid").is_none());
        unread.unsplit(rest.split());
        let taken = take_frame(&mut unread).expect("valid").expect("complete");
        assert_eq!(taken.0.message, message.message);
        assert!(unread.is_empty());
    }
}
