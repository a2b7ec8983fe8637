//! Reads the host file's keys for discovering endpoints, and for running behind a gateway.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use fleet_rules::ids::RegionName;

use super::{AddressRange, HostConfig};
use crate::{
    access::{http_url, is_private},
    diff::{branch, given, leaf, list, list_settings},
    read::{At, Fields},
    sections::section,
    values::{file, items, whole},
};

/// The directory in which Kubernetes mounts a pod's service account credentials.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The status with which an agent rejects requests that a service cannot take.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RejectionStatus {
    /// HTTP 503, or gRPC `UNAVAILABLE`.
    #[default]
    Unavailable = 503,
    /// HTTP 429, or gRPC `RESOURCE_EXHAUSTED`. A gateway in front of the agent does not normally
    /// count this status as a failure of the agent.
    TooManyRequests = 429,
}

/// The settings for connecting to a Kubernetes cluster's API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cluster {
    /// The region in the fleet file that this cluster corresponds to.
    pub region: RegionName,
    /// The URL of the API server. If `None`, it is taken from the pod's environment variables.
    pub api_server: Option<String>,
    /// The file with the API server's CA certificate.
    pub ca_file: PathBuf,
    /// The file with the bearer token that authenticates the agent to the Kubernetes API. The file
    /// is reread for each API call.
    pub token_file: PathBuf,
}

impl HostConfig {
    /// Returns those of this module's settings that differ from their defaults, for display.
    pub(super) fn surroundings(&self) -> Vec<(String, String)> {
        let kubernetes = self.kubernetes.as_ref().map(|cluster| {
            given([
                ("region", Some(leaf(&cluster.region))),
                ("api_server", cluster.api_server.as_ref().map(leaf)),
                ("ca_file", Some(leaf(cluster.ca_file.display()))),
                ("token_file", Some(leaf(cluster.token_file.display()))),
            ])
        });
        let servers = &self.dns_servers;
        let dns = (!servers.is_empty()).then(|| branch([("servers", leaf(list(servers)))]));
        let status = self.rejection_status;
        let status = (status != RejectionStatus::default()).then(|| leaf(status as u16));
        let gateways = self.behind_gateway.iter();
        let gateways =
            Vec::from_iter(gateways.map(|one| format!("{}/{}", one.address, one.prefix)));
        list_settings(&given([
            (
                "behind_gateway",
                (!gateways.is_empty()).then(|| leaf(list(&gateways))),
            ),
            (
                "gateway_secret_file",
                self.gateway_secret_file
                    .as_ref()
                    .map(|path| leaf(path.display())),
            ),
            ("kubernetes", kubernetes),
            ("dns", dns),
            ("rejection_status", status),
        ]))
    }

    pub(super) fn read_surroundings(&mut self, fields: &mut Fields<'_>) {
        self.kubernetes = fields.optional("kubernetes", cluster);
        section(fields, "dns", |dns| {
            dns.read("servers", &mut self.dns_servers, |at| items(at, server));
        });
        fields.read(
            "rejection_status",
            &mut self.rejection_status,
            rejection_status,
        );
        let has_secret = fields.read("gateway_secret_file", &mut self.gateway_secret_file, |at| {
            file(at).map(Some)
        });
        fields.read("behind_gateway", &mut self.behind_gateway, |at| {
            gateways(at, has_secret)
        });
        if has_secret && !fields.has("behind_gateway") {
            fields
                .at
                .error("gateway_secret_file needs behind_gateway: list the gateways' addresses");
        }
    }
}

/// Parses the gateways' addresses. A wide range, such as a pod network, also contains other clients, so
/// an address in it proves nothing.
fn gateways(at: &At<'_>, has_secret: bool) -> Option<Vec<AddressRange>> {
    let ranges = super::proxies(at)?;
    if !has_secret && !ranges.iter().all(AddressRange::is_narrow) {
        at.error(
            "any client in a range of more than 16 addresses could pose as a gateway: list the \
             gateways' own addresses, or set gateway_secret_file",
        );
    }
    Some(ranges)
}

fn rejection_status(at: &At<'_>) -> Option<RejectionStatus> {
    match whole(at) {
        Some(429) => Some(RejectionStatus::TooManyRequests),
        Some(503) => Some(RejectionStatus::Unavailable),
        _ => at.refuse("a rejection status", "use 429 or 503"),
    }
}

fn cluster(at: &At<'_>) -> Option<Cluster> {
    let mut fields = at.fields()?;
    let region = fields.required("region", "region: us-east", |at| {
        RegionName::new(at.text()?)
            .inspect_err(|error| at.error(error))
            .ok()
    });
    let api_server = fields.optional("api_server", |at| match http_url(at)? {
        url if is_private(&url) => Some(url.trim_end_matches('/').to_owned()),
        _ => at.refuse(
            "an API server's URL",
            "use https://; http:// is for localhost only",
        ),
    });
    let mounted = |name: &str| PathBuf::from(SERVICE_ACCOUNT).join(name);
    let ca_file = fields
        .optional("ca_file", file)
        .unwrap_or(mounted("ca.crt"));
    let token_file = fields
        .optional("token_file", file)
        .unwrap_or(mounted("token"));
    fields.finish();
    Some(Cluster {
        region: region?,
        api_server,
        ca_file,
        token_file,
    })
}

fn server(at: &At<'_>) -> Option<SocketAddr> {
    let text = at.text()?;
    let without_port = || Some(SocketAddr::new(text.parse::<IpAddr>().ok()?, 53));
    let address = text.parse().ok().or_else(without_port);
    address.or_else(|| {
        at.refuse(
            "a DNS server",
            "use IP or IP:PORT, for example 127.0.0.1:8600",
        )
    })
}
