//! Implements `ConfigService.GetServiceSettings`, which lists one service's routes and settings.

use fleet_config::{ServiceListing, secrets::Sight};
use rampmeter_api::v1;
use tonic::Status;

use crate::{api::lookup, grpc_errors, plane::Plane, state::StateContext};

pub(super) fn of_service(
    plane: &Plane,
    name: &str,
    sight: &Sight,
) -> Result<v1::ServiceSettings, Status> {
    let fleet = plane.config().ok_or_else(grpc_errors::no_config)?;
    lookup::known_service(&fleet, name)?;
    let listing = ServiceListing::of(fleet.file.service(name), sight);
    let mut response = v1::ServiceSettings::default();
    response.revision = fleet.revision;
    response.configured = listing.configured.into_iter().map(setting).collect();
    response.defaults = listing.defaults.into_iter().map(setting).collect();
    for (conditions, settings) in listing.routes {
        let mut route = v1::RouteSettings::default();
        route.conditions = conditions;
        route.settings = settings.into_iter().map(setting).collect();
        response.routes.push(route);
    }
    Ok(response)
}

fn setting((key, value): (String, String)) -> v1::Setting {
    let mut setting = v1::Setting::default();
    setting.key = key;
    setting.value = value;
    setting
}
