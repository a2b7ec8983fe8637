//! Checks which Envoy clusters an owner's change would map to its backends.
//!
//! Whoever owns a backend can make Envoys reject the requests of the clusters mapped to it, so an
//! owner must not claim another owner's cluster. The fleet file does not list all clusters, so even
//! a name that appears nowhere in the file may belong to another service.

use std::{
    collections::{BTreeSet, HashMap},
    net::{IpAddr, SocketAddr},
};

use super::{Change, grant_key, whose};
use crate::model::{Backend, Service};

/// Returns the Envoy cluster names of a service's backends, both explicit and default ones.
fn clusters(service: &Service) -> impl Iterator<Item = String> {
    let backends = service.backends.values();
    backends.flat_map(|backend| {
        backend
            .named_clusters()
            .cloned()
            .chain(backend.usual_clusters())
    })
}

/// Returns the IP addresses and ports of a service's endpoints. An Envoy cluster with one of these
/// addresses can be mapped to the service automatically.
fn addresses(service: &Service) -> impl Iterator<Item = SocketAddr> {
    let endpoints = service.backends.values().flat_map(|one| &one.endpoints);
    endpoints.filter_map(|one| Some((one.host.parse::<IpAddr>().ok()?, one.port).into()))
}

impl Change<'_> {
    fn is_granted_cluster(&self, cluster: &str) -> bool {
        let mut patterns = self.grants().flat_map(|owner| &owner.envoy_clusters);
        patterns.any(|pattern| match pattern.strip_suffix('*') {
            Some(start) => cluster.starts_with(start),
            None => cluster == pattern,
        })
    }

    /// Rejects a change that claims an Envoy cluster name which another owner's service uses. Also
    /// rejects a newly listed cluster name unless an admin has granted it.
    pub(super) fn foreign_clusters(&self) -> Vec<String> {
        let in_use = BTreeSet::from_iter(self.own_live().flat_map(clusters));
        let mut of_others = HashMap::new();
        for (name, other) in self.others() {
            of_others.extend(clusters(other).map(|cluster| (cluster, (name, other))));
        }
        let found = self.own_changed().filter_map(|(name, service)| {
            let mut new = clusters(service).filter(|cluster| !in_use.contains(cluster));
            if let Some((cluster, (other_name, other))) =
                new.find_map(|one| of_others.get_key_value(&one))
            {
                let other = whose(other_name, other);
                return Some(format!(
                    "services.{name} claims the Envoy cluster {cluster} of {other}"
                ));
            }
            let cluster = service.backends.values().find_map(|backend| {
                backend.named_clusters().find(|cluster| {
                    !in_use.contains(*cluster)
                        && !backend.usual_clusters().contains(cluster)
                        && !self.is_granted_cluster(cluster)
                })
            })?;
            Some(format!(
                "services.{name} names the Envoy cluster {cluster}, which is not under {}",
                grant_key(service, "envoy_clusters")
            ))
        });
        found.collect()
    }

    /// Rejects a team's change if it would alter how Envoy clusters are automatically mapped to
    /// backends. That can happen in two ways:
    ///
    /// * A new service would control any cluster named `SERVICE-REGION`.
    /// * A service adds an endpoint address that another owner uses. Clusters would no longer be
    ///   mapped by that address, because a shared address maps to neither backend.
    pub(super) fn implicit_clusters(&self) -> Vec<String> {
        let in_use = BTreeSet::from_iter(self.own_live().flat_map(addresses));
        let mut of_others = HashMap::new();
        for (name, other) in self.others() {
            of_others.extend(addresses(other).map(|address| (address, (name, other))));
        }
        let is_granted = |backend: &Backend| {
            backend
                .usual_clusters()
                .iter()
                .any(|cluster| self.is_granted_cluster(cluster))
        };
        let mut all = Vec::new();
        for (name, service) in self.own_changed() {
            let is_new = !self.live.services.contains_key(name);
            if let Some(backend) = service
                .backends
                .values()
                .find(|one| is_new && !is_granted(one))
            {
                let [cluster, ..] = backend.usual_clusters();
                all.push(format!(
                    "services.{name} is new and would control any Envoy cluster named {cluster}: have an admin list that name under {}",
                    grant_key(service, "envoy_clusters")
                ));
            }
            let mut new = addresses(service).filter(|address| !in_use.contains(address));
            if let Some((address, (other_name, other))) =
                new.find_map(|one| of_others.get_key_value(&one))
            {
                all.push(format!(
                    "services.{name} shares {address} with {}, whose Envoy clusters could then \
                     no longer be identified by that address",
                    whose(other_name, other)
                ));
            }
        }
        all
    }
}
