//! Explains what being a service's write region means for a backend's requests.

use fleet_rules::{
    BackendName,
    moves::{Interchangeable, Usable},
};
use rampmeter_api::v1::{DiversionReason, WriteState};

use crate::{decisions::write_regions, plane::Plane, state::config::ActiveConfig};

/// Returns sentences with a leading space, or an empty string if the backend is not a write region.
pub(super) fn sentence(
    plane: &Plane,
    fleet: &ActiveConfig,
    name: &BackendName,
    is_slow: bool,
) -> String {
    let Some((service_name, service)) = fleet.file.services.get_key_value(name.service()) else {
        return String::new();
    };
    let status = write_regions::status(plane, fleet, service_name);
    let Some(status) =
        status.filter(|status| status.regions.iter().any(|own| own == name.region()))
    else {
        return String::new();
    };
    let setting = service.interchangeable_unasked();
    if status.state() != WriteState::Serving {
        format!(" {}", status.summary)
    } else if is_holding_back(plane, name) {
        kept(setting, "wait or are rejected")
    } else if is_slow {
        kept(setting, "stay with the slow backend")
    } else {
        " This is the service's write region.".to_owned()
    }
}

/// Says which requests suffer `harm` instead of going to another region, and why.
fn kept(setting: Interchangeable, harm: &str) -> String {
    let (requests, rule) = match [false, true].map(|is_down| setting.usable_regions(true, is_down))
    {
        [Usable::All, _] => ("Writes", "only reads may leave it"),
        [_, Usable::All] => ("Requests", "reads leave it only while it is down"),
        _ => ("Requests", "no request may leave it"),
    };
    format!(
        " {requests} {harm}, because this is the write region and {rule}. If any region can serve \
         any request, set failover.interchangeable: true."
    )
}

/// Returns whether the learned limit or a throttle makes requests wait, or has just rejected some.
fn is_holding_back(plane: &Plane, name: &BackendName) -> bool {
    let diversions = plane.statistics.diversions.of(name, plane.clock.now());
    let is_rejecting = diversions.iter().any(|view| {
        view.refused_milli > 0
            && matches!(
                view.reason,
                DiversionReason::LearnedLimit | DiversionReason::Throttle
            )
    });
    is_rejecting || plane.snapshots.queue(name).held >= 1.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_setting_has_its_own_reason() {
        for (setting, start, rule) in [
            (Interchangeable::ForRepeatable, " Writes", "only reads may"),
            (Interchangeable::WhileDown, " Requests", "while it is down"),
            (Interchangeable::Never, " Requests", "no request may"),
        ] {
            let text = kept(setting, "wait");
            assert!(text.starts_with(start) && text.contains(rule), "{text}");
        }
    }
}
