//! Reads the host file's keys for discovering endpoints, and for running behind a gateway.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use fleet_rules::ids::RegionName;

use super::AddressRange;
use crate::{
    access::{http_url, is_private},
    diff::leaf,
    keys::kind::{Kind, STRING, custom, file, plain},
    read::At,
    values::{self, whole},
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

section! {
    /// The settings for connecting to a Kubernetes cluster's API.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Cluster(s, k) {
        region: RegionName = RegionName::new("region").expect("a valid name") =>
            plain(values::region, STRING).required("give it, for example region: us-east"), AdminOnly,
            "The region in the fleet file that this cluster corresponds to.";
        api_server: Option<String> = None => plain(api_server, STRING).optional(), AdminOnly,
            "The URL of the Kubernetes API server. Default: the server given in the pod's environment variables.";
        ca_file: PathBuf = PathBuf::from(SERVICE_ACCOUNT).join("ca.crt") => file(), AdminOnly,
            "A file with the CA certificate of the API server. Default: the CA certificate of the pod's service \
             account.";
        token_file: PathBuf = PathBuf::from(SERVICE_ACCOUNT).join("token") => file(), AdminOnly,
            "A file with the bearer token for the API server. The agent reads the file again for each call. Default: \
             the token of the pod's service account.";
    }
}

table! {
    pub(super) fn dns(s: Vec<SocketAddr>, k) {
        servers, in *s => plain(server, STRING).items(), AdminOnly,
            "The DNS servers to query, each written as `IP` or `IP:PORT`. Default: the system's DNS servers.";
    }
}

/// The gateways' addresses. A wide range, such as a pod network, also contains other clients, so an address in it proves
/// nothing.
pub(super) fn gateways<'k>(has_secret: bool) -> Kind<'k, Vec<AddressRange>> {
    super::proxies().shown_if_set().inspect(move |at, ranges| {
        if !has_secret && !ranges.iter().all(AddressRange::is_narrow) {
            at.error(
                "any client in a range of more than 16 addresses could pose as a gateway: list the \
             gateways' own addresses, or set gateway_secret_file",
            );
        }
    })
}

pub(super) fn rejection_status<'k>() -> Kind<'k, RejectionStatus> {
    let parse = |at: &At<'_>| match whole(at) {
        Some(429) => Some(RejectionStatus::TooManyRequests),
        Some(503) => Some(RejectionStatus::Unavailable),
        _ => at.refuse("a rejection status", "use 429 or 503"),
    };
    custom(parse, r#""enum": [429, 503]"#)
        .shown(|status| Some(leaf(*status as u16)))
        .shown_if_set()
}

fn api_server(at: &At<'_>) -> Option<String> {
    match http_url(at)? {
        url if is_private(&url) => Some(url.trim_end_matches('/').to_owned()),
        _ => at.refuse(
            "an API server's URL",
            "use https://; http:// is for localhost only",
        ),
    }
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
