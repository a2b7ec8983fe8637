//! Complete versions of the messages `ConnectRequest` and `ConnectResponse`, which agents and the
//! control plane exchange. The generated structs are part of the released API, where a new field
//! would break users' code, so the newer fields exist only in these types.

use tonic::{
    Request, Status, Streaming,
    client::Grpc,
    codegen::{http::uri::PathAndQuery, tokio_stream::Stream},
    transport::Channel,
};
use tonic_prost::ProstCodec;

use crate::v1;

/// A message from an agent to the control plane, encoded as a `ConnectRequest`. It adds newer
/// fields that the released struct [`v1::ConnectRequest`] cannot gain without breaking its users.
#[derive(Clone, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct AgentMessage {
    /// The main content of the agent's message, such as a `Hello` or a traffic report. The released
    /// [`v1::ConnectRequest`] has only this field.
    #[prost(oneof = "v1::connect_request::Message", tags = "1, 2, 3, 4, 5, 6")]
    pub message: Option<v1::connect_request::Message>,
    /// The counts of requests that the agent diverted to another region or rejected on its own,
    /// rather than because the control plane's failover plan said so.
    #[prost(message, optional, tag = "7")]
    pub diversions: Option<v1::DiversionsReport>,
    /// Histograms of how long requests waited for response headers. There is one entry for each
    /// backend of the report in `message`, in the same order.
    #[prost(message, repeated, tag = "8")]
    pub waits: Vec<v1::WaitsReport>,
    /// The agent's use of resources that the whole fleet shares, such as fleet-wide limits.
    #[prost(message, optional, tag = "9")]
    pub usage: Option<v1::UsageReport>,
    /// Information about the agent's machine.
    #[prost(message, optional, tag = "10")]
    pub host: Option<v1::HostReport>,
    /// The agent's backup of the control plane's decisions and configuration. A `Hello` message
    /// carries only the backup's digest. The whole backup is sent when the control plane asks for
    /// it.
    #[prost(message, optional, boxed, tag = "11")]
    pub backup: Option<Box<v1::Backup>>,
    /// The statistics by endpoint, and by route and method.
    #[prost(message, repeated, tag = "12")]
    pub attempts: Vec<v1::AttemptsReport>,
    /// The agent's confirmations of switches, and its role checks.
    #[prost(message, optional, boxed, tag = "13")]
    pub write_regions: Option<Box<v1::WriteRegionsReport>>,
    /// The digest of a backup that the agent has just received.
    #[prost(bytes = "vec", tag = "14")]
    pub received_backup: Vec<u8>,
}

/// A message from the control plane to an agent, encoded as a `ConnectResponse`. It adds newer
/// fields that the released `ConnectResponse` struct cannot gain without breaking its users.
#[derive(Clone, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct PlaneMessage {
    /// The main content of the control plane's message, such as a breaker decision. The released
    /// [`v1::ConnectResponse`] has only this field.
    #[prost(
        oneof = "v1::connect_response::Message",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9"
    )]
    pub message: Option<v1::connect_response::Message>,
    /// The parts of the fleet-wide limits that are allocated to this agent.
    #[prost(message, optional, tag = "10")]
    pub allowances: Option<v1::Allowances>,
    /// The backend endpoints that operators have drained, to which the agent must send no new
    /// requests.
    #[prost(message, optional, tag = "11")]
    pub drained_endpoints: Option<v1::DrainedEndpoints>,
    /// The traffic splits, such as canary releases, that have been rolled back. The agent sends no
    /// requests to their targets.
    #[prost(message, optional, tag = "12")]
    pub rolled_back_splits: Option<v1::RolledBackSplits>,
    /// A copy of the decisions and the configuration for the agent to keep, in case the control
    /// plane's store loses its data.
    #[prost(message, optional, boxed, tag = "13")]
    pub backup: Option<Box<v1::Backup>>,
    /// Asks the agent to send its whole backup of the decisions and the configuration to the
    /// control plane.
    #[prost(message, optional, tag = "14")]
    pub backup_request: Option<v1::BackupRequest>,
    /// The part that the agent plays in the running staged rollout of a configuration change.
    #[prost(message, optional, boxed, tag = "15")]
    pub stage: Option<Box<v1::Stage>>,
    /// The status of the replica that serves the stream.
    #[prost(message, optional, boxed, tag = "16")]
    pub replica_status: Option<Box<v1::ReplicaStatus>>,
    /// The endpoints that the fleet has ejected, as far as they concern this agent.
    #[prost(message, optional, tag = "17")]
    pub ejections: Option<v1::Ejections>,
    /// Where writes go.
    #[prost(message, optional, boxed, tag = "18")]
    pub write_regions: Option<Box<v1::WriteRegions>>,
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
        assert_eq!(request.field.len(), 14);
        for field in &request.field {
            // Encode a message in which only this field is present, with as little content as possible.
            let mut bytes = vec![(field.number() as u8) << 3 | 2, 0];
            if field.name() == "received_backup" {
                bytes.splice(1.., [1, 7]);
            }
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
            let mut bytes = Vec::new();
            prost::encoding::string::encode(field.number() as u32, &String::new(), &mut bytes);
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
