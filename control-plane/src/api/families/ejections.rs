//! Exports the number of endpoints that the fleet has ejected.

use metrics_export::Families;

use super::{BACKEND, of_region};
use crate::plane::Plane;

pub(super) fn add(plane: &Plane, all: &mut Families) {
    let mut counts = Vec::new();
    for (name, ..) in plane.config().iter().flat_map(|config| config.backends()) {
        let count = plane.ejections.count(name);
        if count > 0 {
            counts.push((of_region(name.service(), name.region()), count as f64));
        }
    }
    let help = "Endpoints that are ejected for the fleet or for a POP. Absent if there are none.";
    all.gauge("rampmeter_control_backend_ejected_endpoints", help)
        .by(&BACKEND, counts);
}
