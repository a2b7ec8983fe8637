//! Implements `ConfigService.GetServiceSettings`, which lists one service's routes and settings.

use fleet_config::{ServiceListing, secrets::Sight};
use rampmeter_api::v1;
use tonic::Status;

use crate::{api::lookup, grpc_errors, plane::Plane};

pub(super) fn of_service(
    plane: &Plane,
    name: &str,
    sight: &Sight,
) -> Result<v1::ServiceSettings, Status> {
    let fleet = plane.config().ok_or_else(grpc_errors::no_config)?;
    lookup::known_service(&fleet, name)?;
    let listing = ServiceListing::of(fleet.file.service(name), sight);
    let mut response = v1::ServiceSettings {
        revision: fleet.revision,
        configured: listing.configured.into_iter().map(setting).collect(),
        defaults: listing.defaults.into_iter().map(setting).collect(),
        ..Default::default()
    };
    for (conditions, settings) in listing.routes {
        let route = v1::RouteSettings {
            conditions,
            settings: settings.into_iter().map(setting).collect(),
        };
        response.routes.push(route);
    }
    Ok(response)
}

fn setting((key, value): (String, String)) -> v1::Setting {
    v1::Setting { key, value }
}
