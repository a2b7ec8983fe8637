//! Indexes the configuration by Envoy cluster name and by endpoint address.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
};

use fleet_config::model::Fleet;
use fleet_rules::BackendName;
use rampmeter_api::envoy::UpstreamEndpointStats;

/// Finds the backend that an Envoy cluster name or endpoint address belongs to, for one
/// configuration. A `None` value marks a name or address that matches several backends.
#[derive(Debug, Default)]
pub(crate) struct ClusterIndex {
    pub(crate) names: HashMap<String, Option<BackendName>>,
    addresses: HashMap<SocketAddr, Option<BackendName>>,
    /// Maps each Envoy cluster that is named in the fleet file to its service. The value is `None`
    /// if several services name the cluster.
    services: HashMap<String, Option<String>>,
    /// The relative weight of each Envoy cluster, from `envoy_weights` in the fleet file. If a
    /// backend has several clusters, its traffic is divided among them in these proportions.
    pub(crate) weights: HashMap<String, u32>,
}

impl ClusterIndex {
    pub(crate) fn of(fleet: &Fleet) -> Self {
        fn add<K: Eq + std::hash::Hash, V: Clone + PartialEq>(
            map: &mut HashMap<K, Option<V>>,
            key: K,
            name: &V,
        ) {
            map.entry(key)
                .or_insert_with(|| Some(name.clone()))
                .take_if(|known| known != name);
        }
        let mut index = Self::default();
        let mut by_file = HashMap::new();
        for backend in fleet.backends() {
            let name = &backend.name;
            for cluster in backend.usual_clusters() {
                add(&mut index.names, cluster, name);
            }
            for cluster in backend.named_clusters() {
                add(&mut by_file, cluster.clone(), name);
                add(
                    &mut index.services,
                    cluster.clone(),
                    &name.service().to_owned(),
                );
            }
            index.weights.extend(backend.envoy_weights.clone());
            for endpoint in &backend.endpoints {
                if let Ok(ip) = endpoint.host.parse() {
                    add(
                        &mut index.addresses,
                        SocketAddr::new(ip, endpoint.port),
                        name,
                    );
                }
            }
        }
        index.names.extend(by_file);
        index
    }

    pub(crate) fn by_address(&self, endpoint: &UpstreamEndpointStats) -> Option<&BackendName> {
        self.addresses.get(&address(endpoint)?)?.as_ref()
    }

    /// Returns the name of the service that an Envoy cluster belongs to, so that the cluster's
    /// localities can be matched to that service's regions. For an unknown cluster, returns the
    /// cluster's own name.
    pub(crate) fn service_of<'a>(&'a self, cluster: &'a str) -> &'a str {
        let by_name = || Some(self.names.get(cluster)?.as_ref()?.service());
        self.services
            .get(cluster)
            .and_then(Option::as_deref)
            .or_else(by_name)
            .unwrap_or(cluster)
    }
}

pub(crate) fn address(endpoint: &UpstreamEndpointStats) -> Option<SocketAddr> {
    let address = endpoint.address.as_ref()?.socket_address.as_ref()?;
    let ip: IpAddr = address.address.parse().ok()?;
    Some(SocketAddr::new(ip, address.port_value.try_into().ok()?))
}
