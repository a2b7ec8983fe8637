//! Derives a service's failover settings and region orders from the configuration.

use std::collections::BTreeSet;

use breaker_core::{
    PopId,
    ids::{RegionName, ServiceName},
    plan::RegionOrder,
    steering::SteeringSettings,
};
use fleet_config::Service;

use super::Fleet;

/// Returns the failover settings of a service.
pub fn settings(service: &Service) -> SteeringSettings {
    service.failover.unwrap_or_default().into()
}

impl Fleet {
    /// Returns a service's regions in the order that a POP prefers them.
    pub fn order(&self, pop: &PopId, service: &ServiceName) -> RegionOrder {
        let (Some(pop), Some(service)) =
            (self.config.pops.get(pop), self.config.services.get(service))
        else {
            return RegionOrder::new();
        };
        let has = |region: &&RegionName| service.backends.contains_key(*region);
        pop.region_order.iter().filter(has).cloned().collect()
    }

    /// Returns the distinct region orders of all POPs for a service. POPs that use none of its
    /// regions are left out.
    pub fn orders(&self, service: &ServiceName) -> BTreeSet<RegionOrder> {
        let pops = self.config.pops.keys();
        let orders = pops.map(|pop| self.order(pop, service));
        orders.filter(|order| !order.is_empty()).collect()
    }
}
