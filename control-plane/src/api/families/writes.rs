//! Exports where each service's writes go, and whether they are served.

use metrics_export::{Families, Labels};
use rampmeter_api::v1::WriteState;

use super::{BACKEND, of_region};
use crate::{decisions::write_regions, plane::Plane};

const STATES: [(&str, WriteState); 7] = [
    ("serving", WriteState::Serving),
    ("down", WriteState::Down),
    ("switching", WriteState::Switching),
    ("awaiting_role", WriteState::AwaitingRole),
    ("no_role", WriteState::NoRole),
    ("several_roles", WriteState::SeveralRoles),
    ("role_unknown", WriteState::RoleUnknown),
];

pub(super) fn add(plane: &Plane, all: &mut Families) {
    let fleet = plane.config();
    let services = Vec::from_iter(fleet.iter().flat_map(|fleet| {
        let services = fleet.file.services.iter();
        services.filter_map(|(name, service)| {
            Some((service, write_regions::status(plane, fleet, name)?))
        })
    }));
    let regions = services.iter().flat_map(|(service, status)| {
        service.backends.keys().map(|region| {
            let is_used = status.regions.iter().any(|own| own == region.as_str());
            (of_region(&status.service, region.as_str()), is_used)
        })
    });
    let help = "Whether the backend is its service's write region. Absent if the service has one region, or \
         its regions are interchangeable.";
    all.gauge("rampmeter_control_write_region", help)
        .by(&BACKEND, regions);
    let states = services.iter().flat_map(|(_, status)| {
        STATES.map(|(word, state)| {
            (
                Labels::of([status.service.as_str(), word]),
                status.state() == state,
            )
        })
    });
    let help = "State of the service's writes: 1 for the current state, 0 for the others. Writes are \
         rejected in the states down and no_role. Absent unless the service has a write region.";
    all.gauge("rampmeter_control_write_state", help)
        .by(&["service", "state"], states);
}
