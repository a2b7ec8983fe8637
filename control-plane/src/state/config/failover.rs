//! Reads from the configuration how a service fails over: its failover settings, and the order in
//! which each POP prefers its regions.

use std::collections::BTreeSet;

use fleet_config::model::Service;
use fleet_rules::{
    PopId,
    ids::{RegionName, ServiceName},
    plan::RegionOrder,
    steering::SteeringSettings,
};

use super::ActiveConfig;

/// Returns the failover settings of a service.
pub(crate) fn settings(service: &Service) -> SteeringSettings {
    service.failover.unwrap_or_default().into()
}

impl ActiveConfig {
    /// Returns a service's regions in the order that a POP prefers them.
    pub(crate) fn order(&self, pop: &PopId, service: &ServiceName) -> RegionOrder {
        let (Some(pop), Some(service)) = (self.file.pops.get(pop), self.file.services.get(service))
        else {
            return RegionOrder::new();
        };
        let has = |region: &&RegionName| service.backends.contains_key(*region);
        pop.region_order.iter().filter(has).cloned().collect()
    }

    /// Returns each distinct order in which POPs prefer the regions of a service. POPs that use
    /// none of the service's regions are left out.
    pub(crate) fn orders(&self, service: &ServiceName) -> BTreeSet<RegionOrder> {
        let pops = self.file.pops.keys();
        let orders = pops.map(|pop| self.order(pop, service));
        orders.filter(|order| !order.is_empty()).collect()
    }
}
