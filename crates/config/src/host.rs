//! Parses an agent's host file, which configures listeners, certificates, limits, the access log
//! and tracing. These settings differ between hosts, so they are not in the fleet file.

mod limits;
mod shown;
mod surroundings;

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use ipnet::IpNet;

use crate::{
    empty_keys,
    error::{ConfigErrors, Findings, Report},
    model::Scheme,
    read::{At, Fields},
    sections::section,
    settings::KeyPair,
    slips,
    spelling::plain_spaces,
    tree,
    values::{self, address, address_range, boolean, bytes, file, one_of, share, url},
};

pub use limits::{HostLimits, UpstreamLimits};
pub use surroundings::{Cluster, RejectionStatus};

/// The settings in an agent's host file.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct HostConfig {
    /// The addresses to listen on. If empty, the addresses from the command line are used.
    pub listeners: Vec<Listener>,
    /// The limits on connections and requests from clients.
    pub limits: HostLimits,
    /// The limits on connections to backends and on their responses.
    pub upstream: UpstreamLimits,
    /// The address ranges of the proxies whose `Forwarded` and `X-Forwarded-*` headers the agent
    /// trusts.
    pub trusted_proxies: Vec<AddressRange>,
    /// The settings of the access log, or `None` if it is off.
    pub access_log: Option<AccessLog>,
    /// The settings of request tracing. If `None`, no spans are created and trace contexts are
    /// forwarded unchanged.
    pub tracing: Option<Tracing>,
    /// The memory limit of the response cache for all services together, in bytes.
    pub cache_bytes: CacheBytes,
    /// The Kubernetes cluster that the agent runs in.
    pub kubernetes: Option<Cluster>,
    /// The DNS servers that resolve endpoint names. If empty, the system's servers are used.
    pub dns_servers: Vec<SocketAddr>,
    /// The status with which the agent rejects requests that a service cannot take.
    pub rejection_status: RejectionStatus,
    /// The addresses of the gateways in front of the agent. They are trusted proxies that choose the
    /// service, and whose requests reach it unchanged.
    pub behind_gateway: Vec<AddressRange>,
    /// The file with the secrets by which gateways prove that a request is theirs.
    pub gateway_secret_file: Option<PathBuf>,
    /// Warnings about settings in the host file that have no effect or an unexpected effect.
    pub warnings: Vec<String>,
}

/// The memory limit of the response cache, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CacheBytes(pub u64);

impl Default for CacheBytes {
    fn default() -> Self {
        Self(64 << 20)
    }
}

/// An address on which the agent accepts client connections, with the settings for those
/// connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listener {
    /// The IP address and port to listen on.
    pub address: SocketAddr,
    /// Whether connections start with a PROXY protocol v2 header.
    pub proxy_protocol: bool,
    /// The TLS settings, or `None` for plain text.
    pub tls: Option<ListenerTls>,
    /// The scheme (HTTP or HTTPS) that clients use to reach the proxy in front of this listener,
    /// which the agent reports to backends. If `None`, the scheme of the listener's own connections
    /// is reported.
    pub forwarded_proto: Option<Scheme>,
}

/// The TLS settings of a listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerTls {
    /// One or more server certificates. The client's SNI name selects one, and the first is the
    /// default.
    pub certificates: Vec<KeyPair>,
    /// Whether clients are asked for a certificate.
    pub client_auth: ClientAuth,
    /// The PEM file with the CAs that client certificates are verified against.
    pub client_ca_file: Option<PathBuf>,
}

/// Whether a listener asks clients for a certificate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ClientAuth {
    /// Clients are not asked for a certificate.
    #[default]
    None,
    /// Clients may present a certificate, which must then be valid.
    Optional,
    /// Clients must present a valid certificate.
    Required,
}

/// A range of IP addresses in CIDR notation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressRange {
    /// The base address of the range.
    pub address: IpAddr,
    /// The number of leading bits that an address must share with `address` to be in the range.
    pub prefix: u8,
}

impl AddressRange {
    /// Parses an address range written as `ADDRESS/BITS`, or as a single IP address. Returns `None`
    /// if the text is invalid.
    pub fn parse(text: &str) -> Option<Self> {
        // `IpNet`'s own parser accepts different text, such as octets with leading zeros.
        let network = match text.split_once('/') {
            Some((address, bits)) => IpNet::new(address.parse().ok()?, bits.parse().ok()?).ok()?,
            None => IpNet::from(text.parse::<IpAddr>().ok()?),
        };
        Some(Self {
            address: network.addr(),
            prefix: network.prefix_len(),
        })
    }

    /// Returns whether the range has at most 16 addresses, so that it names machines and not a network.
    pub fn is_narrow(&self) -> bool {
        self.prefix >= if self.address.is_ipv4() { 28 } else { 124 }
    }

    /// Returns whether the range contains `address`. IPv4-mapped IPv6 addresses count as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        IpNet::new(self.address, self.prefix)
            .is_ok_and(|network| network.contains(&address.to_canonical()))
    }
}

/// The settings of the access log, which has one line per request.
#[derive(Debug, Clone, PartialEq)]
pub struct AccessLog {
    /// The file to which access log lines are appended, or `None` for standard output.
    pub file: Option<PathBuf>,
    /// The share of requests that are logged, from 0 to 1. Failed requests are always logged.
    pub sample: f64,
}

/// The settings for exporting request traces.
#[derive(Debug, Clone, PartialEq)]
pub struct Tracing {
    /// The URL of the collector, which receives OTLP over gRPC, as `http://HOST:PORT`.
    pub otlp_endpoint: String,
    /// The sampling rate for requests that arrive without a trace context: the share of them that
    /// the agent traces, from 0 to 1.
    pub sample: f64,
    /// The value of the OpenTelemetry resource attribute `service.name`.
    pub service_name: String,
}

impl HostConfig {
    /// Parses a host file in YAML or JSON. `source` is the file name used in messages.
    ///
    /// # Errors
    ///
    /// Returns all errors in the file at once.
    pub fn parse(text: &str, source: &str) -> Result<Self, ConfigErrors> {
        if text.trim().is_empty() {
            let why = "the file is empty, which may mean that writing it failed: write {} for a host \
                 that needs no settings";
            return Err(ConfigErrors::single(source, 0, why.to_owned()));
        }
        let text = plain_spaces(text);
        let root = tree::read(&text, source)?;
        let report = Report::new(&text, source, false);
        let config = host(&At::root(&root, &report));
        let Findings {
            warnings, hazards, ..
        } = report.finish()?;
        hazards.check(&Default::default())?;
        Ok(Self { warnings, ..config })
    }
}

fn host(root: &At<'_>) -> HostConfig {
    let mut config = HostConfig::default();
    let Some(mut fields) = root.fields() else {
        return Default::default();
    };
    fields.skip_extensions();
    empty_keys::check(root);
    if let Some(at) = fields.get("listeners") {
        config.listeners = listeners(&at);
    }
    let mut written = Vec::new();
    section(&mut fields, "limits", |f| written = config.limits.read(f));
    section(&mut fields, "upstream", |f| config.upstream.read(f));
    fields.read("trusted_proxies", &mut config.trusted_proxies, proxies);
    section(&mut fields, "access_log", |f| {
        config.access_log = Some(access_log(f));
    });
    section(&mut fields, "tracing", |f| config.tracing = tracing(f));
    section(&mut fields, "cache", |f| {
        f.read("max_bytes", &mut config.cache_bytes.0, bytes(0..=1 << 40));
    });
    config.read_surroundings(&mut fields);
    if !config.behind_gateway.is_empty() {
        config.limits.leave_pauses_to_gateway(&written);
    }
    fields.finish();
    config
}

fn proxies(at: &At<'_>) -> Option<Vec<AddressRange>> {
    values::items(at, |at| {
        address_range(at).inspect(|range| slips::trusted_proxy(at, range))
    })
}

fn listeners(at: &At<'_>) -> Vec<Listener> {
    let items = at.items().unwrap_or_default();
    if items.is_empty() || items.len() > MAX_LISTENERS {
        at.error(format_args!(
            "{} listeners: use 1 to {MAX_LISTENERS}",
            items.len()
        ));
    }
    let mut read: Vec<Listener> = Vec::new();
    for item in &items {
        let Some(listener) = listener(item) else {
            continue;
        };
        let known =
            |other: &Listener| other.address == listener.address && listener.address.port() != 0;
        if read.iter().any(known) {
            item.error(format_args!("{} is in the list twice", listener.address));
        }
        read.push(listener);
    }
    read
}

/// The maximum number of listeners. It is limited because each listener needs one socket per core.
const MAX_LISTENERS: usize = 100;

fn listener(at: &At<'_>) -> Option<Listener> {
    let mut fields = at.fields()?;
    let mut place = None;
    if !fields.read("address", &mut place, |at| address(at).map(Some)) {
        at.error("address is missing: give IP:PORT, for example 0.0.0.0:8443");
    }
    let mut proxy_protocol = false;
    fields.read("proxy_protocol", &mut proxy_protocol, boolean);
    let mut tls = None;
    section(&mut fields, "tls", |f| tls = Some(listener_tls(f)));
    let mut forwarded_proto = None;
    let schemes = [("http", Scheme::Http), ("https", Scheme::Https)];
    fields.read("forwarded_proto", &mut forwarded_proto, |at| {
        one_of(&schemes)(at).map(Some)
    });
    fields.finish();
    Some(Listener {
        address: place?,
        proxy_protocol,
        tls,
        forwarded_proto,
    })
}

fn listener_tls(fields: &mut Fields<'_>) -> ListenerTls {
    let mut certificates = Vec::new();
    let given = fields.read("certificates", &mut certificates, |at| {
        values::items(at, key_pair)
    });
    if certificates.is_empty() {
        let why = "certificates is missing: give one or more, for example \
                   [{cert_file: /etc/rampmeter/tls.pem, key_file: /etc/rampmeter/tls.key}]";
        if !given {
            fields.at.error(why);
        }
    }
    let mut client_auth = ClientAuth::None;
    let ways = [
        ("none", ClientAuth::None),
        ("optional", ClientAuth::Optional),
        ("required", ClientAuth::Required),
    ];
    fields.read("client_auth", &mut client_auth, one_of(&ways));
    let mut client_ca_file = None;
    fields.read("client_ca_file", &mut client_ca_file, |at| {
        file(at).map(Some)
    });
    match (client_auth, &client_ca_file) {
        (ClientAuth::None, Some(_)) => fields.at.error(
            "client_ca_file has no effect while client_auth is none: use optional or required",
        ),
        (ClientAuth::Optional | ClientAuth::Required, None) => fields.at.error(
            "client_ca_file is missing: client certificates cannot be verified without a CA",
        ),
        _ => {}
    }
    ListenerTls {
        certificates,
        client_auth,
        client_ca_file,
    }
}

fn key_pair(at: &At<'_>) -> Option<KeyPair> {
    let mut fields = at.fields()?;
    let mut cert_file = None;
    let mut key_file = None;
    for (key, into) in [("cert_file", &mut cert_file), ("key_file", &mut key_file)] {
        if !fields.read(key, into, |at| file(at).map(Some)) {
            at.error(format_args!(
                "{key} is missing: give the path of a PEM file"
            ));
        }
    }
    fields.finish();
    Some(KeyPair {
        cert_file: cert_file?,
        key_file: key_file?,
    })
}

fn access_log(fields: &mut Fields<'_>) -> AccessLog {
    let mut log = AccessLog {
        file: None,
        sample: 1.0,
    };
    fields.read("file", &mut log.file, |at| match at.text()? {
        "-" => Some(None),
        _ => file(at).map(Some),
    });
    fields.read("sample", &mut log.sample, share);
    log
}

fn tracing(fields: &mut Fields<'_>) -> Option<Tracing> {
    let mut endpoint = None;
    if !fields.read("otlp_endpoint", &mut endpoint, |at| url(at).map(Some)) {
        let why = "otlp_endpoint is missing: give the collector, for example http://127.0.0.1:4317";
        fields.at.error(why);
    }
    let mut tracing = Tracing {
        otlp_endpoint: String::new(),
        sample: 0.01,
        service_name: "rampmeter-gateway".to_owned(),
    };
    fields.read("sample", &mut tracing.sample, share);
    fields.read("service_name", &mut tracing.service_name, |at| {
        at.text().map(str::to_owned)
    });
    Some(Tracing {
        otlp_endpoint: endpoint?,
        ..tracing
    })
}
