//! Complete versions of `ConnectRequest` and `ConnectResponse`. The generated structs are released
//! and cannot gain fields without breaking users, so these types add the newer fields.

use tonic::{
    Request, Status, Streaming,
    client::Grpc,
    codegen::{http::uri::PathAndQuery, tokio_stream::Stream},
    transport::Channel,
};
use tonic_prost::ProstCodec;

use crate::v1;

/// A message from an agent to the control plane, encoded as a `ConnectRequest`. It includes the
/// fields that the released struct [`v1::ConnectRequest`] cannot gain.
#[derive(Clone, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct AgentMessage {
    /// The main content, as in [`v1::ConnectRequest`].
    #[prost(oneof = "v1::connect_request::Message", tags = "1, 2, 3, 4, 5, 6")]
    pub message: Option<v1::connect_request::Message>,
    /// The counts of requests that the agent sent to another region or rejected, although the
    /// failover plan did not prescribe that.
    #[prost(message, optional, tag = "7")]
    pub diversions: Option<v1::DiversionsReport>,
    /// Histograms of how long requests waited for response headers. There is one entry for each
    /// backend of the report in `message`, in the same order.
    #[prost(message, repeated, tag = "8")]
    pub waits: Vec<v1::WaitsReport>,
    /// The agent's use of limits and other resources that the fleet shares.
    #[prost(message, optional, tag = "9")]
    pub usage: Option<v1::UsageReport>,
    /// Information about the agent's machine.
    #[prost(message, optional, tag = "10")]
    pub host: Option<v1::HostReport>,
    /// The copy of the control plane's decisions and configuration that this agent stores. Only its
    /// digest is sent with `Hello`; the whole backup is sent on request.
    #[prost(message, optional, boxed, tag = "11")]
    pub backup: Option<Box<v1::Backup>>,
}

/// A message from the control plane to an agent, encoded as a `ConnectResponse`. It includes the
/// fields that the released struct cannot gain.
#[derive(Clone, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct PlaneMessage {
    /// The main content, as in [`v1::ConnectResponse`].
    #[prost(
        oneof = "v1::connect_response::Message",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9"
    )]
    pub message: Option<v1::connect_response::Message>,
    /// The parts of the fleet-wide limits that are allocated to this agent.
    #[prost(message, optional, tag = "10")]
    pub allowances: Option<v1::Allowances>,
    /// The endpoints that operators have drained.
    #[prost(message, optional, tag = "11")]
    pub drained_endpoints: Option<v1::DrainedEndpoints>,
    /// The traffic splits that are rolled back, whose targets get no requests.
    #[prost(message, optional, tag = "12")]
    pub rolled_back_splits: Option<v1::RolledBackSplits>,
    /// A copy of the decisions and the configuration for the agent to keep, in case the control
    /// plane's store loses its data.
    #[prost(message, optional, boxed, tag = "13")]
    pub backup: Option<Box<v1::Backup>>,
    /// A request that the agent send its whole backup.
    #[prost(message, optional, tag = "14")]
    pub backup_request: Option<v1::BackupRequest>,
    /// The agent's role in a running rollout.
    #[prost(message, optional, boxed, tag = "15")]
    pub stage: Option<Box<v1::Stage>>,
}

impl AgentMessage {
    /// Calls `AgentService/Connect`, sending `messages` on the stream. Each response may have at
    /// most `most_bytes` bytes.
    ///
    /// # Errors
    ///
    /// Fails if the connection fails or the control plane rejects the call.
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
            // Encode a message in which only this field is present, with a length of zero.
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
