//! The command line, checked whole before anything starts.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    thread,
};

use breaker_core::{AgentId, PopId};
use clap::{
    ArgGroup, ArgMatches, Args, CommandFactory, FromArgMatches, Parser, parser::ValueSource,
};
use fleet_client::fleet::{credentials::Credentials, stream::ControlPlane};
use identity::{Claims, JoinToken};
use program::collector::Collector;

use crate::{
    agent::{Settings, Source},
    config::host::{Host, HostFile},
};

/// What `--help` says last.
const AFTER_HELP: &str = "\
Signals:
  SIGTERM, SIGINT  Take no more connections, finish requests in flight (30 s at most,
                   or what limits.drain_timeout of --host-config says), say goodbye to the
                   control plane and exit. A second one exits at once.
  SIGHUP           Read --host-config, its certificates, --config and the TLS files of
                   backends again, resolve names again, and open the access log anew.

Exit codes:
  0  Stopped when told.
  1  Stopped otherwise: by itself, or at once by a second signal; or could not start for
     a reason that may pass, such as a port in use. The log says why.
  2  Cannot start as told. Standard error says why; starting again will not help.

When in doubt:
  curl http://127.0.0.1:9901/state   What this agent does with each backend, and why.
  curl http://127.0.0.1:9901/readyz  Whether it has a configuration, and if not, why.";

/// In place of a POP that a token or a certificate names.
const OF_TOKEN: &str = "of-token";

const NO_POP: &str = "--pop NAME is missing: the POP that this agent is in, as the fleet file names \
                      it";

/// The default listener.
const LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 8080);

/// More threads than this are taken for a typing error.
const MAX_CORES: usize = 1024;

/// A gateway that obeys the fleet's decisions.
///
/// With a control plane on this machine or a trusted network:
///   gateway-agent --control-plane http://127.0.0.1:7700 --pop fra1 --state-dir /var/lib/rampmeter/agent
/// At a new POP, with the token that `rampctl join create` prints:
///   gateway-agent --join TOKEN@cp.example.com:7700 --state-dir /var/lib/rampmeter/agent
/// Alone, with local breakers only:
///   gateway-agent --config fleet.yaml --pop fra1
#[derive(Debug, Parser)]
#[command(name = "gateway-agent", version, verbatim_doc_comment, after_help = AFTER_HELP)]
#[command(group(ArgGroup::new("source").required(true).multiple(true).args(["control_plane", "join", "config"])))]
pub struct Cli {
    /// Control planes, `http://HOST:PORT`, separated by commas: the first that
    /// answers is used. `https://HOST:PORT` where this agent has joined.
    #[arg(long, env = "RAMPMETER_CONTROL_PLANE", value_name = "URL[,URL…]", value_delimiter = ',',
          value_parser = ControlPlane::new)]
    pub control_plane: Vec<ControlPlane>,

    /// Join a fleet over TLS: TOKEN@HOST:PORT[,HOST:PORT…] as `rampctl join create` prints
    /// it, or a file that has it. The certificate is kept and renewed, so the same command
    /// starts the agent again, also after the token has expired.
    #[arg(
        long,
        env = "RAMPMETER_JOIN",
        hide_env_values = true,
        value_name = "TOKEN"
    )]
    pub join: Option<String>,

    /// Folder with this agent's certificate: ca.pem, cert.pem and key.pem, or ca.crt, tls.crt and
    /// tls.key. Without it, pki in the state directory.
    #[arg(long, env = "RAMPMETER_AGENT_PKI", value_name = "DIR")]
    pub pki: Option<PathBuf>,

    /// Fleet file to run by alone, without a control plane. Read again when it
    /// changes and on SIGHUP.
    #[arg(long, env = "RAMPMETER_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,

    /// The POP this agent is in, as the fleet file names it. With --join, the token's.
    #[arg(
        long,
        env = "RAMPMETER_POP",
        value_name = "NAME",
        value_parser = pop,
        default_value = OF_TOKEN,
        hide_default_value = true
    )]
    pub pop: PopId,

    /// This agent's name, unique in the fleet. Without it, the one kept in the
    /// state directory, or a new one.
    #[arg(long, env = "RAMPMETER_ID", value_name = "NAME", value_parser = agent)]
    pub id: Option<AgentId>,

    /// Where to serve requests, IP:PORT; port 0 takes a free one. Without it, the
    /// listeners of --host-config, and without those 0.0.0.0:8080.
    #[arg(long, value_parser = address, env = "RAMPMETER_LISTEN", value_name = "ADDR")]
    pub listen: Option<SocketAddr>,

    /// File about this host: listeners with TLS and PROXY protocol, limits, trusted
    /// proxies. Read again, with its certificates, when it changes and on SIGHUP.
    #[arg(long, env = "RAMPMETER_HOST_CONFIG", value_name = "FILE")]
    pub host_config: Option<PathBuf>,

    /// Where to serve /metrics, /healthz, /readyz and /state, IP:PORT; port 0
    /// takes a free one. It shows everything to everybody, so keep it on loopback or a
    /// network of your own.
    #[arg(
        long,
        value_parser = address,
        env = "RAMPMETER_ADMIN",
        value_name = "ADDR",
        default_value = "127.0.0.1:9901"
    )]
    pub admin: SocketAddr,

    /// Show the admin port to other machines over TLS only, and for a token or a certificate; health
    /// and readiness stay open. Needs a certificate: see --join.
    #[arg(long, env = "RAMPMETER_ADMIN_LOGIN")]
    pub admin_login: bool,

    /// OpenTelemetry collector that gets the metrics every 30 s, OTLP over gRPC:
    /// http://HOST:PORT.
    #[arg(long, env = "RAMPMETER_OTLP_METRICS", value_name = "URL")]
    pub otlp_metrics: Option<Collector>,

    /// Where to keep the agent's name, the last good configuration and the last
    /// decisions, so that it can start while the control plane is away. Without
    /// it nothing is kept.
    #[arg(long, env = "RAMPMETER_STATE_DIR", value_name = "DIR")]
    pub state_dir: Option<PathBuf>,

    /// Unix socket through which a new agent takes over from the one that runs: it
    /// gets the listening sockets, and once it serves, the old one drains and exits.
    /// No connection is refused meanwhile. With --control-plane it needs --state-dir.
    #[arg(long, env = "RAMPMETER_HANDOVER", value_name = "PATH")]
    pub handover: Option<PathBuf>,

    /// Threads that serve requests, 1 to 1024; without it, one for each core.
    #[arg(long, visible_alias = "workers", env = "RAMPMETER_CORES", value_name = "N", value_parser = cores)]
    pub cores: Option<usize>,

    /// What to log, to standard error: error, warn, info, debug, trace, or by
    /// module, such as `warn,gateway_agent=debug`.
    #[arg(
        long,
        env = "RAMPMETER_LOG",
        value_name = "FILTER",
        default_value = "info"
    )]
    pub log: String,
}

#[derive(Debug, Default, Args)]
struct Newer {
    #[command(flatten)]
    log_format: program::log::LogFormat,

    /// As --admin-login, and for this machine, too: plain text gets only health checks. Needed
    /// behind any proxy or sidecar.
    #[arg(long, env = "RAMPMETER_ADMIN_REQUIRE_TLS")]
    admin_require_tls: bool,

    /// Let everybody read /metrics, in spite of --admin-require-tls and --admin-login.
    #[arg(long, env = "RAMPMETER_PUBLIC_METRICS")]
    public_metrics: bool,
}

/// The whole command line: [`Cli`], which is released and gains no field, and the newer flags.
#[derive(Debug)]
pub struct Flags {
    /// Those of the first releases.
    pub cli: Cli,
    newer: Newer,
}

impl Flags {
    /// Whether the log is JSON.
    pub fn logs_json(&self) -> bool {
        self.newer.log_format.is_json()
    }

    /// As [`Cli::read`].
    pub fn read() -> Self {
        let matches = program::arguments(Newer::augment_args(Cli::command()));
        Self {
            cli: Cli::of(&matches),
            newer: Newer::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()),
        }
    }

    /// As [`Cli::settings`].
    ///
    /// # Errors If a flag or the host file is invalid, in sentences.
    pub fn settings(self) -> Result<Settings, String> {
        self.cli.settings_with(&self.newer)
    }
}

impl Cli {
    /// Reads the command line and the environment, or ends the process with what is wrong.
    /// Of --control-plane and --config, the one that is typed counts: the other may be set
    /// for another program of this host.
    pub fn read() -> Self {
        Self::of(&program::arguments(Self::command()))
    }

    fn of(matches: &ArgMatches) -> Self {
        let mut cli = Self::from_arg_matches(matches).unwrap_or_else(|error| error.exit());
        let typed = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
        match (typed("control_plane") || typed("join"), typed("config")) {
            (true, false) => cli.config = None,
            (false, true) => {
                cli.control_plane.clear();
                cli.join = None;
            }
            _ => {}
        }
        cli
    }

    /// Turns the command line into settings.
    ///
    /// # Errors If the host file is invalid, in sentences.
    pub fn settings(self) -> Result<Settings, String> {
        self.settings_with(&Newer::default())
    }

    fn settings_with(mut self, newer: &Newer) -> Result<Settings, String> {
        let all = || thread::available_parallelism().map_or(1, usize::from);
        self.join(newer)?;
        if self.config.is_some() && !self.control_plane.is_empty() {
            let why = "--control-plane (RAMPMETER_CONTROL_PLANE) and --config \
                       (RAMPMETER_CONFIG) exclude each other: leave one out";
            return Err(why.to_owned());
        }
        if self.handover.is_some() && self.config.is_none() && self.state_dir.is_none() {
            let why = "--handover needs --state-dir: a successor must have a configuration \
                       before it takes connections";
            return Err(why.to_owned());
        }
        let host = HostFile::open(self.host_config)?;
        Ok(Settings {
            id: self.id,
            pop: self.pop,
            cores: self.cores.unwrap_or_else(all),
            source: match self.config {
                Some(path) => Source::File(path),
                None => Source::ControlPlane(self.control_plane),
            },
            state_dir: self.state_dir,
            host,
        })
    }
}

impl Cli {
    /// Finds the control planes and the POP of a token, and the certificate for both.
    fn join(&mut self, newer: &Newer) -> Result<(), String> {
        let kept = self.state_dir.as_ref().map(|dir| dir.join("pki"));
        let dir = self.pki.clone().or(kept);
        let mut token = None;
        if let Some(join) = &self.join {
            let planes;
            (token, planes) = read_join(join.trim(), dir.as_deref())?;
            // They are where the token is valid.
            if !planes.is_empty() {
                self.control_plane = planes;
            }
        }
        let is_unplaced = self.pop.as_str() == OF_TOKEN;
        if !self.control_plane.iter().any(ControlPlane::is_tls) {
            return match () {
                () if token.is_some() => {
                    Err("--join: the control plane is missing: TOKEN@HOST:PORT".to_owned())
                }
                () if newer.admin_require_tls => {
                    Err("--admin-require-tls needs a certificate: see --join".to_owned())
                }
                () if self.admin_login => {
                    Err("--admin-login needs a certificate: join a fleet with --join".to_owned())
                }
                () if is_unplaced => Err(NO_POP.to_owned()),
                () => Ok(()),
            };
        }
        let Some(dir) = dir else {
            let why = "https:// control planes need --state-dir, where the certificate is kept";
            return Err(why.to_owned());
        };
        let mut credentials = Credentials::open(&dir, token.as_deref(), self.admin_login)?;
        credentials.admin.requires_tls = newer.admin_require_tls;
        credentials.admin.has_public_metrics = newer.public_metrics;
        let credentials = Arc::new(credentials);
        match credentials.pop() {
            Some(pop) if is_unplaced => self.pop = pop,
            None if is_unplaced => return Err(NO_POP.to_owned()),
            Some(pop) if self.pop != pop => {
                return Err(format!(
                    "--pop {}: this agent's token or certificate is for {pop}; leave --pop out",
                    self.pop
                ));
            }
            _ => {}
        }
        self.id = self.id.take().or_else(|| credentials.agent());
        let planes = self.control_plane.drain(..);
        let planes = planes.map(|plane| plane.with_credentials(credentials.clone()));
        self.control_plane = planes.collect();
        Ok(())
    }
}

/// Reads `TOKEN@HOST:PORT,HOST:PORT`, or a file that has it. An agent that has joined starts
/// without the file, too.
fn read_join(
    given: &str,
    dir: Option<&Path>,
) -> Result<(Option<String>, Vec<ControlPlane>), String> {
    let text = match given.starts_with(JoinToken::KIND) {
        true => given.to_owned(),
        false => match (
            fs::read_to_string(given),
            dir.and_then(Credentials::last_host),
        ) {
            (Ok(text), _) => text,
            (Err(error), Some(host)) => {
                tracing::warn!(
                    "cannot read the --join file: {error}; this agent has joined already and goes \
                     on without it"
                );
                return Ok((None, planes(&host)?));
            }
            // What was given may be a misspelt secret.
            (Err(error), None) => {
                return Err(format!(
                    "--join is neither a token, which begins with rmj1., nor a file: {error}"
                ));
            }
        },
    };
    // A file may have the whole command.
    let mut words = text.split_whitespace();
    let token = words.find(|word| word.starts_with(JoinToken::KIND));
    let token = token.unwrap_or(text.trim());
    let (token, hosts) = token.split_once('@').unwrap_or((token, ""));
    Ok((Some(token.to_owned()), planes(hosts)?))
}

fn planes(hosts: &str) -> Result<Vec<ControlPlane>, String> {
    let hosts = hosts.split(',').filter(|host| !host.is_empty());
    let planes = hosts.map(|host| ControlPlane::new(&format!("https://{host}")));
    let planes = planes.collect::<Result<_, _>>();
    planes.map_err(|error| format!("--join: {error}"))
}

/// The listeners: `--listen`, the host file's, or the default.
///
/// # Errors If both are given.
pub fn addresses(listen: Option<SocketAddr>, host: &Host) -> Result<Vec<SocketAddr>, String> {
    let listeners: Vec<_> = host.addresses().collect();
    match (listen, listeners.is_empty()) {
        (None, false) => Ok(listeners),
        (listen, true) => Ok(vec![listen.unwrap_or(LISTEN)]),
        (Some(listen), false) => Err(format!(
            "--listen {listen} and the listeners of --host-config exclude each other: leave one out"
        )),
    }
}

fn pop(name: &str) -> Result<PopId, String> {
    PopId::new(name).map_err(|error| error.to_string())
}

fn agent(name: &str) -> Result<AgentId, String> {
    AgentId::new(name).map_err(|error| error.to_string())
}

fn address(text: &str) -> Result<SocketAddr, String> {
    let parsed = text.parse();
    parsed.map_err(|_| "allowed is IP:PORT, for example 0.0.0.0:8080 or [::1]:8080".to_owned())
}

fn cores(text: &str) -> Result<usize, String> {
    let number = text.parse().ok();
    let fits = number.filter(|number| (1..=MAX_CORES).contains(number));
    fits.ok_or_else(|| format!("allowed is 1 to {MAX_CORES}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses_of(listen: Option<&str>, host: &str) -> Result<Vec<String>, String> {
        let listen = listen.map(|listen| listen.parse().expect("an address"));
        let config = fleet_config::HostConfig::parse(host, "host").expect("a good file");
        let host = Host {
            config,
            ..Host::default()
        };
        let found = addresses(listen, &host)?;
        Ok(found.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn listeners_are_said_in_one_place() {
        const TWO: &str = "listeners: [{address: \"127.0.0.1:1\"}, {address: \"127.0.0.1:2\"}]";
        let found = |listen, host| addresses_of(listen, host).expect("it is clear");
        assert_eq!(found(None, "{}"), ["0.0.0.0:8080"]);
        assert_eq!(found(Some("127.0.0.1:9"), "{}"), ["127.0.0.1:9"]);
        assert_eq!(found(None, TWO), ["127.0.0.1:1", "127.0.0.1:2"]);
        let error = addresses_of(Some("127.0.0.1:9"), TWO).expect_err("it is not clear");
        assert!(
            error.starts_with("--listen 127.0.0.1:9 and the listeners"),
            "{error}"
        );
    }
}
