//! Services as readers are shown them.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard},
};

use breaker_core::{Steering, ids::ServiceName};
use rampmeter_api::v1;

use crate::store::ServiceView;

/// All services.
#[derive(Debug, Default)]
pub struct Services(RwLock<BTreeMap<ServiceName, Arc<SeenService>>>);

/// One service as last seen.
#[derive(Debug, Clone, Default)]
pub struct SeenService {
    /// What is committed about it.
    pub steering: Steering,
    /// Figures of all replicas.
    pub figures: ServiceView,
}

impl SeenService {
    /// Requests a second that prefer a region, and that the plan moves to others, and sheds.
    pub(crate) fn moved_and_shed(&self, region: &str) -> (f64, f64) {
        let (mut moved, mut shed) = (0.0, 0.0);
        for (order, origin) in self.steering.plan.iter().flat_map(|plan| &plan.origins) {
            if order.first().is_some_and(|first| first.as_str() == region) {
                let demand = self.figures.origins.get(order).map_or(0.0, |d| d.total());
                moved += demand * origin.shares.iter().skip(1).sum::<f64>();
                shed += demand * (1.0 - origin.shares.iter().sum::<f64>()).max(0.0);
            }
        }
        (moved, shed)
    }
}

impl Services {
    /// One service.
    pub fn get(&self, name: &str) -> Option<Arc<SeenService>> {
        self.read().get(name).cloned()
    }

    /// All services, by name.
    pub fn all(&self) -> Vec<(ServiceName, Arc<SeenService>)> {
        let services = self.read();
        let seen = services.iter();
        seen.map(|(name, seen)| (name.clone(), seen.clone()))
            .collect()
    }

    /// Shows new figures.
    pub fn show_figures(&self, name: &ServiceName, figures: ServiceView) {
        let mut services = self.0.write().unwrap_or_else(PoisonError::into_inner);
        let held = services.get(name);
        let steering = held.map(|held| held.steering.clone()).unwrap_or_default();
        services.insert(name.clone(), Arc::new(SeenService { steering, figures }));
    }

    /// Shows a new decision; an older one than is shown stays away.
    pub fn show(&self, name: &ServiceName, steering: &Steering) {
        let mut services = self.0.write().unwrap_or_else(PoisonError::into_inner);
        let held = services.get(name);
        if held.is_some_and(|held| held.steering.version > steering.version) {
            return;
        }
        let seen = SeenService {
            steering: steering.clone(),
            figures: held.map(|held| held.figures.clone()).unwrap_or_default(),
        };
        services.insert(name.clone(), Arc::new(seen));
    }

    /// Keeps only these services.
    pub fn retain(&self, keep: impl Fn(&ServiceName) -> bool) {
        let mut services = self.0.write().unwrap_or_else(PoisonError::into_inner);
        services.retain(|name, _| keep(name));
    }

    fn read(&self) -> RwLockReadGuard<'_, BTreeMap<ServiceName, Arc<SeenService>>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The last ten seconds, for people.
pub fn traffic(figures: &ServiceView) -> v1::ServiceTraffic {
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

/// Now `views.into_iter().sum()`.
#[doc(hidden)]
pub fn merge(views: impl IntoIterator<Item = ServiceView>) -> ServiceView {
    views.into_iter().sum()
}

/// Now [`ServiceView::demand`].
#[doc(hidden)]
pub fn demand(figures: &ServiceView) -> breaker_core::ByPriority {
    figures.demand()
}
