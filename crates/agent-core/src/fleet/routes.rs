//! Collects the responses that clients got from all cores, and sums them by route and method: into
//! rows for the fleet's statistics, and into the outcomes that a rollout compares.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use fleet_rules::{Timestamp, ids::ServiceName, rollout::RouteTracker, traffic::Unreported};
use prost::Message;
use rampmeter_api::{convert::attempts, v1};

use crate::{
    admit::counts::{finished::Finished, responses::ResponseCounters},
    clock::Clock,
};

/// The size in bytes from which a message with rows gets no further service. The others wait for the
/// next message.
const MAX_ROW_BYTES: usize = 128 * 1024;

#[derive(Debug, Default)]
pub(super) struct Routes {
    counters: Arc<ResponseCounters>,
    /// The service of each route in the active fleet file, by route key.
    services: HashMap<u64, ServiceName>,
    unreported: BTreeMap<ServiceName, Unreported>,
    pub(super) tracker: RouteTracker,
    /// An empty buffer, which the next core gets in exchange for its own.
    spare: Vec<Finished>,
}

impl Routes {
    /// Starts counting by the routes of a new fleet file.
    pub(super) fn configure(&mut self, counters: &Arc<ResponseCounters>) {
        self.services.clear();
        for (key, entry) in counters.keys.iter().zip(counters.fleet.routes()) {
            self.services
                .entry(*key)
                .or_insert_with(|| entry.name.clone());
        }
        self.unreported
            .retain(|name, _| counters.fleet.services.contains_key(name));
        self.counters = counters.clone();
    }

    /// Collects the responses since the last call. `is_staged` is true if a rollout's fleet file may
    /// have affected them.
    pub(super) fn collect(&mut self, is_staged: bool, clock: &Clock, now: Timestamp) {
        for buffer in &self.counters.finished {
            buffer.0.take(&mut self.spare);
            for request in self.spare.drain(..) {
                let Some(service) = self.services.get(&request.route) else {
                    continue;
                };
                let response = request.response(clock.at(request.started), now);
                let rows = match self.unreported.get_mut(service) {
                    Some(rows) => rows,
                    None => self.unreported.entry(service.clone()).or_default(),
                };
                rows.add_response(&response, request.weight);
                self.tracker
                    .record(&response, request.outcome(), request.weight, is_staged);
            }
        }
    }

    /// Drops the rows that have not been reported, because they would date old faults to the present.
    pub(super) fn forget_rows(&mut self) {
        self.unreported.clear();
    }

    /// Removes and returns the rows that are due. Rows without faults get a budget of bytes from
    /// their service's part of the report `beside`.
    pub(super) fn report_rows(
        &mut self,
        beside: Option<&v1::TrafficReport>,
        hot: Duration,
        now: Timestamp,
    ) -> Vec<v1::AttemptsReport> {
        let mut sizes = BTreeMap::<_, usize>::new();
        for route in beside.iter().flat_map(|report| &report.routes) {
            *sizes.entry(self.services.get(&route.route)).or_default() += route.encoded_len();
        }
        let (mut reports, mut bytes) = (Vec::new(), 0);
        for (service, unreported) in &mut self.unreported {
            let beside = sizes.get(&Some(service)).copied().unwrap_or_default();
            let rows = unreported.take(now, hot, beside);
            let report = attempts::report_of_service(service.as_str(), &rows, now);
            bytes += report.as_ref().map_or(0, Message::encoded_len);
            reports.extend(report);
            if bytes >= MAX_ROW_BYTES {
                break;
            }
        }
        reports
    }

    /// Returns the current rollout stage's outcomes for as many of `services` as fit into `room` bytes.
    pub(super) fn report_stage(&self, services: &[String], room: usize) -> Vec<v1::StageRoutes> {
        let mut keys = BTreeMap::from_iter(services.iter().map(|name| (name.as_str(), Vec::new())));
        for (key, service) in &self.services {
            if let Some(keys) = keys.get_mut(service.as_str()) {
                keys.push(*key);
            }
        }
        let services = keys
            .into_iter()
            .map(|(name, keys)| (name, self.tracker.evidence(keys.into_iter())));
        v1::StageRoutes::within(room, services)
    }
}
