//! One stream to a control plane: a connection of its own, and one gRPC call on it. One task does
//! all of it, without the queues and tasks of a general client, so that thousands stay cheap.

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

/// As a real agent's client offers: for one stream, and for the connection.
const STREAM_WINDOW: u32 = 2 << 20;
const CONNECTION_WINDOW: u32 = 5 << 20;

/// Before each message of gRPC: whether it is compressed, and its length.
const PREFIX: usize = 5;

/// What `ConnectRequest.hello` begins with: field 1, with a length.
const HELLO_TAG: u8 = 1 << 3 | 2;

/// A call of `AgentService.Connect`.
pub(crate) struct Stream {
    connection: Connection<Socket, Bytes>,
    /// Of the last message, or of a later one.
    pub(crate) arrival: Arrival,
    /// The connection has ended, and must not be asked again.
    is_over: bool,
    up: SendStream<Bytes>,
    answer: Answer,
    unread: BytesMut,
}

enum Answer {
    Awaited(ResponseFuture),
    Begun(RecvStream),
}

/// A message and its size.
pub(crate) type Received = (Arc<v1::ConnectResponse>, usize);

thread_local! {
    /// The last decisions, encoded and decoded. Real agents decode the same bytes side by side, each
    /// on its machine; here they would wait for each other.
    static LAST: RefCell<(Vec<u8>, Arc<v1::ConnectResponse>)> = RefCell::default();
}

impl Stream {
    /// Connects from an address of this machine, and begins the call.
    ///
    /// # Errors
    /// Why there is no connection.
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

    /// Sends a message with the next call of [`receive`](Self::receive). Returns its size.
    ///
    /// # Errors
    /// The stream has ended.
    pub(crate) fn send(&mut self, message: &v1::ConnectRequest) -> Result<usize, String> {
        let size = message.encoded_len();
        let mut frame = BytesMut::with_capacity(PREFIX + size);
        begin_frame(&mut frame, size);
        message.encode_raw(&mut frame);
        self.send_frame(frame.freeze())
    }

    /// Sends the first message; `held`: its decisions, encoded as parts of a [`v1::Hello`].
    ///
    /// # Errors
    /// As [`send`](Self::send).
    pub(crate) fn send_hello(&mut self, hello: &v1::Hello, held: &[u8]) -> Result<usize, String> {
        let inner = hello.encoded_len() + held.len();
        let size = 1 + prost::length_delimiter_len(inner) + inner;
        let mut frame = BytesMut::with_capacity(PREFIX + size);
        begin_frame(&mut frame, size);
        frame.put_u8(HELLO_TAG);
        // There is room.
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

    /// The next message; `None`: the control plane ended the call. Cancel safe.
    ///
    /// # Errors
    /// The call was refused, or the connection broke.
    pub(crate) async fn receive(&mut self) -> Result<Option<Received>, Status> {
        poll_fn(|context| self.poll(context)).await
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Received>, Status>> {
        if !self.is_over {
            // If it broke, the call below says why.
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
                        // It fails only if the stream has ended.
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

/// Takes the first message, if all of it is there.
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
        let message = v1::ConnectResponse {
            message: Some(v1::connect_response::Message::Heartbeat(v1::Heartbeat {
                nonce: 7,
            })),
        };
        let mut unread = BytesMut::new();
        begin_frame(&mut unread, message.encoded_len());
        unread.put_slice(&message.encode_to_vec());
        let mut rest = unread.split_off(6);
        assert!(take_frame(&mut unread).expect("valid").is_none());
        unread.unsplit(rest.split());
        let taken = take_frame(&mut unread).expect("valid").expect("complete");
        assert_eq!(*taken.0, message);
        assert!(unread.is_empty());
    }
}
