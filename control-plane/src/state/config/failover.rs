//! Reads from the configuration how a service fails over: its failover settings, and the order in
//! which each POP prefers its regions.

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

    /// Returns each distinct order in which POPs prefer the regions of a service. POPs that use
    /// none of the service's regions are left out.
    pub fn orders(&self, service: &ServiceName) -> BTreeSet<RegionOrder> {
        let pops = self.config.pops.keys();
        let orders = pops.map(|pop| self.order(pop, service));
        orders.filter(|order| !order.is_empty()).collect()
    }
}
