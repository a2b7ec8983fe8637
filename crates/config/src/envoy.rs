//! Generates the bootstrap configuration that makes an Envoy send load reports to the control plane
//! and apply its decisions.

use std::fmt;

/// The YAML lines that connect an Envoy to the control plane when added to its bootstrap
/// configuration. The lines end inside `static_resources.clusters`, so that more clusters can
/// follow.
#[derive(Clone)]
pub struct EnvoyBootstrap {
    pop: String,
    host: String,
    port: u16,
    /// The join token with which Envoy authenticates to the control plane, and the path of the
    /// fleet's CA certificates. `None` if TLS is not used.
    tls: Option<(String, String)>,
}

impl EnvoyBootstrap {
    /// Creates the configuration for an Envoy in `pop` that connects to the control plane without
    /// TLS.
    pub fn new(pop: &str, host: &str, port: u16) -> Self {
        Self {
            pop: pop.to_owned(),
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
            tls: None,
        }
    }

    /// Makes Envoy connect to the control plane over TLS. `token` is the join token with which
    /// Envoy authenticates, and `authorities` is the path of the fleet's CA certificates.
    #[must_use]
    pub fn with_tls(self, token: String, authorities: String) -> Self {
        Self {
            tls: Some((token, authorities)),
            ..self
        }
    }
}

/// Omits the join token, which is a secret.
impl fmt::Debug for EnvoyBootstrap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EnvoyBootstrap")
            .field("pop", &self.pop)
            .field("host", &self.host)
            .field("port", &self.port)
            .finish_non_exhaustive()
    }
}

/// Quotes text as a YAML string.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

impl fmt::Display for EnvoyBootstrap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pop = quoted(&self.pop);
        let host = quoted(&self.host);
        let port = self.port;
        write!(
            f,
            "\
# --service-node NAME gives each Envoy a name of its own.
node: {{id: envoy, cluster: edge, locality: {{region: {pop}}}}}
cluster_manager:
  load_stats_config: &rampmeter
    api_type: GRPC
    set_node_on_first_message_only: true
    grpc_services:
    - envoy_grpc: {{cluster_name: rampmeter, retry_policy: {{retry_back_off: {{base_interval: 0.5s, max_interval: 2s}}}}}}
"
        )?;
        if let Some((token, _)) = &self.tls {
            let value = quoted(&format!("Bearer {token}"));
            writeln!(
                f,
                "      initial_metadata: [{{key: authorization, value: {value}}}]"
            )?;
        }
        write!(
            f,
            "\
layered_runtime:
  layers:
  - {{name: rampmeter, rtds_layer: {{name: rampmeter, rtds_config: {{initial_fetch_timeout: 5s, api_config_source: *rampmeter}}}}}}
  - {{name: admin, admin_layer: {{}}}}
static_resources:
  clusters:
  - name: rampmeter
    type: LOGICAL_DNS
    dns_lookup_family: V4_PREFERRED
    load_assignment: {{cluster_name: rampmeter, endpoints: [{{lb_endpoints: [{{endpoint: {{address: {{socket_address: {{address: {host}, port_value: {port}}}}}}}}}]}}]}}
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        \"@type\": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: {{http2_protocol_options: {{connection_keepalive: {{interval: 2s, timeout: 3s}}}}}}
"
        )?;
        let Some((_, authorities)) = &self.tls else {
            return Ok(());
        };
        // Make Envoy verify the name in the control plane's certificate. Checking the CA alone is
        // not enough, because agents have certificates from the same CA.
        let kind = if self.host.parse::<std::net::IpAddr>().is_ok() {
            "IP_ADDRESS"
        } else {
            "DNS"
        };
        let authorities = quoted(authorities);
        write!(
            f,
            "    transport_socket:
      name: envoy.transport_sockets.tls
      typed_config:
        \"@type\": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
        common_tls_context:
          alpn_protocols: [h2]
          tls_params: {{tls_maximum_protocol_version: TLSv1_3}}
          validation_context:
            trusted_ca: {{filename: {authorities}}}
            match_typed_subject_alt_names: [{{san_type: {kind}, matcher: {{exact: {host}}}}}]
"
        )
    }
}
