//! Splits a request body into gRPC messages. This replaces tonic's decoder to save memory: tonic
//! keeps a buffer for each agent that is as large as the agent's first message (`Hello`), whereas
//! this code keeps no buffer between messages.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes, BytesMut};
use futures_util::{Stream, StreamExt};
use http_body::Body as _;
use rampmeter_api::compression::Bases;
use tonic::{Status, body::Body};

use super::{Inbound, PREFIX};

/// The maximum size, in bytes, of a message from an agent. The limit is large because an agent's
/// first message (`Hello`) carries all of the decisions that the agent holds.
pub(super) const MESSAGE_LIMIT: usize = 4 << 20;

/// Decodes a request body as a stream of agent messages. The stream must not be polled after an
/// error.
pub(super) fn of_agent(body: Body) -> impl Stream<Item = Result<Inbound, Status>> + Unpin {
    let (mut is_first, mut bases) = (true, Bases::default());
    Messages::new(body, MESSAGE_LIMIT).map(move |bytes| {
        if std::mem::take(&mut is_first) {
            Inbound::first(bytes?)
        } else {
            Inbound::later(&bytes?, &mut bases)
        }
    })
}

/// The stream of encoded messages in a gRPC request body. It must not be polled after an error.
pub(crate) struct Messages {
    body: Body,
    /// The maximum size of one message, in bytes.
    limit: usize,
    /// The bytes of the most recently received body frame that have not been read yet.
    unread: Bytes,
    /// The bytes collected so far of a length prefix or a message that is split across several body
    /// frames.
    partial: BytesMut,
    /// The length in bytes of the message that is being read, or `None` until its length prefix has
    /// arrived.
    length: Option<usize>,
}

impl Messages {
    pub(crate) fn new(body: Body, limit: usize) -> Self {
        Self {
            body,
            unread: Bytes::new(),
            partial: BytesMut::new(),
            length: None,
            limit,
        }
    }

    /// Returns the next message if it has arrived completely.
    fn message(&mut self) -> Result<Option<Bytes>, Status> {
        if self.length.is_none() {
            self.length = self
                .read(PREFIX)
                .map(|prefix| length(prefix, self.limit))
                .transpose()?;
        }
        let Some(bytes) = self.length.and_then(|length| self.read(length)) else {
            return Ok(None);
        };
        self.length = None;
        Ok(Some(bytes))
    }

    /// Returns the next `count` bytes of the request body, or `None` if they have not all arrived
    /// yet.
    fn read(&mut self, count: usize) -> Option<Bytes> {
        let missing = count - self.partial.len();
        let part = if missing < self.unread.len() {
            self.unread.split_to(missing)
        } else {
            // Take all of the frame's unread bytes instead of splitting them off, so that `unread`
            // no longer keeps the connection's buffer alive.
            std::mem::take(&mut self.unread)
        };
        if part.len() == count {
            return Some(part);
        }
        self.partial.extend_from_slice(&part);
        (self.partial.len() == count).then(|| std::mem::take(&mut self.partial).freeze())
    }
}

fn length(mut prefix: Bytes, limit: usize) -> Result<usize, Status> {
    if prefix.get_u8() != 0 {
        return Err(Status::internal("compressed messages are not supported"));
    }
    match prefix.get_u32() as usize {
        length if length <= limit => Ok(length),
        length => Err(Status::out_of_range(format!(
            "the message has {length} bytes, but the limit is {limit}"
        ))),
    }
}

impl Stream for Messages {
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(message) = self.message()? {
                return Poll::Ready(Some(Ok(message)));
            }
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)) else {
                return Poll::Ready(None);
            };
            self.unread = frame?.into_data().unwrap_or_default();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{TryStreamExt, stream};
    use http_body::Frame;
    use http_body_util::StreamBody;
    use prost::Message as _;
    use rampmeter_api::v1::{self, connect_request::Message};
    use tonic::Code;

    use super::*;
    use crate::agent_streams::grpc::framed;

    fn in_frames(bytes: &[u8], size: usize) -> Body {
        let frame = |part| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(part)));
        let frames: Vec<_> = bytes.chunks(size).map(frame).collect();
        Body::new(StreamBody::new(stream::iter(frames)))
    }

    #[tokio::test]
    async fn messages_are_the_same_in_frames_of_any_size_and_leave_no_buffer() {
        let sent = [
            Some(Message::Hello(v1::Hello {
                agent: "a1".to_owned(),
                ..v1::Hello::default()
            })),
            Some(Message::Heartbeat(v1::Heartbeat { nonce: 7 })),
            None,
        ];
        let encode = |message| {
            framed(
                v1::ConnectRequest {
                    message,
                    ..Default::default()
                }
                .encode_to_vec()
                .into(),
            )
            .0
        };
        let bytes = sent.clone().map(encode).concat();
        for size in 1..=bytes.len() {
            let read = of_agent(in_frames(&bytes, size)).map_ok(|inbound| inbound.message);
            let read: Vec<_> = read.try_collect().await.expect("valid");
            assert_eq!(read, sent, "frames of {size} bytes");
            let mut messages = Messages::new(in_frames(&bytes, size), MESSAGE_LIMIT);
            assert_eq!((&mut messages).count().await, sent.len());
            assert_eq!(messages.partial.capacity(), 0);
        }
    }

    #[tokio::test]
    async fn a_message_that_is_too_large_compressed_or_garbage_is_refused() {
        for (bytes, code) in [
            (&[0, 0, 0x40, 0, 1][..], Code::OutOfRange),
            (&[1, 0, 0, 0, 0], Code::Internal),
            (&[0, 0, 0, 0, 1, 0xff], Code::InvalidArgument),
        ] {
            let read = of_agent(in_frames(bytes, 3)).try_next().await;
            assert_eq!(read.expect_err("invalid").code(), code);
        }
    }
}
