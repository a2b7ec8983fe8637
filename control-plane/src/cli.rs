//! The command line.

mod adapters;
mod flags;
mod providers;

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use clap::Parser;
use program::collector::Collector;

pub use self::flags::{Flags, StartError};
use crate::{
    access::{Access, AccessOptions, Oidc, PlainText, RoleRule},
    api::dashboard::Link,
    store::{EVENTS_KEPT, EventsKept, StoreFiles, StoreTls},
};

const AFTER_HELP: &str = "\
Examples:
  control-plane --config fleet.yaml
  control-plane --config fleet.yaml --store redis://10.0.0.5:6379/0 \\
    --listen 0.0.0.0:7700 --pki /var/lib/rampmeter/pki --require-tls \\
    --advertise cp-a.example.com:7700

Signals:
  SIGTERM, SIGINT  Send the agents to another replica and exit.
  SIGHUP           Ignored: --config is read every second anyway.

Exit codes:
  0  Stopped when told.
  1  Failed, or could not start for a reason that may pass, such as a port in use.
  2  The command line or --config is wrong: starting again will not help.";

/// Takes in what gateways see of each backend, decides once for the fleet, and
/// tells every gateway.
#[derive(Debug, Parser)]
#[command(
    name = "control-plane",
    version,
    after_help = AFTER_HELP
)]
pub struct Args {
    /// Fleet file, YAML or JSON, or a folder of them; watched and applied when it changes. Without it
    /// the store's configuration is used, or one from ApplyConfig
    #[arg(long, value_name = "FILE", env = "RAMPMETER_CONFIG")]
    pub config: Option<PathBuf>,

    /// Where replicas meet: memory, redis://HOST:PORT/DB,
    /// redis+sentinel://HOST:PORT,HOST:PORT/MASTER/DB or redis+cluster://HOST:PORT,HOST:PORT;
    /// over TLS with rediss in place of redis
    #[arg(
        long,
        value_name = "STORE",
        env = "RAMPMETER_STORE",
        hide_env_values = true,
        default_value = "memory"
    )]
    pub store: String,

    /// PEM file of the authority that signed a rediss:// store's certificate; without it, the
    /// system's authorities count
    #[arg(long, value_name = "FILE", env = "RAMPMETER_STORE_CA")]
    pub store_ca: Option<PathBuf>,

    /// PEM file of the certificate to show to a rediss:// store
    #[arg(
        long,
        value_name = "FILE",
        env = "RAMPMETER_STORE_CERT",
        requires = "store_key"
    )]
    pub store_cert: Option<PathBuf>,

    /// PEM file of its key
    #[arg(
        long,
        value_name = "FILE",
        env = "RAMPMETER_STORE_KEY",
        requires = "store_cert"
    )]
    pub store_key: Option<PathBuf>,

    /// Events kept of each backend and each service
    #[arg(
        long,
        value_name = "COUNT",
        env = "RAMPMETER_EVENTS_KEPT",
        default_value_t = EVENTS_KEPT as u32,
        value_parser = clap::value_parser!(u32).range(10..=2_000)
    )]
    pub events_kept: u32,

    /// Forget events after this long, for example 90d or 12h; without it, only their number counts
    #[arg(
        long,
        value_name = "DURATION",
        env = "RAMPMETER_EVENTS_FOR",
        value_parser = days
    )]
    pub events_for: Option<Duration>,

    /// Address for agents, grpcurl and rampctl
    #[arg(
        long,
        value_name = "ADDR",
        env = "RAMPMETER_LISTEN",
        default_value = "127.0.0.1:7700"
    )]
    pub listen: SocketAddr,

    /// Address for the dashboard, /metrics, /healthz and /readyz
    #[arg(
        long,
        value_name = "ADDR",
        env = "RAMPMETER_HTTP",
        default_value = "127.0.0.1:7780"
    )]
    pub http: SocketAddr,

    /// A link from the dashboard to one of yours, for example
    /// Grafana=https://grafana.example.com/d/x?var-backend={backend}; in braces: service, region,
    /// backend, pop, agent
    #[allow(rustdoc::bare_urls, reason = "this is the text of --help")]
    #[arg(
        long,
        value_name = "NAME=URL",
        env = "RAMPMETER_DASHBOARD_LINK",
        value_delimiter = ' '
    )]
    pub dashboard_link: Vec<Link>,

    /// OpenTelemetry collector that gets the metrics every 30 s, OTLP over gRPC:
    /// http://HOST:PORT
    #[arg(long, value_name = "URL", env = "RAMPMETER_OTLP_METRICS")]
    pub otlp_metrics: Option<Collector>,

    /// Name of this replica, unique for each start; generated without it
    #[arg(long, value_name = "NAME", env = "RAMPMETER_NAME")]
    pub name: Option<String>,

    /// Folder with the fleet's authority (ca.pem, ca.key), made at the first start and shared by
    /// all control planes: agents and people then prove who they are, over TLS. With an
    /// authority of your own: ca.pem, cert.pem and key.pem, or ca.crt, tls.crt and tls.key
    #[arg(long, value_name = "DIR", env = "RAMPMETER_PKI")]
    pub pki: Option<PathBuf>,

    /// Where agents reach the control planes, for the command that `rampctl join create`
    /// prints
    #[arg(
        long,
        value_name = "HOST:PORT",
        env = "RAMPMETER_ADVERTISE",
        value_delimiter = ',',
        value_parser = advertised,
        requires = "pki"
    )]
    pub advertise: Vec<String>,

    /// Require a token for changes even on this machine, and for /metrics from other machines
    #[arg(long, env = "RAMPMETER_REQUIRE_LOGIN", requires = "pki")]
    pub require_login: bool,

    /// Identity provider (OpenID Connect) whose tokens count beside those of `rampctl token`; may
    /// be given several times
    #[arg(
        long,
        value_name = "URL",
        env = "RAMPMETER_OIDC_ISSUER",
        requires_all = ["pki", "oidc_role"]
    )]
    pub oidc_issuer: Option<String>,

    /// What its tokens must be for; ISSUER#NAME sets it for one provider
    #[arg(
        long,
        value_name = "NAME",
        env = "RAMPMETER_OIDC_AUDIENCE",
        default_value = "rampmeter"
    )]
    pub oidc_audience: String,

    /// Who has which role: viewer, operator or admin, for example groups=sre=operator, or
    /// groups=pay=admin:payments for one owner's services. Rules are
    /// for the first provider, unless they begin with ISSUER#
    #[arg(
        long,
        value_name = "CLAIM=VALUE=ROLE",
        env = "RAMPMETER_OIDC_ROLE",
        value_delimiter = ',',
        requires = "oidc_issuer"
    )]
    pub oidc_role: Vec<RoleRule>,

    /// Take plain text from other machines, too: anyone who reaches the port can read,
    /// change and mislead the fleet
    #[arg(long, env = "RAMPMETER_INSECURE")]
    pub insecure: bool,

    /// What to log, to standard error: error, warn, info, debug, trace, or by
    /// module, such as `warn,control_plane=debug`
    #[arg(
        long,
        value_name = "FILTER",
        env = "RAMPMETER_LOG",
        default_value = "info"
    )]
    pub log: String,
}

impl Args {
    /// Checks that need more than a flag's type.
    ///
    /// # Errors
    /// One sentence with the flag, the value and what is allowed.
    pub fn check(&self) -> Result<(), String> {
        if !self.listen.ip().is_loopback() && !self.insecure && self.pki.is_none() {
            return Err(format!(
                "--listen {}: without TLS only loopback addresses are allowed (127.0.0.1:7700); \
                 add --pki DIR for TLS, or add --insecure if nobody else can reach that network",
                self.listen
            ));
        }
        if let Some(name) = &self.name {
            breaker_core::AgentId::new(name).map_err(|error| {
                let error = error.to_string();
                format!("--name: {}", error.replacen("agent", "replica", 1))
            })?;
        }
        Ok(())
    }

    /// Who may call, with the authority of `--pki`.
    ///
    /// # Errors
    /// A file there is missing or wrong.
    pub fn access(&self, name: &str) -> Result<Access, String> {
        let oidc = self
            .oidc_issuer
            .as_ref()
            .map(|issuer| Oidc::new(issuer, &self.oidc_audience, self.oidc_role.clone()));
        Access::open(AccessOptions {
            oidc: oidc.transpose()?,
            pki: self.pki.as_deref(),
            name,
            addresses: self.advertise.clone(),
            listen: self.listen.ip(),
            plain_text: match self.insecure {
                true => PlainText::Everywhere,
                false => PlainText::ThisMachine,
            },
            requires_login: self.require_login,
        })
    }

    /// Which events the store keeps.
    pub fn events_kept(&self) -> EventsKept {
        EventsKept {
            each: self.events_kept as usize,
            span: self.events_for,
        }
    }

    /// Reads the store's certificates.
    ///
    /// # Errors
    /// A file cannot be read; names the flag and the file.
    pub fn store_tls(&self) -> Result<StoreTls, String> {
        Ok(self.store_files()?.in_use().clone())
    }

    fn store_files(&self) -> Result<StoreFiles, String> {
        StoreFiles::open(
            self.store_ca.clone(),
            self.store_cert.clone().zip(self.store_key.clone()),
        )
    }

    /// The store's address, without credentials.
    pub fn store_name(&self) -> String {
        match (self.store.split_once("://"), self.store.rsplit_once('@')) {
            (Some((scheme, _)), Some((_, place))) => format!("{scheme}://{place}"),
            _ => self.store.clone(),
        }
    }

    /// The replica's name.
    pub fn replica(&self) -> String {
        self.name.clone().unwrap_or_else(|| {
            let random = uuid::Uuid::new_v4().simple().to_string();
            format!("cp-{}", &random[..8])
        })
    }
}

fn days(text: &str) -> Result<Duration, String> {
    let days = text
        .strip_suffix('d')
        .and_then(|days| days.parse::<u16>().ok());
    let span = match days {
        Some(days) => Some(Duration::from_secs(u64::from(days) * 24 * 3600)),
        None => fleet_config::parse_duration(text),
    };
    span.filter(|span| *span >= Duration::from_secs(60))
        .ok_or_else(|| "use a number with d, h or m, at least 1m".to_owned())
}

fn advertised(text: &str) -> Result<String, String> {
    let port = text.rsplit_once(':').filter(|(host, _)| !host.is_empty());
    match port.map(|(_, port)| port.parse::<u16>()) {
        Some(Ok(_)) if !text.contains('/') => Ok(text.to_owned()),
        _ => Err("use HOST:PORT, for example cp-a.example.com:7700".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(flags: &[&str]) -> Args {
        Args::parse_from([&["control-plane"], flags].concat())
    }

    #[test]
    fn a_port_for_everybody_needs_insecure_in_so_many_words() {
        assert_eq!(parse(&[]).check(), Ok(()));
        assert_eq!(parse(&["--listen", "[::1]:7700"]).check(), Ok(()));
        let open = parse(&["--listen", "0.0.0.0:7700"])
            .check()
            .expect_err("open");
        assert!(
            open.contains("--listen 0.0.0.0:7700") && open.contains("--insecure"),
            "{open}"
        );
        assert_eq!(
            parse(&["--listen", "0.0.0.0:7700", "--insecure"]).check(),
            Ok(())
        );
    }

    #[test]
    fn a_store_is_shown_without_its_password() {
        let shown = |store| parse(&["--store", store]).store_name();
        assert_eq!(
            shown("redis://u:s3cret@10.0.0.5:6379/0"),
            "redis://10.0.0.5:6379/0"
        );
        assert_eq!(shown("redis://10.0.0.5/0"), "redis://10.0.0.5/0");
        assert_eq!(shown("memory"), "memory");
    }

    #[test]
    fn a_strange_replica_name_is_refused() {
        let refused = parse(&["--name", "a b"]).check().expect_err("a space");
        assert!(refused.starts_with("--name: replica \"a b\""), "{refused}");
    }
}
