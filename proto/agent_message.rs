//! `ConnectRequest` and `ConnectResponse` with all their fields.

use tonic::{
    Request, Status, Streaming,
    client::Grpc,
    codegen::{http::uri::PathAndQuery, tokio_stream::Stream},
    transport::Channel,
};
use tonic_prost::ProstCodec;

use crate::v1;

/// An agent's message: on the wire a `ConnectRequest`. The released struct [`v1::ConnectRequest`]
/// cannot gain fields, so this one has them.
#[derive(Clone, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct AgentMessage {
    /// As in [`v1::ConnectRequest`].
    #[prost(oneof = "v1::connect_request::Message", tags = "1, 2, 3, 4, 5, 6")]
    pub message: Option<v1::connect_request::Message>,
    /// Requests that the agent moved or refused apart from the plan.
    #[prost(message, optional, tag = "7")]
    pub diversions: Option<v1::DiversionsReport>,
    /// Beside a report: one for each of its backends, in their order.
    #[prost(message, repeated, tag = "8")]
    pub waits: Vec<v1::WaitsReport>,
    /// What the agent uses of things that the fleet shares.
    #[prost(message, optional, tag = "9")]
    pub usage: Option<v1::UsageReport>,
    /// The agent's machine.
    #[prost(message, optional, tag = "10")]
    pub host: Option<v1::HostReport>,
    /// Beside a hello the digest of the agent's backup; later all of it.
    #[prost(message, optional, boxed, tag = "11")]
    pub backup: Option<Box<v1::Backup>>,
}

/// A control plane's message: on the wire a `ConnectResponse`, likewise.
#[derive(Clone, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct PlaneMessage {
    /// As in [`v1::ConnectResponse`].
    #[prost(
        oneof = "v1::connect_response::Message",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9"
    )]
    pub message: Option<v1::connect_response::Message>,
    /// The agent's part of things that the fleet shares.
    #[prost(message, optional, tag = "10")]
    pub allowances: Option<v1::Allowances>,
    /// Endpoints that operators have taken out of traffic.
    #[prost(message, optional, tag = "11")]
    pub drained_endpoints: Option<v1::DrainedEndpoints>,
    /// Splits whose targets get no requests.
    #[prost(message, optional, tag = "12")]
    pub rolled_back_splits: Option<v1::RolledBackSplits>,
    /// What the agent keeps for a store that loses its data.
    #[prost(message, optional, boxed, tag = "13")]
    pub backup: Option<Box<v1::Backup>>,
    /// Asks for that.
    #[prost(message, optional, tag = "14")]
    pub backup_request: Option<v1::BackupRequest>,
    /// The agent's part in a rollout.
    #[prost(message, optional, boxed, tag = "15")]
    pub stage: Option<Box<v1::Stage>>,
}

impl AgentMessage {
    /// Calls `AgentService/Connect` with these messages. An answer may have `most_bytes`.
    ///
    /// # Errors
    /// The connection fails, or the control plane refuses the call.
    pub async fn connect(
        channel: Channel,
        messages: impl Stream<Item = Self> + Send + 'static,
        most_bytes: usize,
    ) -> Result<Streaming<PlaneMessage>, Status> {
        let mut client = Grpc::new(channel).max_decoding_message_size(most_bytes);
        let ready = client.ready().await;
        ready.map_err(|error| Status::from_error(error.into()))?;
        let path = PathAndQuery::from_static("/rampmeter.v1.AgentService/Connect");
        let call = client.streaming(Request::new(messages), path, ProstCodec::default());
        Ok(call.await?.into_inner())
    }
}

impl From<v1::ConnectRequest> for AgentMessage {
    fn from(request: v1::ConnectRequest) -> Self {
        Self {
            message: request.message,
            ..Self::default()
        }
    }
}

impl From<v1::DiversionsReport> for AgentMessage {
    fn from(diversions: v1::DiversionsReport) -> Self {
        Self {
            diversions: Some(diversions),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn it_has_every_field_of_the_proto_file() {
        let set = FileDescriptorSet::decode(crate::DESCRIPTOR_SET).unwrap();
        let mut messages = set.file.iter().flat_map(|file| &file.message_type);
        let request = messages.find(|m| m.name() == "ConnectRequest").unwrap();
        assert_eq!(request.field.len(), 11);
        for field in &request.field {
            // An empty message in this field.
            let bytes = [(field.number() as u8) << 3 | 2, 0];
            let read = AgentMessage::decode(&bytes[..]).unwrap();
            assert_eq!(read.encode_to_vec(), bytes, "{}", field.name());
            assert_eq!(read.diversions.is_some(), field.name() == "diversions");
        }
    }

    #[test]
    fn a_control_planes_message_has_every_field_too() {
        let set = FileDescriptorSet::decode(crate::DESCRIPTOR_SET).unwrap();
        let mut messages = set.file.iter().flat_map(|file| &file.message_type);
        for field in &messages
            .find(|m| m.name() == "ConnectResponse")
            .unwrap()
            .field
        {
            let bytes = [(field.number() as u8) << 3 | 2, 0];
            assert_eq!(
                PlaneMessage::decode(&bytes[..]).unwrap().encode_to_vec(),
                bytes
            );
        }
    }

    #[test]
    fn a_released_control_plane_reads_diversions_as_an_unknown_message() {
        let sent = AgentMessage::from(v1::DiversionsReport::default()).encode_to_vec();
        assert_eq!(v1::ConnectRequest::decode(&sent[..]).unwrap().message, None);
    }
}
