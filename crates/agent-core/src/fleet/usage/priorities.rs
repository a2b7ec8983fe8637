//! Reports what the clients of each service with priorities got.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use fleet_rules::{ByPriority, Timestamp, ids::ServiceName};
use rampmeter_api::v1;

use crate::admit::{counts::priorities::ByFate, service::Service, snapshot::Snapshot};

const EVERY: Duration = Duration::from_secs(2);

/// Counts that have waited for longer than this, as without a control plane, do not describe the present.
const CURRENT_FOR: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct PriorityReports {
    /// Each service, with its counters at the last report.
    services: BTreeMap<ServiceName, (Arc<Service>, ByFate<u64>)>,
    reported: Timestamp,
}

impl PriorityReports {
    pub(super) fn configure(&mut self, table: &Snapshot) {
        let before = std::mem::take(&mut self.services);
        for (name, settings) in &table.fleet().services {
            if let Some(service) = table
                .services
                .get(name)
                .filter(|_| settings.has_priorities())
            {
                let known = before.get(name).map(|(_, counts)| *counts);
                let counts = known.unwrap_or_else(|| service.fates_by_priority());
                self.services
                    .insert(name.clone(), (service.clone(), counts));
            }
        }
    }

    /// Returns the reports that are due.
    pub(super) fn take(&mut self, now: Timestamp) -> Vec<v1::AttemptsReport> {
        let waited = now.since(self.reported);
        if waited < EVERY {
            return Vec::new();
        }
        self.reported = now;
        let reports = self.services.values_mut().filter_map(|(service, counts)| {
            let before = std::mem::replace(counts, service.fates_by_priority());
            if before == *counts || waited > CURRENT_FOR {
                return None;
            }
            let [served, failed, refused, abandoned] = std::array::from_fn(|fate| {
                let new = |at: usize| counts[fate][at].saturating_sub(before[fate][at]) as f64;
                ByPriority(std::array::from_fn(new))
            });
            let mut report = v1::AttemptsReport {
                service: service.name.to_string(),
                ..Default::default()
            };
            let wire = report.priorities.insert(v1::PriorityOutcomes::default());
            [wire.served, wire.failed, wire.refused] =
                [served, failed + abandoned, refused].map(|counts| Some(counts.into()));
            Some(report)
        });
        reports.collect()
    }
}
