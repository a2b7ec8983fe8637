//! The lines that make an Envoy report and obey.

use std::{fmt, time::SystemTime};

use identity::{Claims, JoinToken};

use crate::{Failure, Io, cli::Envoy};

/// A token that ends sooner was probably made for agents, which need it only once.
const SHORT_LIVED_DAYS: u64 = 30;

/// The lines to add to an Envoy's bootstrap, as YAML. They end within `static_resources.clusters`.
#[derive(Debug, Clone)]
pub struct Bootstrap {
    pop: String,
    host: String,
    port: u16,
    /// The join token, and the file with the fleet's authorities.
    tls: Option<(String, String)>,
}

impl Bootstrap {
    /// For an Envoy at this POP, and a control plane that takes plain text from it.
    pub fn new(pop: &str, host: &str, port: u16) -> Self {
        Self {
            pop: pop.to_owned(),
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
            tls: None,
        }
    }
}

/// As a string of YAML.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

impl fmt::Display for Bootstrap {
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

/// A join token, and the control planes that follow its `@`.
#[derive(Clone)]
pub(crate) struct Invitation {
    text: String,
    token: JoinToken,
    hosts: Option<String>,
}

/// The text is a secret.
impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.token.fmt(f)
    }
}

impl Invitation {
    /// Reads `TOKEN@HOST:PORT`, or the whole line of `rampctl join create`.
    fn parse(given: &str) -> Result<Self, String> {
        let word = given
            .split_whitespace()
            .find(|word| word.starts_with(JoinToken::KIND))
            .unwrap_or_default();
        let (text, hosts) = word
            .split_once('@')
            .map_or((word, None), |(text, hosts)| (text, Some(hosts)));
        let (token, _) = JoinToken::unchecked(text).map_err(|error| error.to_string())?;
        if token.uses.is_some() {
            return Err("Envoys cannot be counted: make their token without --uses".to_owned());
        }
        Ok(Self {
            text: text.to_owned(),
            token,
            hosts: hosts.map(str::to_owned),
        })
    }
}

pub(crate) fn run(control_planes: &str, io: &mut Io<'_>, command: Envoy) -> Result<(), Failure> {
    let Envoy::Bootstrap {
        pop,
        join,
        trusted_ca,
    } = command;
    let refused = |why: String| Failure::Refused(format!("--join: {why}"));
    let invitation = join
        .as_deref()
        .map(Invitation::parse)
        .transpose()
        .map_err(refused)?;
    if invitation.is_none() && control_planes.starts_with("https://") {
        return Err(Failure::Refused(
            "an https:// control plane needs --join and --trusted-ca".to_owned(),
        ));
    }
    let all = invitation
        .as_ref()
        .and_then(|invitation| invitation.hosts.as_deref())
        .unwrap_or(control_planes);
    let first = all
        .split(',')
        .next()
        .unwrap_or_default()
        .trim_end_matches('/');
    let first = first.rsplit("://").next().unwrap_or_default();
    let address = first
        .rsplit_once(':')
        .and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) =
        address.ok_or_else(|| Failure::Refused(format!("{first:?} is no HOST:PORT")))?;
    if all.contains(',') {
        io.warn(&format!("an Envoy uses one address, {first}: let that name or a load balancer lead to any replica"))?;
    }
    let of_token = invitation
        .as_ref()
        .map(|invitation| invitation.token.pop.to_string());
    let mut bootstrap = Bootstrap::new(&of_token.or(pop).unwrap_or_default(), host, port);
    if let Some((invitation, authorities)) = invitation.zip(trusted_ca) {
        let left = invitation
            .token
            .until
            .duration_since(SystemTime::now())
            .unwrap_or_default();
        if left.as_secs() < SHORT_LIVED_DAYS * 24 * 3600 {
            io.warn(&format!(
                "Envoys are refused when this token ends, in {} h: make one with --ttl 365d",
                left.as_secs().div_ceil(3600)
            ))?;
        }
        bootstrap.tls = Some((invitation.text, authorities));
    }
    io.print(&bootstrap.to_string())
}
