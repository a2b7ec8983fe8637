//! The gRPC services that people and scripts use to inspect and operate the fleet.

pub(super) mod configs;
mod endpoints;
pub mod fleet;
mod history;
mod hosts;
pub mod identity;
pub mod operator;
mod paging;
mod regions;
pub(crate) mod replicas;
mod rollouts;
mod settings;
mod splits;
pub(super) mod traffic;
pub(crate) mod write_regions;

use std::sync::Arc;

use rampmeter_api::v1::{
    config_service_server::ConfigServiceServer, endpoint_service_server::EndpointServiceServer,
    fleet_service_server::FleetServiceServer, history_service_server::HistoryServiceServer,
    host_service_server::HostServiceServer, identity_service_server::IdentityServiceServer,
    operator_service_server::OperatorServiceServer,
    owner_token_service_server::OwnerTokenServiceServer,
    region_service_server::RegionServiceServer, replica_service_server::ReplicaServiceServer,
    revocation_service_server::RevocationServiceServer,
    rollout_service_server::RolloutServiceServer, shadow_service_server::ShadowServiceServer,
    split_service_server::SplitServiceServer, token_service_server::TokenServiceServer,
    traffic_service_server::TrafficServiceServer,
    write_region_service_server::WriteRegionServiceServer,
};
use tonic::service::Routes;

use self::{
    configs::Configs, endpoints::Endpoints, fleet::Reader, history::History, hosts::Hosts,
    identity::Identities, operator::Operator, regions::Regions, replicas::Replicas,
    rollouts::Rollouts, splits::Splits, traffic::Traffic, write_regions::WriteRegions,
};
use crate::plane::Plane;

/// The maximum size in bytes of an operator's gRPC request. It fits the largest allowed fleet file,
/// plus the name of the person making the change and their reason. tonic's default of 4 MiB is
/// slightly too small for that.
pub const OPERATOR_MESSAGE: usize = fleet_config::MAX_FILE_BYTES + (64 << 10);

/// Returns the routes of all gRPC services for people and scripts.
pub fn all(plane: &Arc<Plane>) -> Routes {
    let operator = OperatorServiceServer::new(Operator::new(plane.clone()));
    Routes::new(operator.max_decoding_message_size(OPERATOR_MESSAGE))
        .add_service(IdentityServiceServer::new(Identities::new(plane.clone())))
        .add_service(RevocationServiceServer::new(Identities::new(plane.clone())))
        .add_service(TokenServiceServer::new(Identities::new(plane.clone())))
        .add_service(OwnerTokenServiceServer::new(Identities::new(plane.clone())))
        .add_service(
            ConfigServiceServer::new(Configs(plane.clone()))
                .max_decoding_message_size(OPERATOR_MESSAGE),
        )
        .add_service(RolloutServiceServer::new(Rollouts(plane.clone())))
        .add_service(EndpointServiceServer::new(Endpoints(plane.clone())))
        .add_service(TrafficServiceServer::new(Traffic(plane.clone())))
        .add_service(SplitServiceServer::new(Splits(plane.clone())))
        .add_service(WriteRegionServiceServer::new(WriteRegions(plane.clone())))
        .add_service(HistoryServiceServer::new(History(plane.clone())))
        .add_service(RegionServiceServer::new(Regions(plane.clone())))
        .add_service(ShadowServiceServer::new(Regions(plane.clone())))
        .add_service(ReplicaServiceServer::new(Replicas(plane.clone())))
        .add_service(HostServiceServer::new(Hosts(plane.clone())))
        .add_service(FleetServiceServer::new(Reader::new(plane.clone())))
}
