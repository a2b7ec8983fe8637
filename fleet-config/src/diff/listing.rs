//! Lists one service's routes and settings for people who may not see its secrets.

use super::{list_settings, service};
use crate::{
    filters::Filters,
    model::{Route, Service},
    secrets,
};

/// Keys with their values, such as (`timeouts.total`, `30s`).
type Settings = Vec<(String, String)>;

/// A service's routes and settings, with placeholders instead of secrets.
#[derive(Debug)]
#[non_exhaustive]
pub struct ServiceListing {
    /// Each route's match conditions, with the settings that the route adds to the service's.
    pub routes: Vec<(String, Settings)>,
    /// The settings whose values differ from the built-in defaults.
    pub configured: Settings,
    /// The settings that have their built-in default values.
    pub defaults: Settings,
}

impl ServiceListing {
    /// Lists the routes and settings of `service`.
    pub fn of(service: &Service) -> Self {
        let mut service = service.clone();
        // `list_settings` hides the values of `request_headers` by itself.
        let checks = service.health_check.iter_mut();
        for (_, value) in checks.flat_map(|check| &mut check.headers) {
            secrets::HIDDEN.clone_into(value);
        }
        let routes = std::mem::take(&mut service.routes).into_iter();
        let routes = routes.map(|one| route(one, &service.filters)).collect();
        let built_in = settings(Service::default());
        let (defaults, configured) = settings(service)
            .into_iter()
            .partition(|setting| built_in.contains(setting));
        Self {
            routes,
            configured,
            defaults,
        }
    }
}

fn settings(mut service: Service) -> Settings {
    service.failover.get_or_insert_default();
    list_settings(&service::show(&service))
}

fn route(mut route: Route, inherited: &Filters) -> (String, Settings) {
    for (name, value) in route.headers.iter_mut().chain(&mut route.query) {
        *value = secrets::shown(name, value).to_owned();
    }
    let mut settings = list_settings(&service::show_route(&route, inherited));
    settings.retain(|(key, value)| key != "normalize_path" || value != "true");
    (service::conditions(&route), settings)
}
