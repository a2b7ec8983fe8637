//! Parses an agent's host file, which configures listeners, certificates, limits, the access log
//! and tracing. These settings differ between hosts, so they are not in the fleet file.

mod limits;
mod surroundings;

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use ipnet::IpNet;

use crate::{
    diff::{branch, leaf, list_settings},
    empty_keys,
    error::{ConfigErrors, Findings, Report},
    keys::{
        self, Keys,
        kind::{Kind, boolean, bytes, custom, file, one_of, plain, section, share, text},
    },
    model::{SCHEMES, Scheme},
    read::At,
    settings::KeyPair,
    slips,
    spelling::plain_spaces,
    tree, values,
};

pub use limits::{HostLimits, UpstreamLimits};
pub use surroundings::{Cluster, RejectionStatus};

section! {
    /// The settings in an agent's host file.
    #[derive(Debug, Clone, PartialEq)]
    pub struct HostConfig(s, k) {
        listeners: Vec<Listener> = Vec::new() => listeners(), AdminOnly,
            "The addresses on which the agent accepts client connections. Changing an address requires a restart. \
             Default: the address given by `--listen`.";
        limits: HostLimits = HostLimits::default() => section("limits", HostLimits::keys), AdminOnly,
            "Limits on the connections and requests of clients.";
        upstream: UpstreamLimits = UpstreamLimits::default() => section("upstream", UpstreamLimits::keys), AdminOnly,
            "Limits on the connections to backends and on their responses. The same values apply to all backends.";
        trusted_proxies: Vec<AddressRange> = Vec::new() => proxies(), AdminOnly,
            "The addresses of the proxies whose `Forwarded` and `X-Forwarded-*` headers the agent trusts.";
        access_log: Option<AccessLog> = None => section("access_log", AccessLog::keys).optional(), AdminOnly,
            "Enables the access log, which has one line per request. If unset, there is no access log.";
        tracing: Option<Tracing> = None => section("tracing", Tracing::keys).optional(), AdminOnly,
            "Enables exporting trace spans for requests. If unset, the agent creates no spans and passes trace \
             context headers through.";
        cache, in s.cache_bytes => section("cache", cache), AdminOnly,
            "The memory for cached responses, which all services share.";
        kubernetes: Option<Cluster> = None => section("kubernetes", Cluster::keys).optional(), AdminOnly,
            "The Kubernetes cluster that the agent runs in. If unset, the agent does not discover endpoints from \
             Kubernetes Services.";
        dns, in s.dns_servers => section("dns", surroundings::dns).shown_if_set(), AdminOnly,
            "The DNS settings for resolving the host names of endpoints.";
        rejection_status: RejectionStatus = RejectionStatus::Unavailable => surroundings::rejection_status(), AdminOnly,
            "The HTTP status with which the agent rejects requests because a service is down or overloaded. Use 429 \
             only behind a gateway that would eject the agent after a 503. With 429, gRPC calls get \
             `RESOURCE_EXHAUSTED` instead of `UNAVAILABLE`. Default: 503.";
        gateway_secret_file: Option<PathBuf> = None => file().optional(), AdminOnly,
            "A file with the secret that gateways send in `X-Rampmeter-Secret`. Requests from `behind_gateway` \
             without it count as ordinary clients' requests. Each line is one accepted secret of at least 16 \
             characters.";
        behind_gateway: Vec<AddressRange> = Vec::new() =>
            surroundings::gateways(k.is_set("gateway_secret_file")), AdminOnly,
            "The addresses of the gateways in front of the agent. They name the service in `X-Service`, and their \
             requests reach it unchanged. A range of more than 16 addresses needs `gateway_secret_file`. See \
             docs/guides/existing-gateway.md.";
    }
    derived {
        /// The memory limit of the response cache for all services together.
        pub cache_bytes: CacheBytes = CacheBytes::default(),
        /// The DNS servers that resolve endpoint names. If empty, the system's servers are used.
        pub dns_servers: Vec<SocketAddr> = Vec::new(),
        /// Warnings about settings in the host file that have no effect or an unexpected effect.
        pub warnings: Vec<String> = Vec::new(),
    }
    after(fields) {
        if fields.is_set("gateway_secret_file") && !fields.has("behind_gateway") {
            fields.at.error("gateway_secret_file needs behind_gateway: list the gateways' addresses");
        }
        if !s.behind_gateway.is_empty() {
            s.limits.leave_pauses_to_gateway();
        }
    }
}

table! {
    fn cache(s: CacheBytes, k) {
        max_bytes, in s.0 => bytes(0..=1 << 40), AdminOnly,
            "The maximum memory for cached responses. 0 disables the cache. A change takes effect when the agent \
             restarts. Default: 64MiB.";
    }
}

/// The memory limit of the response cache, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CacheBytes(pub u64);

impl Default for CacheBytes {
    fn default() -> Self {
        Self(64 << 20)
    }
}

section! {
    /// An address on which the agent accepts client connections, with the settings for those connections.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Listener(s, k) {
        address: SocketAddr = SocketAddr::from(([0; 4], 0)) =>
            custom(values::address, r#""type": "string", "pattern": "^.+:[0-9]{1,5}$", "examples": ["0.0.0.0:8443"]"#)
            .required("give IP:PORT, for example 0.0.0.0:8443"), AdminOnly,
            "The address to listen on, written as `IP:PORT`.";
        proxy_protocol: bool = false => boolean(), AdminOnly,
            "Whether connections to this listener start with a PROXY protocol v2 header. Default: false.";
        tls: Option<ListenerTls> = None => section("tls", ListenerTls::keys).optional(), AdminOnly,
            "The listener's TLS settings. If unset, the listener accepts unencrypted connections.";
        forwarded_proto: Option<Scheme> = None => one_of(&SCHEMES).optional(), AdminOnly,
            "The scheme that clients use to reach the load balancer in front of this listener. Backends receive it \
             in X-Forwarded-Proto. If the load balancer's PROXY header gives the scheme, that takes precedence. \
             Default: https if `tls` is set, otherwise http.";
    }
}

section! {
    /// The TLS settings of a listener.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct ListenerTls(s, k) {
        certificates: Vec<KeyPair> = Vec::new() =>
            section("key_pair", KeyPair::keys).shown(|pair| Some(leaf(pair.cert_file.display()))).items().required(
                "give one or more, for example [{cert_file: /etc/rampmeter/tls.pem, key_file: /etc/rampmeter/tls.key}]"), AdminOnly,
            "The listener's certificates. The agent selects one by the server name that the client requests (SNI), \
             and uses the first if none matches.";
        client_auth: ClientAuth = ClientAuth::None =>
            one_of(&[("none", ClientAuth::None), ("optional", ClientAuth::Optional), ("required", ClientAuth::Required)]), AdminOnly,
            "Whether clients may (`optional`) or must (`required`) present a certificate. Default: `none`.";
        client_ca_file: Option<PathBuf> = None => file().optional(), AdminOnly,
            "A PEM file with the CA certificates used to verify client certificates.";
    }
    after(fields) {
        match (s.client_auth, &s.client_ca_file) {
            (ClientAuth::None, Some(_)) => fields.at.error(
                "client_ca_file has no effect while client_auth is none: use optional or required",
            ),
            (ClientAuth::Optional | ClientAuth::Required, None) => fields.at.error(
                "client_ca_file is missing: client certificates cannot be verified without a CA",
            ),
            _ => {}
        }
    }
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

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

section! {
    /// The settings of the access log, which has one line per request.
    #[derive(Debug, Clone, PartialEq)]
    pub struct AccessLog(s, k) {
        file: Option<PathBuf> = None => file().optional()
            .then(|_, path| Some(path.filter(|path| path.as_os_str() != "-")))
            .shown(|path| Some(path.as_ref().map_or(leaf("-"), |path| leaf(path.display())))), AdminOnly,
            "The file that access log lines are appended to. If this is unset or `-`, the agent writes them to \
             standard output.";
        sample: f64 = 1.0 => share(values::share), AdminOnly,
            "The share of successful requests that are logged. Sampling does not apply to failed requests. Default: \
             100%.";
    }
}

section! {
    /// The settings for exporting request traces.
    #[derive(Debug, Clone, PartialEq)]
    pub struct Tracing(s, k) {
        otlp_endpoint: String = String::new() =>
            plain(values::url, r#""type": "string", "pattern": "^http://.+$", "examples": ["http://127.0.0.1:4317"]"#)
            .required("give the collector, for example http://127.0.0.1:4317"), AdminOnly,
            "The OpenTelemetry collector that receives the spans, using OTLP over gRPC.";
        sample: f64 = 0.01 => share(values::share), AdminOnly,
            "The share of requests that are traced among those that arrive without a trace context. Default: 1%.";
        service_name: String = "rampmeter-gateway".to_owned() => text(), AdminOnly,
            "The service name in the OpenTelemetry resource of the exported spans. Default: `rampmeter-gateway`.";
    }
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

    /// Returns every setting that has a value, including defaults, as pairs such as (`limits.max_connections`, `10000`).
    pub fn settings(&self) -> Vec<(String, String)> {
        list_settings(&keys::show(self, Self::keys))
    }
}

fn host(root: &At<'_>) -> HostConfig {
    let mut config = HostConfig::default();
    if let Some(mut fields) = root.fields() {
        fields.skip_extensions();
        empty_keys::check(root);
        HostConfig::keys(&mut config, &mut Keys::Read(&mut fields));
        fields.finish();
    }
    config
}

fn proxies<'k>() -> Kind<'k, Vec<AddressRange>> {
    let schema = r#""type": "string", "pattern": "^[0-9A-Fa-f.:]+(/[0-9]{1,3})?$", "examples": ["10.0.0.0/29"]"#;
    plain(values::address_range, schema)
        .inspect(slips::trusted_proxy)
        .items()
}

fn listeners<'k>() -> Kind<'k, Vec<Listener>> {
    let show = |one: &Listener| {
        (
            format!("[{}]", one.address),
            keys::show(one, Listener::keys),
        )
    };
    let kind = section("listener", Listener::keys)
        .items()
        .parsed(|at, _, _| Some(read_listeners(at)));
    kind.shown(move |all| Some(branch(all.iter().map(show))))
}

fn read_listeners(at: &At<'_>) -> Vec<Listener> {
    let items = at.items().unwrap_or_default();
    if items.is_empty() || items.len() > MAX_LISTENERS {
        at.error(format_args!(
            "{} listeners: use 1 to {MAX_LISTENERS}",
            items.len()
        ));
    }
    let mut read: Vec<Listener> = Vec::new();
    for item in &items {
        let Some(listener) = section("listener", Listener::keys).parse(item) else {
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
