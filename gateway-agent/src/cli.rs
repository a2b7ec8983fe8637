//! Defines the agent's command line, which is validated completely before anything starts.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    thread,
};

use agent_core::fleet::{credentials::Credentials, stream::ControlPlane};
use clap::{ArgGroup, CommandFactory, FromArgMatches, Parser, parser::ValueSource};
use fleet_rules::{AgentId, PopId};
use identity::{Claims, JoinToken};
use metrics_export::collector::Collector;

use crate::{
    admin::access::AdminAccess,
    agent::{Settings, Source},
    config::host::{Host, HostFile},
};

/// The text at the end of `--help`.
const AFTER_HELP: &str = "\
Signals:
  SIGTERM, SIGINT  Stop accepting connections, finish requests in flight (for up to 30 s,
                   or limits.drain_timeout in --host-config), notify the control plane
                   and exit. A second signal exits immediately.
  SIGHUP           Reload --host-config, its certificates, --config and the TLS files of
                   backends, resolve DNS names again, and reopen the access log.

Exit codes:
  0  Shut down on request.
  1  Stopped unexpectedly or by a second signal, or could not start for a reason that
     may be temporary, such as a port in use. See the log.
  2  Invalid arguments or configuration. See standard error; restarting will not help.

Troubleshooting:
  curl http://127.0.0.1:9901/state   Show how this agent treats each backend, and why.
  curl http://127.0.0.1:9901/readyz  Show whether it has a configuration, or why not.";

const NO_POP: &str =
    "--pop NAME is required: give the name of this agent's POP as it appears in the fleet file";

/// The address to listen on if neither `--listen` nor the host file gives one.
const LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 8080);

/// The largest value accepted for `--cores`. A larger one is assumed to be a typo.
const MAX_CORES: usize = 1024;

/// Rampmeter's reverse proxy, with fleet-wide circuit breaking, backpressure and failover.
///
/// Connect to a control plane on this machine or a trusted network:
///   gateway-agent --control-plane http://127.0.0.1:7700 --pop fra1 --state-dir /var/lib/rampmeter/agent
/// Join from a new POP, with the token that `rampctl join create` prints:
///   gateway-agent --join TOKEN@cp.example.com:7700 --state-dir /var/lib/rampmeter/agent
/// Run without a control plane, using only local breakers:
///   gateway-agent --config fleet.yaml --pop fra1
#[derive(Debug, Parser)]
#[command(name = "gateway-agent", version, verbatim_doc_comment, after_help = AFTER_HELP)]
#[command(group(ArgGroup::new("source").required(true).multiple(true).args(["control_plane", "join", "config"])))]
pub struct Cli {
    /// Control plane URLs (`http://HOST:PORT`), separated by commas. The first one that responds is
    /// used. Use `https://HOST:PORT` if this agent has joined the fleet with --join.
    #[arg(long, env = "RAMPMETER_CONTROL_PLANE", value_name = "URL[,URL…]", value_delimiter = ',',
          value_parser = ControlPlane::new)]
    pub control_plane: Vec<ControlPlane>,

    /// Join a fleet over TLS. Give TOKEN@HOST:PORT[,HOST:PORT…] as printed by
    /// `rampctl join create`, or a file that contains it. The agent saves and renews its
    /// certificate, so the same command still starts it after the token has expired.
    #[arg(
        long,
        env = "RAMPMETER_JOIN",
        hide_env_values = true,
        value_name = "TOKEN"
    )]
    pub join: Option<String>,

    /// Directory with this agent's certificate files: ca.pem, cert.pem and key.pem, or ca.crt,
    /// tls.crt and tls.key. Defaults to pki in the state directory.
    #[arg(long, env = "RAMPMETER_AGENT_PKI", value_name = "DIR")]
    pub pki: Option<PathBuf>,

    /// Run without a control plane, using this fleet file. The file is reloaded when it changes and
    /// on SIGHUP.
    #[arg(long, env = "RAMPMETER_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,

    /// Name of this agent's POP, as it appears in the fleet file. With --join, defaults to the POP
    /// in the token.
    #[arg(long, env = "RAMPMETER_POP", value_name = "NAME", value_parser = pop)]
    pub pop: Option<PopId>,

    /// Name of this agent, which must be unique in the fleet. Defaults to the name saved in the
    /// state directory, or a generated one.
    #[arg(long, env = "RAMPMETER_ID", value_name = "NAME", value_parser = agent)]
    pub id: Option<AgentId>,

    /// Address to serve requests on, as IP:PORT. Port 0 picks a free port. Defaults to the
    /// listeners in --host-config, or to 0.0.0.0:8080 if there are none.
    #[arg(long, value_parser = address, env = "RAMPMETER_LISTEN", value_name = "ADDR")]
    pub listen: Option<SocketAddr>,

    /// Host file with this machine's settings: listeners (with TLS and PROXY protocol), limits and
    /// trusted proxies. The file and its certificates are reloaded when they change and on SIGHUP.
    #[arg(long, env = "RAMPMETER_HOST_CONFIG", value_name = "FILE")]
    pub host_config: Option<PathBuf>,

    /// Address to serve /metrics, /healthz, /readyz and /state on, as IP:PORT. Port 0 picks a free
    /// port. Without TLS and a token or certificate, other machines get only /healthz and /readyz.
    #[arg(
        long,
        value_parser = address,
        env = "RAMPMETER_ADMIN",
        value_name = "ADDR",
        default_value = "127.0.0.1:9901"
    )]
    pub admin: SocketAddr,

    /// Export metrics to this OpenTelemetry collector every 30 s, using OTLP over gRPC:
    /// http://HOST:PORT.
    #[arg(long, env = "RAMPMETER_OTLP_METRICS", value_name = "URL")]
    pub otlp_metrics: Option<Collector>,

    /// Directory in which to save the agent's name, the last valid configuration and the latest
    /// decisions, so that the agent can start while the control plane is unreachable. By default,
    /// nothing is saved.
    #[arg(long, env = "RAMPMETER_STATE_DIR", value_name = "DIR")]
    pub state_dir: Option<PathBuf>,

    /// Unix socket for restarts without refused connections. A new agent receives the listening
    /// sockets from the running one, which drains and exits once the new agent is serving. With
    /// --control-plane, this requires --state-dir.
    #[arg(long, env = "RAMPMETER_HANDOVER", value_name = "PATH")]
    pub handover: Option<PathBuf>,

    /// Number of threads that serve requests, from 1 to 1024. Defaults to one per CPU core.
    #[arg(long, visible_alias = "workers", env = "RAMPMETER_CORES", value_name = "N", value_parser = cores)]
    pub cores: Option<usize>,

    /// Log level: error, warn, info, debug or trace. Levels can be set per module, as in
    /// `warn,gateway_agent=debug`. Logs go to standard error.
    #[arg(
        long,
        env = "RAMPMETER_LOG",
        value_name = "FILTER",
        default_value = "info"
    )]
    pub log: String,

    #[command(flatten)]
    pub log_format: process_setup::log::LogFormat,

    /// Fleet file to serve with if this agent has no saved configuration, and no control plane sends
    /// one within 3 s. The control plane's configuration replaces it.
    #[arg(long, env = "RAMPMETER_BOOTSTRAP_CONFIG", value_name = "FILE")]
    bootstrap_config: Option<PathBuf>,

    /// Treat this machine's clients of the admin port like those on other machines. Use this if a
    /// proxy or sidecar forwards to that port. The agent needs a certificate: see --join.
    #[arg(long, env = "RAMPMETER_ADMIN_REQUIRE_TLS")]
    admin_require_tls: bool,

    /// Allow anyone to read /metrics, without TLS or a token.
    #[arg(long, env = "RAMPMETER_PUBLIC_METRICS")]
    public_metrics: bool,
}

impl Cli {
    /// Parses the command line and the environment, or prints an error and exits.
    ///
    /// If only one of `--control-plane` and `--config` is given on the command line, the other's
    /// environment variable is ignored, because it may be meant for another program on this host.
    pub fn read() -> Self {
        let matches = process_setup::arguments(Self::command());
        let mut cli = Self::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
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

    /// Converts the command line into agent settings.
    ///
    /// # Errors
    ///
    /// Returns a message for the user if the host file is invalid.
    pub fn settings(mut self) -> Result<Settings, String> {
        let all = || thread::available_parallelism().map_or(1, usize::from);
        self.join()?;
        let pop = self.pop.ok_or(NO_POP)?;
        if self.config.is_some() && !self.control_plane.is_empty() {
            let why = "--control-plane (RAMPMETER_CONTROL_PLANE) and --config (RAMPMETER_CONFIG) \
                 cannot be used together: remove one of them, or use --bootstrap-config";
            return Err(why.to_owned());
        }
        if self.handover.is_some() && self.config.is_none() && self.state_dir.is_none() {
            let why = "--handover needs --state-dir: the new agent must have a configuration before it \
                 takes over connections";
            return Err(why.to_owned());
        }
        let host = HostFile::open(self.host_config)?;
        Ok(Settings {
            id: self.id,
            pop,
            cores: self.cores.unwrap_or_else(all),
            source: match self.config {
                Some(path) => Source::File(path),
                None => Source::ControlPlane(self.control_plane),
            },
            state_dir: self.state_dir,
            host,
            bootstrap: self.bootstrap_config,
            collector: self.otlp_metrics,
            admin_access: AdminAccess {
                requires_tls: self.admin_require_tls,
                has_public_metrics: self.public_metrics,
            },
        })
    }

    /// Applies `--join` and `--pki`: takes the control plane addresses and the POP from the join
    /// token, and loads the agent's credentials.
    fn join(&mut self) -> Result<(), String> {
        let kept = self.state_dir.as_ref().map(|dir| dir.join("pki"));
        let dir = self.pki.clone().or(kept);
        let mut token = None;
        if let Some(join) = &self.join {
            let planes;
            (token, planes) = read_join(join.trim(), dir.as_deref())?;
            // Addresses given with the token override `--control-plane`, because the token is valid
            // at those addresses.
            if !planes.is_empty() {
                self.control_plane = planes;
            }
        }
        if !self.control_plane.iter().any(ControlPlane::is_tls) {
            return match () {
                () if token.is_some() => Err(
                    "--join: the control plane address is missing; use TOKEN@HOST:PORT".to_owned(),
                ),
                () if self.admin_require_tls => Err(
                    "--admin-require-tls needs a certificate: join a fleet with --join to \
                         get one"
                        .to_owned(),
                ),
                () => Ok(()),
            };
        }
        let Some(dir) = dir else {
            let why =
                "https:// control planes need --state-dir, where the agent stores its certificate";
            return Err(why.to_owned());
        };
        let credentials = Arc::new(Credentials::open(&dir, token.as_deref())?);
        match (&self.pop, credentials.pop()) {
            (Some(given), Some(pop)) if *given != pop => {
                return Err(format!(
                    "--pop {given}: this agent's token or certificate is for the POP {pop}; remove \
                     --pop"
                ));
            }
            (Some(_), _) => {}
            (None, pop) => self.pop = pop,
        }
        self.id = self.id.take().or_else(|| credentials.agent());
        let planes = self.control_plane.drain(..);
        let planes = planes.map(|plane| plane.with_credentials(credentials.clone()));
        self.control_plane = planes.collect();
        Ok(())
    }
}

/// Parses the value of `--join`, which is `TOKEN@HOST:PORT,HOST:PORT` or the path of a file that
/// contains it. An agent that has already joined can start even if the file is missing.
fn read_join(
    given: &str,
    dir: Option<&Path>,
) -> Result<(Option<String>, Vec<ControlPlane>), String> {
    let text = if given.starts_with(JoinToken::KIND) {
        given.to_owned()
    } else {
        match (
            bounded_files::read_argument_to_string(
                Path::new(given),
                bounded_files::MAX_TOKEN_BYTES,
            ),
            dir.and_then(Credentials::last_host),
        ) {
            (Ok(text), _) => text,
            (Err(error), Some(host)) => {
                tracing::warn!(
                    "cannot read the --join file: {error}; continuing without it, because this \
                     agent has already joined"
                );
                return Ok((None, planes(&host)?));
            }
            // Leave the value of `--join` out of the error message, because it may be a mistyped
            // secret token.
            (Err(error), None) => {
                return Err(format!(
                    "--join is neither a token (tokens begin with rmj1.) nor a readable file: \
                     {error}"
                ));
            }
        }
    };
    // The `--join` file may contain a whole command line, so search its words for the join token.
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

/// Returns the addresses to listen on: `--listen`, the host file's listeners, or the default
/// address.
///
/// # Errors
///
/// Returns an error if both `--listen` and the host file specify listeners.
pub fn addresses(listen: Option<SocketAddr>, host: &Host) -> Result<Vec<SocketAddr>, String> {
    let listeners: Vec<_> = host.addresses().collect();
    match (listen, listeners.is_empty()) {
        (None, false) => Ok(listeners),
        (listen, true) => Ok(vec![listen.unwrap_or(LISTEN)]),
        (Some(listen), false) => Err(format!(
            "--listen {listen} and the listeners in --host-config cannot be used together: \
             remove one of them"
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
    parsed.map_err(|_| "expected IP:PORT, for example 0.0.0.0:8080 or [::1]:8080".to_owned())
}

fn cores(text: &str) -> Result<usize, String> {
    let number = text.parse().ok();
    let fits = number.filter(|number| (1..=MAX_CORES).contains(number));
    fits.ok_or_else(|| format!("expected a number from 1 to {MAX_CORES}"))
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
