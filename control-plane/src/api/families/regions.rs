//! Exports metrics about region outages, and the predicted effect of losing each region.

use program::metrics::{Families, Labels};
use rampmeter_api::v1::{Fate, Survival};

use crate::{
    plane::Plane,
    reporting::{ReportingContext, outages::region},
    state::{StateContext, journal::time},
};

pub(super) fn add(plane: &Plane, all: &mut Families) {
    let mut outages = region::ongoing(plane.journal());
    outages.retain(|outage| !outage.drill);
    let starts = outages.iter().map(|outage| {
        (
            Labels::of([outage.region.as_str()]),
            time(outage.start_time).as_millis() / 1000,
        )
    });
    let help = "Start of the region's ongoing outage in Unix time. Absent if there is no outage, or if \
         it is a drill.";
    all.gauge("rampmeter_control_region_outage_start_seconds", help)
        .by(&["region"], starts);
    let services = outages.iter().flat_map(|outage| {
        [
            Fate::Moved,
            Fate::Shed,
            Fate::NeedsApproval,
            Fate::Stays,
            Fate::Nowhere,
        ]
        .map(|fate| {
            let count = outage
                .services
                .iter()
                .filter(|one| !one.recovered && one.fate() == fate)
                .count();
            (
                Labels::of([outage.region.as_str(), &region::word(fate)]),
                count,
            )
        })
    });
    let help =
        "Services that are down in the region's ongoing outage, by what happens to their traffic.";
    all.gauge("rampmeter_control_region_outage_services", help)
        .by(&["region", "fate"], services);

    let losses = plane.what_if().losses();
    let totals = losses.iter().flat_map(|(region, loss)| {
        [("now", &loss.now), ("peak", &loss.peak)]
            .into_iter()
            .filter_map(|(demand, total)| {
                Some((Labels::of([region.as_str(), demand]), total.as_ref()?))
            })
    });
    let answers = totals.clone().flat_map(|(labels, total)| {
        [
            ("yes", Survival::Yes),
            ("unknown", Survival::Unknown),
            ("no", Survival::No),
        ]
        .map(|(word, answer)| (labels.and(word), total.survival() == answer))
    });
    let help = "Whether all requests would still be served if the region were lost. The series whose \
         answer label applies is 1. The demand label selects current demand or the last day's \
         peak.";
    all.gauge("rampmeter_control_region_loss_survived", help)
        .by(&["region", "demand", "answer"], answers);
    let help = "Requests per second that would not be served if the region were lost.";
    all.gauge("rampmeter_control_region_loss_unserved_per_second", help)
        .by(
            &["region", "demand"],
            totals.map(|(labels, total)| (labels, total.unserved_per_second)),
        );
}
