//! Collects the state of the whole fleet in one pass, for the dashboard.

use fleet_config::secrets::Sight;
use rampmeter_api::v1;

use super::{Reader, render, services};

/// The state of the whole fleet: its summary, services, backends and agents.
#[derive(Debug, Default)]
pub(in crate::api) struct Overview {
    pub(in crate::api) fleet: v1::GetFleetResponse,
    /// All configured services. Their own backend lists are left empty, because the `backends`
    /// field below holds every backend.
    pub(in crate::api) services: Vec<v1::GetServiceResponse>,
    pub(in crate::api) backends: Vec<v1::Backend>,
    pub(in crate::api) agents: Vec<v1::Agent>,
    pub(in crate::api) refused: Vec<v1::RefusedAgent>,
}

impl Reader {
    pub(in crate::api) fn overview(&self) -> Overview {
        let agents = render::agents(&self.plane);
        let mut overview = Overview {
            fleet: render::fleet(&self.plane, agents.clone(), &Sight::PUBLIC),
            refused: render::refused(&self.plane),
            agents,
            ..Overview::default()
        };
        let Some(fleet) = self.plane.config() else {
            return overview;
        };
        let names = fleet.file.services.keys();
        let of =
            |name: &str| services::service(&self.plane, &fleet, name, Vec::new(), &Sight::PUBLIC);
        overview.services = names.map(|name| of(name.as_str())).collect();
        // Listing the backends fails only for an unknown service name, and the empty name used here
        // selects all services.
        overview.backends = self.backends(&fleet, "").unwrap_or_default();
        overview
    }
}
