//! Exports metrics about region outages, and the predicted effect of losing each region.

use metrics_export::{Families, Labels};
use rampmeter_api::v1::{Fate, Survival};

use crate::{plane::Plane, reporting::outages::region, state::journal::time};

pub(super) fn add(plane: &Plane, all: &mut Families) {
    let mut outages = region::ongoing(&plane.journal);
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
    let affected = outages.iter().flat_map(|outage| {
        let down = outage.services.iter().filter(|one| !one.recovered);
        down.map(|one| {
            (
                Labels::of([outage.region.as_str(), one.service.as_str()]),
                one.fate() != Fate::Moved,
            )
        })
    });
    let help = "Whether the region's ongoing outage affects the service's clients, or 0 if all of its \
         traffic has moved. Absent unless the service is down in the region.";
    all.gauge("rampmeter_control_region_outage_affects", help)
        .by(&["region", "service"], affected);

    let losses = plane.reporting.what_if.losses();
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rampmeter_api::v1::{AffectedService, RegionOutage};

    use super::*;
    use crate::store::{ReplicaId, memory::MemoryStore};

    #[tokio::test]
    async fn an_outage_affects_only_the_services_that_are_down_and_have_not_moved() {
        let name = ReplicaId::new("one");
        let store = Arc::new(MemoryStore::new(name.clone()));
        let plane = Plane::new(name, store, String::new());
        let mut outage = RegionOutage {
            region: "east".to_owned(),
            ..Default::default()
        };
        for (name, fate, recovered) in [
            ("moved", Fate::Moved, false),
            ("shed", Fate::Shed, false),
            ("recovered", Fate::Nowhere, true),
        ] {
            let mut service = AffectedService {
                service: name.to_owned(),
                ..Default::default()
            };
            service.set_fate(fate);
            service.recovered = recovered;
            outage.services.push(service);
        }
        plane.journal.lock().region_outages.put(outage);
        let mut all = Families::default();
        add(&plane, &mut all);
        let page = all.to_string();
        let series = page
            .lines()
            .filter_map(|line| line.strip_prefix("rampmeter_control_region_outage_affects"));
        let expected = [
            r#"{region="east",service="moved"} 0"#,
            r#"{region="east",service="shed"} 1"#,
        ];
        assert_eq!(Vec::from_iter(series), expected);
    }
}
