//! gRPC services for readers and operators.

pub mod fleet;
pub mod identity;
pub mod operator;
mod paging;
pub mod status;

use std::sync::Arc;

use rampmeter_api::v1::{
    fleet_service_server::FleetServiceServer, identity_service_server::IdentityServiceServer,
    operator_service_server::OperatorServiceServer,
    revocation_service_server::RevocationServiceServer,
};
use tonic::service::Routes;

use self::{fleet::Reader, identity::Identities, operator::Operator};
use crate::plane::Plane;

/// Largest call of an operator: a fleet file at its cap, with actor and reason.
/// The default of 4 MiB for the whole message is just too small.
pub const OPERATOR_MESSAGE: usize = fleet_config::MAX_FILE_BYTES + (64 << 10);

/// All of them.
pub fn all(plane: &Arc<Plane>) -> Routes {
    let operator = OperatorServiceServer::new(Operator::new(plane.clone()));
    Routes::new(operator.max_decoding_message_size(OPERATOR_MESSAGE))
        .add_service(IdentityServiceServer::new(Identities::new(plane.clone())))
        .add_service(RevocationServiceServer::new(Identities::new(plane.clone())))
        .add_service(FleetServiceServer::new(Reader::new(plane.clone())))
}
