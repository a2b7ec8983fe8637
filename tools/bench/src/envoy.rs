//! Runs Envoy with a typical configuration for one backend: a timeout, retries, and outlier
//! detection on every kind of failure.

use std::{
    env,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use anyhow::Context;
use e2e::Process;
use serde_json::{Value, json};

use crate::machine::{free_address, listens, on_the_gateways_core};

/// The settings of an Envoy.
#[derive(Debug, Clone, Copy, Default)]
pub struct Setup<'a> {
    /// The backend. Without one, Envoy responds to every request with 503.
    pub backend: Option<SocketAddr>,
    /// The PEM file with the certificate and key, or `None` for plain HTTP.
    pub identity: Option<&'a Path>,
}

/// A running Envoy.
#[derive(Debug)]
pub struct Envoy {
    /// The Envoy process.
    pub process: Process,
    /// The address that clients connect to.
    pub address: SocketAddr,
}

/// Returns the path of the Envoy executable from the `ENVOY` environment variable.
pub fn program() -> Option<PathBuf> {
    env::var_os("ENVOY").map(PathBuf::from)
}

impl Envoy {
    /// Starts Envoy, writing its configuration to `dir`.
    ///
    /// # Errors
    /// Fails if `ENVOY` does not name an Envoy executable, or Envoy does not start.
    pub async fn start(name: &str, setup: &Setup<'_>, dir: &Path) -> anyhow::Result<Self> {
        let program = program().context("set ENVOY to the path of an Envoy")?;
        let address = free_address()?;
        let file = dir.join(format!("{name}.json"));
        std::fs::write(&file, format!("{:#}", config(address, setup)))?;
        let mut command = on_the_gateways_core(&program);
        command.arg("-c").arg(&file).args([
            "--concurrency",
            "1",
            "--disable-hot-restart",
            "--log-level",
            "error",
            "--use-dynamic-base-id",
        ]);
        let mut process = Process::start(name, &mut command)?;
        listens(&mut process, address).await?;
        Ok(Self { process, address })
    }
}

fn config(listen: SocketAddr, setup: &Setup<'_>) -> Value {
    let address = |at: &SocketAddr| json!({"socket_address": {"address": at.ip().to_string(), "port_value": at.port()}});
    let endpoint =
        |at: SocketAddr| json!({"lb_endpoints": [{"endpoint": {"address": address(&at)}}]});
    let endpoints = Vec::from_iter(setup.backend.map(endpoint));
    let limits = json!({
        "max_connections": 4096, "max_pending_requests": 4096, "max_requests": 4096, "max_retries": 8
    });
    let manager = json!({
        "@type": "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "in",
        "use_remote_address": true,
        "via": "1.1 envoy",
        "route_config": {"virtual_hosts": [{"name": "v", "domains": ["*"], "routes": [route(setup)]}]},
        "http_filters": [{
            "name": "envoy.filters.http.router",
            "typed_config": {"@type": "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router"},
        }],
    });
    let mut chain = json!({"filters": [{
        "name": "envoy.filters.network.http_connection_manager", "typed_config": manager,
    }]});
    if let Some(file) = setup.identity {
        let pem = json!({"filename": file});
        chain["transport_socket"] = json!({
            "name": "envoy.transport_sockets.tls",
            "typed_config": {
                "@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext",
                "common_tls_context": {"tls_certificates": [{"certificate_chain": pem, "private_key": pem}]},
            },
        });
    }
    json!({"static_resources": {
        "listeners": [{"name": "l", "address": address(&listen), "filter_chains": [chain]}],
        "clusters": [{
            "name": "pay",
            "type": "STATIC",
            "connect_timeout": "1s",
            "load_assignment": {"cluster_name": "pay", "endpoints": endpoints},
            "circuit_breakers": {"thresholds": [limits]},
            "common_lb_config": {"healthy_panic_threshold": {"value": 0}},
            "outlier_detection": {
                "consecutive_5xx": 5, "consecutive_gateway_failure": 5,
                "enforcing_consecutive_gateway_failure": 100,
                "interval": "1s", "base_ejection_time": "30s", "max_ejection_percent": 100,
            },
        }],
    }})
}

fn route(setup: &Setup<'_>) -> Value {
    let all = json!({"prefix": "/"});
    if setup.backend.is_none() {
        return json!({"match": all, "direct_response": {"status": 503}});
    }
    let retries = json!({"retry_on": "5xx,reset,connect-failure", "num_retries": 2});
    json!({"match": all, "route": {"cluster": "pay", "timeout": "15s", "retry_policy": retries}})
}
