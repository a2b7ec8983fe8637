//! Caches the last evaluated state of each service, for the API, dashboard and metrics.

use std::{collections::BTreeMap, sync::Arc};

use fleet_rules::{Steering, ids::ServiceName};
use parking_lot::RwLock;
use rampmeter_api::v1;

use crate::store::ServiceView;

/// The last evaluated state of all services.
#[derive(Debug, Default)]
pub(crate) struct ServiceSnapshots(RwLock<BTreeMap<ServiceName, Arc<ServiceSnapshot>>>);

/// The state of one service at its last evaluation.
#[derive(Debug, Clone, Default)]
pub(crate) struct ServiceSnapshot {
    /// The service's committed failover plan, drains and drill.
    pub steering: Steering,
    /// The service's statistics, summed over all replicas.
    pub figures: ServiceView,
}

impl ServiceSnapshot {
    /// Returns two rates, in requests per second, for the requests whose home region is
    /// `region`. The first is the rate that the failover plan moves to other regions, and the
    /// second is the rate that the plan sheds (rejects).
    pub(crate) fn moved_and_shed(&self, region: &str) -> (f64, f64) {
        let mut moved = 0.0;
        let mut shed = 0.0;
        for (order, origin) in self.steering.plan.iter().flat_map(|plan| &plan.origins) {
            if order
                .get(origin.home)
                .is_some_and(|home| home.as_str() == region)
            {
                let demand = self.figures.origins.get(order).map_or(0.0, |d| d.total());
                let away = origin
                    .shares
                    .iter()
                    .enumerate()
                    .filter(|(at, _)| *at != origin.home);
                moved += demand * away.map(|(_, share)| share).sum::<f64>();
                shed += demand * (1.0 - origin.shares.iter().sum::<f64>()).max(0.0);
            }
        }
        (moved, shed)
    }
}

impl ServiceSnapshots {
    /// Returns the state of one service.
    pub(crate) fn get(&self, name: &str) -> Option<Arc<ServiceSnapshot>> {
        self.0.read().get(name).cloned()
    }

    /// Returns the state of all services, sorted by name.
    pub(crate) fn all(&self) -> Vec<(ServiceName, Arc<ServiceSnapshot>)> {
        let services = self.0.read();
        let seen = services.iter();
        seen.map(|(name, seen)| (name.clone(), seen.clone()))
            .collect()
    }

    /// Updates a service's statistics.
    pub(crate) fn show_figures(&self, name: &ServiceName, figures: ServiceView) {
        let mut services = self.0.write();
        let held = services.get(name);
        let steering = held.map(|held| held.steering.clone()).unwrap_or_default();
        services.insert(
            name.clone(),
            Arc::new(ServiceSnapshot { steering, figures }),
        );
    }

    /// Updates a service's cached failover plan, drains and drill, unless the cache already holds a
    /// newer version.
    pub(crate) fn show(&self, name: &ServiceName, steering: &Steering) {
        let mut services = self.0.write();
        let held = services.get(name);
        if held.is_some_and(|held| held.steering.version > steering.version) {
            return;
        }
        let seen = ServiceSnapshot {
            steering: steering.clone(),
            figures: held.map(|held| held.figures.clone()).unwrap_or_default(),
        };
        services.insert(name.clone(), Arc::new(seen));
    }

    /// Removes the services for which `keep` returns false.
    pub(crate) fn retain(&self, keep: impl Fn(&ServiceName) -> bool) {
        let mut services = self.0.write();
        services.retain(|name, _| keep(name));
    }
}

/// Summarises a service's traffic over the last ten seconds, for the API.
pub(crate) fn traffic(figures: &ServiceView) -> v1::ServiceTraffic {
    v1::ServiceTraffic {
        demand: Some(figures.demand().into()),
        succeeded_per_second: figures.rates.succeeded,
        failed_per_second: figures.rates.failed,
        refused_per_second: figures.rates.refused,
        shed_per_second: figures.rates.shed,
        shadowed_per_second: figures.rates.shadowed,
        over_quota_per_second: figures.rates.over_quota,
    }
}
