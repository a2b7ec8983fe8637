//! Chooses the top line of `rampctl top`. What clients get takes precedence over the state of the
//! backends, as on the dashboard.

use std::cmp::Reverse;

use fleet_rules::incident::rejections_matter;
use rampmeter_api::v1::{Backend, Harm, Incident};

use crate::{
    style::Word,
    top::{
        condition::{Condition, Shape},
        fleet::Fleet,
    },
    view::regions,
    words,
};

pub(super) fn headline(fleet: &Fleet) -> Word {
    let mut incidents = Vec::from_iter(fleet.incidents.values());
    incidents.sort_by_key(|one| Reverse(one.severity));
    let harmed = incidents.partition_point(|one| one.harm() > Harm::Recent);
    let down = regions::ongoing(&fleet.region_outages).next();
    let affected = format!("of {} are affected", words::count(harmed as u32, "service"));
    let is_notable = |one: &&Incident| one.harm() == Harm::Recent || !one.causes.is_empty();
    let notable = incidents.iter().copied().find(is_notable);
    let (shape, text) = match (down, &incidents[..harmed]) {
        (Some(region), []) => (Shape::Open, region.headline.clone()),
        (Some(region), _) => (
            Shape::Open,
            format!("{}; clients {affected}", region.headline),
        ),
        (None, [one]) => of_incident(one),
        (None, [worst, ..]) => (
            of_incident(worst).0,
            format!("Clients {affected}, {} the most", worst.service),
        ),
        (None, []) => match (of_backends(fleet), notable) {
            ((Shape::Open, text), _) if !incidents.is_empty() => {
                (Shape::Part, text + "; clients are being served")
            }
            ((Shape::Closed, _), Some(one)) => of_incident(one),
            ((Shape::Part, _), Some(one)) if !one.causes.is_empty() => of_incident(one),
            (healthy @ (Shape::Closed, _), _) => of_rejections(fleet).unwrap_or(healthy),
            (other, _) => other,
        },
    };
    Word::new(format_args!("{} {text}", shape.sign()), shape.tone())
}

fn of_incident(incident: &Incident) -> (Shape, String) {
    let shape = if incident.harm() == Harm::Unserved {
        Shape::Open
    } else {
        Shape::Part
    };
    (shape, format!("{}: {}", incident.service, incident.summary))
}

/// Names a service that rejects requests, for control planes that do not report incidents.
fn of_rejections(fleet: &Fleet) -> Option<(Shape, String)> {
    let mut services = fleet.services.values();
    let rejecting = services.find(|one| {
        let all = one.traffic.unwrap_or_default();
        let requests = all.succeeded_per_second + all.failed_per_second + all.refused_per_second;
        rejections_matter(all.refused_per_second, requests)
    })?;
    Some((
        Shape::Part,
        format!("{} is rejecting requests", rejecting.name),
    ))
}

fn of_backends(fleet: &Fleet) -> (Shape, String) {
    let all = fleet.backends.len();
    let conditions = fleet
        .backends
        .values()
        .map(|one| (one, fleet.condition(one)));
    let worst: Vec<_> = conditions.filter(|(_, is)| !is.is_well()).collect();
    // A backend with an ongoing outage counts as down even while its breaker is HALF_OPEN, because
    // the breaker briefly enters that state for every trial request.
    let is_down = |(one, is): &&(&Backend, Condition)| {
        is.rank == 0 || (is.rank == 1 && fleet.outages.contains_key(&one.name))
    };
    let open: Vec<_> = worst.iter().filter(is_down).collect();
    match (open.as_slice(), worst.as_slice()) {
        _ if fleet.heard.is_none() => (Shape::Part, "Waiting for the control plane…".to_owned()),
        _ if all == 0 && fleet.all.backends > 0 => {
            (Shape::Part, "Waiting for the control plane…".to_owned())
        }
        _ if all == 0 => (Shape::Part, "No backends are configured".to_owned()),
        ([(one, _)], _) => (Shape::Open, format!("{} is down (OPEN)", one.name)),
        ([_, ..], _) => {
            let text = format!("{} of {all} backends are down (OPEN)", open.len());
            (Shape::Open, text)
        }
        ([], [(one, Condition::DRILL)]) => (Shape::Hand, format!("{} is in a drill", one.name)),
        ([], [(one, _)]) => (Shape::Part, format!("{} needs attention", one.name)),
        ([], [_, ..]) => {
            let text = format!("{} of {all} backends need attention", worst.len());
            (Shape::Part, text)
        }
        ([], []) => {
            let all = words::count(all as u32, "backend");
            (Shape::Closed, format!("All {all} healthy"))
        }
    }
}
