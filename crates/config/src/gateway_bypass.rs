//! Checks `gateway_bypass`, which says that a gateway sends a service's requests straight to its
//! endpoints while all agents are down.

use fleet_rules::moves::Interchangeable;

use crate::{
    located::{ServiceRead, Services},
    model::Route,
};

/// Reports an error for each service that is not safe without the agents, but has a bypass.
pub(crate) fn check(services: &Services<'_>) {
    for service in services.values().filter(|one| one.settings.gateway_bypass) {
        if let Some((at, what)) = service
            .at
            .find("gateway_bypass")
            .zip(lost_protection(service))
        {
            at.error(format_args!(
                "requests that bypass the agents would ignore {what}: remove the bypass from \
                 your gateways, and then this key"
            ));
        }
    }
}

/// Names a protection that only the agents enforce.
fn lost_protection(service: &ServiceRead<'_>) -> Option<&'static str> {
    let routes = || service.routes.iter().map(|(_, route)| route);
    let filters = || {
        routes()
            .map(|route| &route.filters)
            .chain([&service.settings.filters])
    };
    if filters().any(|all| all.access.is_some()) || routes().any(Route::is_access_rule) {
        Some("the service's access rules")
    } else if filters().any(|all| !all.request_headers.is_empty()) {
        Some("request_headers, so that clients could forge those headers")
    } else if service.backends.len() > 1
        && service.settings.interchangeable != Interchangeable::Always
    {
        Some("the service's write region")
    } else {
        None
    }
}
