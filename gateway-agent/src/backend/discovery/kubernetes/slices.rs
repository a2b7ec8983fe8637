//! Tracks the EndpointSlices of a Kubernetes Service and derives the list of endpoints from them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use agent_core::fleet::discovery::Finding;
use fleet_config::KubernetesService;
use serde::{Deserialize, de::IgnoredAny};

/// The maximum number of EndpointSlices tracked for one Service. By default, each slice holds up to
/// 100 pods.
const MAX_SLICES: usize = 10_000;

#[derive(Debug, Default)]
pub(super) struct Slices {
    by_name: BTreeMap<String, Slice>,
    version: String,
}

/// One event from a Kubernetes watch, sent as a line of JSON.
#[derive(Debug, Deserialize)]
#[serde(tag = "type", content = "object", rename_all = "UPPERCASE")]
pub(super) enum Event {
    Added(Slice),
    Modified(Slice),
    Deleted(Slice),
    Bookmark(Slice),
    Error(IgnoredAny),
}

#[derive(Debug, Deserialize)]
struct List {
    metadata: Metadata,
    items: Option<Vec<Slice>>,
}

/// A Kubernetes EndpointSlice, which lists some of a Service's pods and their ports. The list
/// fields are optional because Kubernetes sends `null` for an empty list.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Slice {
    metadata: Metadata,
    address_type: Option<String>,
    endpoints: Option<Vec<Pod>>,
    ports: Option<Vec<Port>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: String,
    resource_version: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Pod {
    /// The pod's IP addresses. They all lead to the same pod, so only the first is used.
    addresses: Vec<String>,
    conditions: Conditions,
}

/// A pod's readiness conditions. If Kubernetes omits a condition, it defaults to the value for a
/// ready pod.
#[derive(Debug, Default, Deserialize)]
struct Conditions {
    ready: Option<bool>,
    serving: Option<bool>,
    terminating: Option<bool>,
}

#[derive(Debug, Deserialize)]
struct Port {
    name: Option<String>,
    port: Option<u16>,
    protocol: Option<String>,
}

impl Slices {
    pub(super) fn from_list(json: &[u8]) -> serde_json::Result<Self> {
        let list: List = serde_json::from_slice(json)?;
        let mut slices = Self::default();
        for slice in list.items.into_iter().flatten() {
            slices.apply(Event::Added(slice));
        }
        slices.version = list.metadata.resource_version;
        Ok(slices)
    }

    /// Returns the resource version from which to resume watching.
    pub(super) fn version(&self) -> &str {
        &self.version
    }

    pub(super) fn apply(&mut self, event: Event) {
        let (Event::Added(slice)
        | Event::Modified(slice)
        | Event::Deleted(slice)
        | Event::Bookmark(slice)) = &event
        else {
            return;
        };
        self.version.clone_from(&slice.metadata.resource_version);
        match event {
            Event::Added(slice) | Event::Modified(slice) => {
                if self.by_name.len() < MAX_SLICES
                    || self.by_name.contains_key(&slice.metadata.name)
                {
                    self.by_name.insert(slice.metadata.name.clone(), slice);
                }
            }
            Event::Deleted(slice) => drop(self.by_name.remove(&slice.metadata.name)),
            Event::Bookmark(_) | Event::Error(_) => {}
        }
    }

    /// Returns the addresses of the ready pods or, if none is ready, of the terminating pods that
    /// are still serving.
    pub(super) fn finding(&self, service: &KubernetesService) -> Finding {
        // A dual-stack Service lists each pod twice, so use only one address family.
        let of_family = |family: &str| {
            let slices = self.by_name.values();
            Vec::from_iter(slices.filter(|slice| slice.address_type.as_deref() == Some(family)))
        };
        let Some(mut slices) = ["IPv4", "IPv6"]
            .into_iter()
            .map(of_family)
            .filter(|all| !all.is_empty())
            .min_by_key(|all| all.iter().all(|slice| slice.pods().next().is_none()))
        else {
            return Finding::Unusable(
                "the Service has no EndpointSlice: check its name and namespace".to_owned(),
            );
        };
        slices.retain(|slice| slice.pods().next().is_some());
        let wanted = service.port.as_deref();
        if !slices.is_empty() && slices.iter().all(|slice| slice.port(wanted).is_none()) {
            let ports = slices.iter().flat_map(|slice| slice.tcp_ports());
            let ports = BTreeSet::from_iter(
                ports.map(|(name, number)| format!("{name} {number}").trim().to_owned()),
            );
            let ports = Vec::from_iter(ports).join(", ");
            return Finding::Unusable(format!(
                "kubernetes.port must be one of the ports of the Service's pods: {ports}"
            ));
        }
        let addresses = |is_used: fn(&Conditions) -> bool| {
            let pods = slices.iter().flat_map(|slice| {
                let port = slice.port(wanted);
                slice.pods().filter_map(move |pod| {
                    let ip = pod.addresses.first().filter(|_| is_used(&pod.conditions))?;
                    Some(SocketAddr::new(ip.parse().ok()?, port?))
                })
            });
            Vec::from_iter(pods)
        };
        let mut used = addresses(|pod| pod.ready != Some(false));
        if used.is_empty() {
            used = addresses(|pod| pod.serving != Some(false) && pod.terminating == Some(true));
        }
        Finding::of(service.scheme, used)
    }
}

impl Slice {
    fn pods(&self) -> impl Iterator<Item = &Pod> {
        self.endpoints.iter().flatten()
    }

    fn tcp_ports(&self) -> impl Iterator<Item = (&str, u16)> {
        let ports = self.ports.iter().flatten();
        let tcp = ports.filter(|port| {
            port.protocol
                .as_deref()
                .is_none_or(|protocol| protocol == "TCP")
        });
        tcp.filter_map(|port| Some((port.name.as_deref().unwrap_or_default(), port.port?)))
    }

    /// Returns the number of the TCP port whose name or number is `wanted`. If `wanted` is `None`,
    /// returns the EndpointSlice's TCP port provided that it has exactly one. The port is looked up
    /// for each slice, because port numbers can differ between slices.
    fn port(&self, wanted: Option<&str>) -> Option<u16> {
        let is_wanted = |(name, number): &(&str, u16)| {
            wanted.is_none_or(|wanted| wanted == *name || wanted.parse() == Ok(*number))
        };
        let mut ports = self.tcp_ports().filter(is_wanted);
        let (_, number) = ports.next()?;
        (wanted.is_some() || ports.next().is_none()).then_some(number)
    }
}

#[cfg(test)]
mod tests;
