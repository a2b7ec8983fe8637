//! An agent's own file, with the settings of its host and not of the fleet: listeners,
//! certificates, limits, access log and traces.

mod limits;
mod options;
mod shown;

use std::{net::SocketAddr, path::PathBuf};

use crate::{
    error::{ConfigErrors, Report},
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
pub use options::{Cluster, HostOptions};

/// Everything about a host.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct HostConfig {
    /// Addresses to listen on; empty: those of the command line.
    pub listeners: Vec<Listener>,
    /// Limits on clients.
    pub limits: HostLimits,
    /// Limits on backends.
    pub upstream: UpstreamLimits,
    /// Proxies whose `Forwarded` and `X-Forwarded-*` are trusted.
    pub trusted_proxies: Vec<AddressRange>,
    /// One line for each request; `None`: none.
    pub access_log: Option<AccessLog>,
    /// Spans of requests; `None`: none are made, and contexts pass through.
    pub tracing: Option<Tracing>,
    /// Memory for kept answers, all services together, in bytes.
    pub cache_bytes: CacheBytes,
    /// Settings without effect, or with an unexpected one.
    pub warnings: Vec<String>,
}

/// Memory for kept answers, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CacheBytes(pub u64);

impl Default for CacheBytes {
    fn default() -> Self {
        Self(64 << 20)
    }
}

/// One address to listen on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listener {
    /// The address and port.
    pub address: SocketAddr,
    /// Connections begin with a PROXY protocol v2 header.
    pub proxy_protocol: bool,
    /// TLS; `None`: plain text.
    pub tls: Option<ListenerTls>,
    /// The scheme between clients and the proxy in front of it; `None`: that of its connections.
    pub forwarded_proto: Option<Scheme>,
}

/// TLS of a listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerTls {
    /// One or more; the name that a client asks for (SNI) picks one, and the first
    /// is for everyone else.
    pub certificates: Vec<KeyPair>,
    /// Whether clients show a certificate.
    pub client_auth: ClientAuth,
    /// PEM file of the authorities of client certificates.
    pub client_ca_file: Option<PathBuf>,
}

/// Whether clients show a certificate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ClientAuth {
    /// They are not asked.
    #[default]
    None,
    /// They may; one that is shown must be valid.
    Optional,
    /// They must.
    Required,
}

/// Addresses that share their first bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressRange {
    /// The first of them.
    pub address: std::net::IpAddr,
    /// How many bits they share.
    pub prefix: u8,
}

impl AddressRange {
    /// Reads `ADDRESS/BITS`, or one address.
    pub fn parse(text: &str) -> Option<Self> {
        let (address, prefix) = text
            .split_once('/')
            .map_or((text, None), |(address, bits)| (address, Some(bits)));
        let address: std::net::IpAddr = address.parse().ok()?;
        let bits = if address.is_ipv4() { 32 } else { 128 };
        let prefix = prefix.map_or(Some(bits), |prefix| prefix.parse().ok())?;
        (prefix <= bits).then_some(Self { address, prefix })
    }

    /// Whether it has an address. IPv4 addresses mapped into IPv6 count as IPv4.
    pub fn contains(&self, address: std::net::IpAddr) -> bool {
        use std::net::IpAddr::{V4, V6};
        match (self.address, address.to_canonical()) {
            (V4(own), V4(other)) => {
                let shift = 32 - u32::from(self.prefix);
                (own.to_bits() ^ other.to_bits())
                    .checked_shr(shift)
                    .unwrap_or(0)
                    == 0
            }
            (V6(own), V6(other)) => {
                let shift = 128 - u32::from(self.prefix);
                (own.to_bits() ^ other.to_bits())
                    .checked_shr(shift)
                    .unwrap_or(0)
                    == 0
            }
            _ => false,
        }
    }
}

/// The log of requests.
#[derive(Debug, Clone, PartialEq)]
pub struct AccessLog {
    /// The file that lines are appended to; `None`: standard output.
    pub file: Option<PathBuf>,
    /// Share of requests that are logged, 0 to 1; failed ones always are.
    pub sample: f64,
}

/// Export of spans of requests.
#[derive(Debug, Clone, PartialEq)]
pub struct Tracing {
    /// The collector, OTLP over gRPC: `http://HOST:PORT`.
    pub otlp_endpoint: String,
    /// Share of requests without a context of their own that are traced, 0 to 1.
    pub sample: f64,
    /// `service.name` of the resource.
    pub service_name: String,
}

impl HostConfig {
    /// Reads a host file, YAML or JSON. `source` names it in messages.
    ///
    /// # Errors
    /// Everything that is wrong with it, at once.
    pub fn parse(text: &str, source: &str) -> Result<Self, ConfigErrors> {
        Self::parse_with_options(text, source).map(|(config, _)| config)
    }

    /// As [`parse`](Self::parse), with the settings that it has no field for.
    ///
    /// # Errors
    /// Everything that is wrong with it, at once.
    pub fn parse_with_options(
        text: &str,
        source: &str,
    ) -> Result<(Self, HostOptions), ConfigErrors> {
        if text.trim().is_empty() {
            let why = "the file is empty, as after a write that failed: write {} for a host \
                       without settings of its own";
            return Err(ConfigErrors::single(source, 0, why.to_owned()));
        }
        let text = plain_spaces(text);
        let root = tree::read(&text, source)?;
        let report = Report::new(&text, source, false);
        let (config, options) = host(&At::root(&root, &report));
        let (warnings, _) = report.finish()?;
        Ok((Self { warnings, ..config }, options))
    }
}

fn host(root: &At<'_>) -> (HostConfig, HostOptions) {
    let mut config = HostConfig::default();
    let Some(mut fields) = root.fields() else {
        return Default::default();
    };
    fields.skip_extensions();
    if let Some(at) = fields.get("listeners") {
        config.listeners = listeners(&at);
    }
    section(&mut fields, "limits", |f| config.limits.read(f));
    section(&mut fields, "upstream", |f| config.upstream.read(f));
    fields.read("trusted_proxies", &mut config.trusted_proxies, |at| {
        values::items(at, |at| {
            address_range(at).inspect(|range| slips::trusted_proxy(at, range))
        })
    });
    section(&mut fields, "access_log", |f| {
        config.access_log = Some(access_log(f));
    });
    section(&mut fields, "tracing", |f| config.tracing = tracing(f));
    section(&mut fields, "cache", |f| {
        f.read("max_bytes", &mut config.cache_bytes.0, bytes(0..=1 << 40));
    });
    let options = HostOptions::read(&mut fields);
    fields.finish();
    (config, options)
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

/// A socket for each core and listener.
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
        (ClientAuth::Optional | ClientAuth::Required, None) => fields
            .at
            .error("client_ca_file is missing: without authorities no client certificate is valid"),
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
    let (mut cert_file, mut key_file) = (None, None);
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
