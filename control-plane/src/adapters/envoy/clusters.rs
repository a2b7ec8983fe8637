//! Maps an Envoy's clusters to backends, and converts their request counts to outcomes. A name or
//! address that matches two backends maps to neither, so that nothing is guessed.
//!
//! A cluster is matched first by `envoy_clusters` in the fleet file, then by its name
//! (`SERVICE-REGION`), and last by its endpoints' addresses. Some requests are instead assigned to
//! a backend by their endpoint's locality or address: those in a cluster that spans regions, and
//! those sent to a lower Envoy priority level.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::{IpAddr, SocketAddr},
};

use breaker_core::{BackendName, endpoints::key_of};
use fleet_config::model::Fleet;
use rampmeter_api::envoy::{ClusterStats, UpstreamEndpointStats, UpstreamLocalityStats};

use crate::adapters::outcomes::Outcomes;

/// The maximum number of clusters that are read from one Envoy, and the maximum length of a cluster
/// name.
const CLUSTERS_LIMIT: usize = 10_000;
const NAME_LIMIT: usize = 256;

/// The cap on each count in a report. No real report exceeds it, and it keeps sums from
/// overflowing.
const COUNT_LIMIT: u64 = 10_000_000;

/// The name that `rampctl envoy bootstrap` gives to the cluster for the control plane itself.
const OWN_CLUSTER: &str = "rampmeter";

/// An index from cluster names and endpoint addresses to the backends of one configuration. A
/// `None` value marks a key that matches several backends.
#[derive(Debug, Default)]
pub(crate) struct ClusterIndex {
    names: HashMap<String, Option<BackendName>>,
    addresses: HashMap<SocketAddr, Option<BackendName>>,
    /// The service of each cluster that is named in the fleet file.
    services: HashMap<String, Option<String>>,
    /// The relative weight of each cluster, from `envoy_weights` in the fleet file.
    weights: HashMap<String, u32>,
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
        let (mut index, mut by_file) = (Self::default(), HashMap::new());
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

    fn by_address(&self, endpoint: &UpstreamEndpointStats) -> Option<&BackendName> {
        self.addresses.get(&address(endpoint)?)?.as_ref()
    }

    /// Returns the service that a cluster belongs to. The cluster's localities are matched against
    /// that service's regions.
    fn service_of<'a>(&'a self, cluster: &'a str) -> &'a str {
        let by_name = || Some(self.names.get(cluster)?.as_ref()?.service());
        self.services
            .get(cluster)
            .and_then(Option::as_deref)
            .or_else(by_name)
            .unwrap_or(cluster)
    }
}

fn address(endpoint: &UpstreamEndpointStats) -> Option<SocketAddr> {
    let address = endpoint.address.as_ref()?.socket_address.as_ref()?;
    let ip: IpAddr = address.address.parse().ok()?;
    Some(SocketAddr::new(ip, address.port_value.try_into().ok()?))
}

/// The clusters of one Envoy that receive weights from the control plane.
#[derive(Debug, Default)]
pub(super) struct Steered {
    /// Each cluster's backend, and the cluster's share of that backend's weight.
    pub(super) clusters: BTreeMap<String, (BackendName, f64)>,
    /// The backends that have several clusters but no known way to divide traffic among them, each
    /// with its cluster names. No weights are sent for the services of these backends.
    pub(super) unknown: BTreeMap<BackendName, Vec<String>>,
}

/// The clusters of one Envoy, and how each maps to a backend.
#[derive(Debug, Default)]
pub(super) struct Clusters(BTreeMap<String, Cluster>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Cluster {
    Named(BackendName),
    /// Every endpoint seen in the cluster so far belongs to this backend.
    Addressed(BackendName),
    /// The cluster spans several backends. Its requests are counted, but it gets no weight.
    Mixed,
    Unmapped,
}

impl Cluster {
    fn backend(&self) -> Option<&BackendName> {
        match self {
            Self::Named(name) | Self::Addressed(name) => Some(name),
            Self::Mixed | Self::Unmapped => None,
        }
    }

    /// Updates the cluster's mapping after seeing an endpoint of `backend` at Envoy priority 0.
    fn saw(&mut self, backend: Option<&BackendName>) {
        *self = match (&*self, backend) {
            (Self::Unmapped, Some(name)) => Self::Addressed(name.clone()),
            (Self::Addressed(known), Some(name)) if known != name => Self::Mixed,
            _ => return,
        };
    }
}

/// One backend's request counts in one report: issued, successful, failed and in progress.
#[derive(Debug, Default)]
struct Counts([u64; 4]);

impl Clusters {
    /// Converts a load report to outcomes for each backend. Also returns whether the clusters or
    /// their mapping changed.
    pub(super) fn read(
        &mut self,
        (index, config): (&ClusterIndex, &Fleet),
        stats: &[ClusterStats],
    ) -> (BTreeMap<BackendName, Outcomes>, bool) {
        let stats = &stats[..stats.len().min(CLUSTERS_LIMIT)];
        let stats = stats
            .iter()
            .filter(|one| one.cluster_name.len() <= NAME_LIMIT && one.cluster_name != OWN_CLUSTER);
        let (mut outcomes, mut has_changed) = (BTreeMap::<BackendName, Outcomes>::new(), false);
        for one in stats.clone() {
            let name = &one.cluster_name;
            if !self.0.contains_key(name) {
                let named = index.names.get(name).cloned().flatten();
                self.0.insert(
                    name.clone(),
                    named.map_or(Cluster::Unmapped, Cluster::Named),
                );
                has_changed = true;
            }
            let is_idle = one.upstream_locality_stats.is_empty() && one.total_dropped_requests == 0;
            if let Some(cluster) = self.0.get_mut(name).filter(|_| !is_idle) {
                let before = cluster.clone();
                add_cluster(index, config, cluster, one, &mut outcomes);
                has_changed |= *cluster != before;
            }
        }
        if self.0.len() > stats.clone().count() {
            let listed = BTreeSet::from_iter(stats.map(|one| &one.cluster_name));
            self.0.retain(|name, _| listed.contains(name));
            has_changed = true;
        }
        (outcomes, has_changed)
    }

    pub(super) fn steered(&self, index: &ClusterIndex) -> Steered {
        let (mut steered, mut by_backend) = (Steered::default(), BTreeMap::<_, Vec<_>>::new());
        for (cluster, backend) in self.mapped() {
            by_backend
                .entry(backend.clone())
                .or_default()
                .push(cluster.clone());
        }
        for (backend, names) in by_backend {
            let weight = |name: &String| match names.len() {
                1 => Some(1.0),
                _ => index.weights.get(name).copied().map(f64::from),
            };
            match names
                .iter()
                .map(weight)
                .sum::<Option<f64>>()
                .filter(|sum| *sum > 0.0)
            {
                Some(sum) => steered.clusters.extend(names.iter().map(|name| {
                    (
                        name.clone(),
                        (backend.clone(), weight(name).unwrap_or_default() / sum),
                    )
                })),
                None => drop(steered.unknown.insert(backend, names)),
            }
        }
        let unsteered = BTreeSet::from_iter(steered.unknown.keys().map(BackendName::service));
        steered
            .clusters
            .retain(|_, (backend, _)| !unsteered.contains(backend.service()));
        steered
    }

    /// Returns the clusters that map to exactly one backend.
    fn mapped(&self) -> impl Iterator<Item = (&String, &BackendName)> {
        self.0
            .iter()
            .filter_map(|(name, cluster)| Some((name, cluster.backend()?)))
    }

    pub(super) fn unmapped(&self) -> Vec<&String> {
        self.0
            .iter()
            .filter(|(_, cluster)| **cluster == Cluster::Unmapped)
            .map(|(name, _)| name)
            .collect()
    }
}

fn add_cluster(
    index: &ClusterIndex,
    config: &Fleet,
    cluster: &mut Cluster,
    stats: &ClusterStats,
    outcomes: &mut BTreeMap<BackendName, Outcomes>,
) {
    let mut add = |name: &BackendName, counts: Counts, endpoints: &[UpstreamEndpointStats]| {
        let sum = outcomes.entry(name.clone()).or_default();
        counts.add_to(sum);
        for endpoint in endpoints {
            if let Some(address) = address(endpoint) {
                sum.count_at(
                    key_of(address),
                    endpoint.total_successful_requests.min(COUNT_LIMIT),
                    endpoint.total_error_requests.min(COUNT_LIMIT),
                );
            }
        }
    };
    for locality in &stats.upstream_locality_stats {
        let endpoints = &locality.upstream_endpoint_stats;
        let service = cluster.backend().map_or_else(
            || index.service_of(&stats.cluster_name),
            BackendName::service,
        );
        let region = locality
            .locality
            .as_ref()
            .map_or("", |locality| &locality.region);
        let by_locality = config
            .services
            .get(service)
            .and_then(|service| service.backends.get(region));
        match (&*cluster, by_locality) {
            (Cluster::Named(name), None) if locality.priority == 0 => {
                add(name, Counts::of_locality(locality), endpoints);
            }
            (_, Some(backend)) => {
                add(&backend.name, Counts::of_locality(locality), endpoints);
                if cluster
                    .backend()
                    .is_none_or(|own| locality.priority == 0 && *own != backend.name)
                {
                    *cluster = Cluster::Mixed;
                }
            }
            (_, None) => {
                for endpoint in endpoints {
                    let backend = index.by_address(endpoint);
                    backend.inspect(|name| {
                        add(
                            name,
                            Counts::of_endpoint(endpoint),
                            std::slice::from_ref(endpoint),
                        );
                    });
                    cluster.saw(backend.filter(|_| locality.priority == 0));
                }
            }
        }
    }
    if let Some(name) = cluster
        .backend()
        .filter(|_| stats.total_dropped_requests > 0)
    {
        outcomes.entry(name.clone()).or_default().refused +=
            stats.total_dropped_requests.min(COUNT_LIMIT);
    }
}

impl Counts {
    fn of_locality(of: &UpstreamLocalityStats) -> Self {
        Self([
            of.total_issued_requests,
            of.total_successful_requests,
            of.total_error_requests,
            of.total_requests_in_progress,
        ])
    }

    fn of_endpoint(of: &UpstreamEndpointStats) -> Self {
        Self([
            of.total_issued_requests,
            of.total_successful_requests,
            of.total_error_requests,
            of.total_requests_in_progress,
        ])
    }

    /// Adds these counts to `sum`. Envoy counts any 5xx, reset or timeout as an error, and a 429 as
    /// a success.
    fn add_to(self, sum: &mut Outcomes) {
        let [sent, served, failed, in_flight] = self.0.map(|count| count.min(COUNT_LIMIT));
        sum.sent += sent;
        sum.served += served;
        sum.failed += failed;
        sum.in_flight += in_flight;
    }
}

#[cfg(test)]
mod tests;
