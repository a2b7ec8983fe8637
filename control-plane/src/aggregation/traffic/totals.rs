//! Keeps the running totals of each route's responses, which the metrics export as counters.
//!
//! The tables forget an idle route after a few minutes, whereas a counter must never fall. A total
//! therefore lasts for as long as its route is in the fleet file.

use std::collections::BTreeMap;

use fleet_rules::traffic::{Method, Summary};

use crate::state::config::ActiveConfig;

/// The number of status codes that one total counts exactly. Further codes are counted under their
/// first digit, as in a [`Summary`].
const MAX_STATUSES: usize = 16;

/// The responses for one route and method since this replica started.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Total {
    /// The number of responses with each status code. Code 0 stands for no response.
    pub(crate) statuses: BTreeMap<u16, u64>,
    /// The requests that failed or got an overload response.
    pub(crate) failures: u64,
    /// The requests that got a response such as 404, or its equivalent in gRPC.
    pub(crate) client_errors: u64,
}

/// The totals by service, and then by route and method.
pub(crate) type ByService = BTreeMap<String, BTreeMap<(u64, Method), Total>>;

#[derive(Debug, Default)]
pub(super) struct Totals {
    pub(super) services: ByService,
    /// The hash of the fleet file whose routes the totals belong to.
    file: u64,
}

impl Totals {
    pub(super) fn add(&mut self, service: &str, route: (u64, Method), summary: &Summary) {
        let routes = self.services.entry(service.to_owned()).or_default();
        let total = routes.entry(route).or_default();
        total.failures += u64::from(summary.tally.errors());
        total.client_errors += u64::from(summary.tally.client_errors);
        for (status, count) in summary.responses() {
            let fits = total.statuses.len() < MAX_STATUSES || total.statuses.contains_key(&status);
            let status = if fits || status < 100 {
                status
            } else {
                status / 100
            };
            *total.statuses.entry(status).or_default() += u64::from(count);
        }
    }

    /// Drops the totals of the services and routes that `fleet` does not have.
    pub(super) fn retain(&mut self, fleet: &ActiveConfig) {
        if std::mem::replace(&mut self.file, fleet.yaml_hash) == fleet.yaml_hash {
            return;
        }
        self.services.retain(|service, routes| {
            routes.retain(|(key, _), _| *key == 0 || fleet.route_keys.contains(key));
            fleet.file.services.contains_key(service.as_str())
        });
    }
}
