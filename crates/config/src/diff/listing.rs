//! Lists one service's routes and settings for people who may not see its secrets.

use super::{list_settings, service};
use crate::{
    model::Service,
    secrets::{self, Sight},
};

/// Keys with their values, such as (`timeouts.total`, `30s`).
type Settings = Vec<(String, String)>;

/// A service's routes and settings, with placeholders instead of secrets.
#[derive(Debug)]
pub struct ServiceListing {
    /// Each route's match conditions or title, with the settings that the route adds to the service's.
    pub routes: Vec<(String, Settings)>,
    /// The settings whose values differ from the built-in defaults.
    pub configured: Settings,
    /// The settings that have their built-in default values.
    pub defaults: Settings,
}

impl ServiceListing {
    /// Lists the routes and settings of `service`, for a reader with this `sight`.
    pub fn of(service: &Service, sight: &Sight) -> Self {
        let mut service = service.clone();
        // `list_settings` hides the values of `request_headers` by itself.
        let checks = service
            .health_check
            .iter_mut()
            .chain(&mut service.role_check);
        for (_, value) in checks.flat_map(|check| &mut check.headers) {
            secrets::HIDDEN.clone_into(value);
        }
        let is_visible = sight.includes(service.owner.as_deref());
        let routes = service.routes.iter().enumerate().map(|(index, route)| {
            let shown = service::show_route(route, &service.filters, is_visible);
            let mut settings = list_settings(&shown);
            settings.retain(|(key, value)| key != "normalize_path" || value != "true");
            (service.describe_route(index, sight), settings)
        });
        let routes = routes.collect();
        service.routes.clear();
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
    list_settings(&service::show(&service, &Sight::PUBLIC))
}
