//! The lines that make an Envoy report and obey.

use std::fmt;

/// The lines to add to an Envoy's bootstrap, as YAML. They end within `static_resources.clusters`.
#[derive(Clone)]
pub struct EnvoyBootstrap {
    pop: String,
    host: String,
    port: u16,
    /// The join token, and the file with the fleet's authorities.
    tls: Option<(String, String)>,
}

impl EnvoyBootstrap {
    /// For an Envoy at this POP, and a control plane that takes plain text from it.
    pub fn new(pop: &str, host: &str, port: u16) -> Self {
        Self {
            pop: pop.to_owned(),
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
            tls: None,
        }
    }

    /// The same over TLS, with a join token and the file that has the fleet's authorities.
    #[must_use]
    pub fn with_tls(self, token: String, authorities: String) -> Self {
        Self {
            tls: Some((token, authorities)),
            ..self
        }
    }
}

/// The join token is a secret.
impl fmt::Debug for EnvoyBootstrap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EnvoyBootstrap")
            .field("pop", &self.pop)
            .field("host", &self.host)
            .field("port", &self.port)
            .finish_non_exhaustive()
    }
}

/// As a string of YAML.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

impl fmt::Display for EnvoyBootstrap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (pop, host, port) = (quoted(&self.pop), quoted(&self.host), self.port);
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
  - {{name: rampmeter, rtds_layer: {{name: rampmeter, rtds_config: {{initial_fetch_timeout: 0.5s, api_config_source: *rampmeter}}}}}}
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
        // Agents have certificates of the same authority, so the name must be checked.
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
