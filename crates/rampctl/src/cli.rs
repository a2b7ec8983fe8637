//! Defines rampctl's command line.
//!
//! Every flag has an environment variable. The variables of command-specific flags start with
//! `RAMPMETER_CTL_`, so that variables set for an agent or a control plane do not affect rampctl.

mod config;
mod drill;
mod envoy;
mod groups;
mod identity;
mod moment;
mod primary;
mod steer;
mod traffic;

use std::{
    path::PathBuf,
    time::{Duration, SystemTime},
};

use clap::{
    ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum,
    builder::{BoolishValueParser, NonEmptyStringValueParser},
    parser::ValueSource,
};
use clap_complete::Shell;
use rampmeter_api::v1::Version;

use crate::login::Login;
pub(crate) use config::{Apply, Candidate, Rollout, Stages};
pub(crate) use drill::{Drill, Failover, Fault};
pub(crate) use envoy::Envoy;
pub use identity::Proof;
pub(crate) use identity::{Authority, Join, Revoke, Token};
use moment::moment;
pub(crate) use primary::Primary;
pub(crate) use steer::{
    Approve, Drain, Endpoint, Mode, Override, Plan, PlanAction, Split, Target, Undrain,
};
pub(crate) use traffic::{Route, Rows};

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  the control plane reported an error, or a local operation failed
  2  the command line is invalid
  3  the control plane is unreachable, or did not respond in time
  4  the backend, service or agent does not exist
  5  the request was rejected: the file or the request is invalid, or is not
     allowed in the current state
  6  a drill or a rollout did not pass, --strict found a warning, or requests
     would not be served without a region";

/// The help heading for the options that every command accepts.
const EVERY_COMMAND: &str = "Global options";

/// Inspect and operate a Rampmeter fleet
#[derive(Debug, Parser)]
#[command(name = "rampctl", version, after_help = EXIT_CODES, propagate_version = true)]
pub struct Cli {
    /// URL of any control plane replica: http://HOST:PORT or https://HOST:PORT. Given a
    /// comma-separated list, rampctl uses the first one that responds. A URL saved by
    /// `rampctl login` replaces the default
    #[arg(
        long,
        global = true,
        help_heading = EVERY_COMMAND,
        env = "RAMPMETER_CONTROL_PLANE",
        default_value = "http://127.0.0.1:7700",
        value_name = "URL",
        value_parser = urls
    )]
    pub control_plane: String,
    /// Output format
    #[arg(
        short,
        long,
        global = true,
        help_heading = EVERY_COMMAND,
        env = "RAMPMETER_OUTPUT",
        default_value = "table"
    )]
    pub output: Output,
    /// How long to wait for the control plane to respond, for example 500ms or 10s
    #[arg(
        long,
        global = true,
        help_heading = EVERY_COMMAND,
        env = "RAMPMETER_TIMEOUT",
        default_value = "10s",
        value_name = "DURATION",
        value_parser = duration
    )]
    pub timeout: Duration,
    /// The credentials and TLS settings for connecting to the control plane.
    #[command(flatten)]
    pub proof: Proof,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// Returns the definition of rampctl's command line.
pub fn command_line() -> clap::Command {
    groups::with_grouped_help(Cli::command())
}

impl Cli {
    /// Reads the arguments from the command line, the environment and the settings saved by
    /// `rampctl login`.
    ///
    /// # Errors
    ///
    /// Returns an error if an argument is invalid.
    pub fn read(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self::with_login(Self::from_arg_matches(matches)?, matches))
    }

    fn with_login(mut cli: Self, matches: &ArgMatches) -> Self {
        let is_default = matches.value_source("control_plane") == Some(ValueSource::DefaultValue);
        if cli.proof.local_pki.is_some() {
            if is_default {
                cli.control_plane = cli.control_plane.replace("http:", "https:");
            }
            return cli;
        }
        let Some(login) = Login::read() else {
            return cli;
        };
        if is_default {
            cli.control_plane.clone_from(&login.control_plane);
        }
        // Send the saved token only to the control planes that it was saved for.
        let is_its = login.covers(&cli.control_plane);
        if is_its && cli.proof.token.is_none() && !matches!(cli.command, Command::Login) {
            cli.proof.token = Some(login.token);
            cli.proof.is_kept = true;
            cli.proof.ca = cli.proof.ca.or(login.ca);
        }
        cli
    }
}

/// The output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Tables and text for people to read.
    Table,
    /// The API's messages as canonical JSON, for scripts. Streams print one message per line.
    /// Optional fields (`throttle`, `override`, `drain`, `plan` and times) are omitted when unset,
    /// so supply a default in jq, for example `.throttle // 1`.
    Json,
}

/// rampctl's commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show a summary of the fleet's health
    Status,
    /// List backends with their breaker state and traffic
    ///
    /// Rates are averages over the last 10 seconds.
    #[command(after_help = "Examples:
  rampctl backends --state open --state half-open
  rampctl backends -o json | jq -r '.backends[] | select(.admission < 1).name'")]
    Backends {
        /// Show only the backends of this service
        #[arg(long, env = "RAMPMETER_CTL_SERVICE")]
        service: Option<String>,
        /// Show only backends whose breaker is in this state; may be repeated
        #[arg(
            long = "state",
            env = "RAMPMETER_CTL_STATE",
            value_delimiter = ',',
            ignore_case = true
        )]
        states: Vec<State>,
    },
    /// Explain why a backend is in its current state, and what happens next
    #[command(after_help = "Example:\n  rampctl explain payments/us-east")]
    Explain {
        /// The backend to explain, as SERVICE/REGION
        name: String,
    },
    /// List services with the breaker state of each region
    ///
    /// Rates are averages over the last 10 seconds.
    Services,
    /// Show which regions receive a service's traffic, and why
    #[command(after_help = "Examples:
  rampctl service payments
  rampctl service payments -o json | jq .plan.shedPerSecond")]
    Service {
        /// The name of the service
        name: String,
    },
    /// Open a live view of the fleet in this terminal
    ///
    /// Press ? in the view to list the keys.
    Top {
        /// Name to record as the author of changes made in this view. Defaults to your token's
        /// name, or else your user name
        #[arg(long, env = "RAMPMETER_CTL_ACTOR")]
        actor: Option<String>,
    },
    /// Print every backend's state, then each change as it happens
    Watch {
        /// Watch only the backends of this service
        #[arg(long, env = "RAMPMETER_CTL_SERVICE")]
        service: Option<String>,
    },
    /// List agents and the hosts they run on
    ///
    /// The list includes agents that were lost within the last day and have not been replaced.
    Agents {
        /// Show only the agents in this POP
        #[arg(value_name = "POP", conflicts_with = "pop")]
        named: Option<String>,
        /// Show only the agents in this POP (same as the POP argument)
        #[arg(long, env = "RAMPMETER_CTL_POP")]
        pop: Option<String>,
    },
    /// List recent events, oldest first
    ///
    /// Repeated events are combined into one line, unless --limit is given.
    #[command(after_help = "Examples:
  rampctl events payments/us-east --limit 5
  rampctl events payments
  rampctl events --since 14:00 --until 14:10
  rampctl events --follow -o json")]
    Events {
        /// Show only the events of this backend (SERVICE/REGION), or the service-wide events of
        /// this service
        #[arg(value_name = "BACKEND|SERVICE", conflicts_with_all = ["backend", "service"])]
        named: Option<String>,
        /// Show only the events of this backend, given as SERVICE/REGION
        #[arg(long, env = "RAMPMETER_CTL_BACKEND")]
        backend: Option<String>,
        /// Show only the service-wide events of this service: failover plans, drains, drills and
        /// quotas
        #[arg(long, env = "RAMPMETER_CTL_SERVICE", conflicts_with = "backend")]
        service: Option<String>,
        /// Keep running, and print new events as they happen
        #[arg(long, env = "RAMPMETER_CTL_FOLLOW", value_parser = BoolishValueParser::new())]
        follow: bool,
        /// Show only events from this time on. Give a time in UTC, such as 14:02 or "2026-11-23
        /// 14:02:11", or an age, such as 2h for two hours ago
        #[arg(long, env = "RAMPMETER_CTL_SINCE", value_name = "TIME", value_parser = moment)]
        since: Option<SystemTime>,
        /// Show only events up to this time, in the same format as --since
        #[arg(
            long,
            env = "RAMPMETER_CTL_UNTIL",
            value_name = "TIME",
            value_parser = moment,
            conflicts_with = "follow"
        )]
        until: Option<SystemTime>,
        /// Maximum number of events to show, keeping the most recent. Defaults to 50, or 1000 with
        /// --since or --until
        #[arg(
            long,
            env = "RAMPMETER_CTL_LIMIT",
            value_parser = clap::value_parser!(u32).range(1..=1000)
        )]
        limit: Option<u32>,
    },
    /// Check fleet files and host files for errors, without a control plane
    #[command(
        after_help = "Examples:\n  rampctl validate fleet.yaml host.yaml\n  rampctl validate --strict -o json fleet/"
    )]
    Validate {
        /// Fleet, team or host files (YAML or JSON), or a directory of them. Use - for standard
        /// input
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Exit with code 6 if there is a warning
        #[arg(long, env = "RAMPMETER_CTL_STRICT", value_parser = BoolishValueParser::new())]
        strict: bool,
    },
    /// Apply a fleet file, a team's file or a directory of files
    ///
    /// The change is atomic: either all of it is applied, or none of it.
    #[command(after_help = "Examples:
  rampctl apply fleet.yaml --dry-run
  rampctl apply teams/payments/ --staged
  rampctl apply fleet.yaml --expected-revision 7 --reason 'CHG-7: more capacity'
  rampctl apply --revision 6 --reason 'INC-42: back to what worked'
  rampctl config | sed 's/open_duration: 30s/open_duration: 2s/' | rampctl apply -f -")]
    Apply(Apply),
    /// Print the active configuration, an earlier revision, or the history
    #[command(after_help = "Examples:
  rampctl config > fleet.yaml
  rampctl config --history
  rampctl config --defaults | grep payments.breaker
  rampctl config --revision 6 | diff - fleet.yaml")]
    Config {
        /// Print this earlier revision. The last 32 revisions are kept, up to 16 MiB in total
        #[arg(long, env = "RAMPMETER_CTL_REVISION", conflicts_with = "history")]
        revision: Option<u64>,
        /// List who changed the configuration, when and why, newest first
        #[arg(long, env = "RAMPMETER_CTL_HISTORY", value_parser = BoolishValueParser::new())]
        history: bool,
        /// List the effective value of every setting, including the defaults of this rampctl
        /// version
        #[arg(
            long,
            env = "RAMPMETER_CTL_DEFAULTS",
            conflicts_with = "history",
            value_parser = BoolishValueParser::new()
        )]
        defaults: bool,
    },
    /// Temporarily force a backend's breaker into a mode, or clear the override
    #[command(after_help = "Examples:
  rampctl override payments/us-east --mode open --for 10m --reason 'INC-42: disk full'
  rampctl override payments/us-east --clear --reason 'INC-42 is over'")]
    Override(Override),
    /// Temporarily move traffic out of a region
    ///
    /// The other regions take over as much of the traffic as they have capacity for.
    #[command(after_help = "Examples:
  rampctl drain us-east --dry-run
  rampctl drain us-east --for 30m --reason 'CHG-7: kernel update'
  rampctl drain us-east --service payments --for 10m --reason 'INC-42: slow disk'")]
    Drain(Drain),
    /// End a drain, so that the region receives traffic again
    #[command(after_help = "Example:\n  rampctl undrain us-east --reason 'CHG-7 is done'")]
    Undrain(Undrain),
    /// Show or approve a service's failover plan
    ///
    /// A failover plan says how much of a service's traffic goes to each region. This command shows
    /// the active plan, and any plan that is waiting for approval.
    #[command(
        args_conflicts_with_subcommands = true,
        subcommand_negates_reqs = true,
        after_help = "Examples:
  rampctl plan payments
  rampctl plan approve payments --version 1795442531500.7 --reason 'INC-42: us-east is gone'"
    )]
    Plan(Plan),
    /// Simulate a region failure on live traffic and measure the effect
    #[command(subcommand)]
    Drill(Drill),
    /// Evaluate a candidate configuration without affecting traffic
    #[command(subcommand)]
    Candidate(Candidate),
    /// Create tokens that let new agents join the fleet
    #[command(subcommand)]
    Join(Join),
    /// Create and list access tokens for people and scripts
    #[command(subcommand)]
    Token(Token),
    /// Revoke a token, or the credentials of an agent or a person
    ///
    /// A revocation takes effect immediately.
    #[command(subcommand)]
    Revoke(Revoke),
    /// Rotate the fleet's certificate authority (CA) without downtime
    ///
    /// Run the three steps in order: prepare, switch and finish.
    #[command(subcommand)]
    Authority(Authority),
    /// Save an access token for later commands
    ///
    /// Prompts for the token unless --token is given.
    #[command(after_help = "Example:\n  rampctl login --control-plane https://cp.example.com:7700")]
    Login,
    /// Delete the token saved by `rampctl login`
    Logout,
    /// Show the name and role that you are authenticated as
    Whoami,
    /// Print a shell completion script
    #[command(after_help = "Example:\n  rampctl completions bash > /etc/bash_completion.d/rampctl")]
    Completions {
        /// The shell to generate completions for
        shell: Shell,
    },
    /// List outages and drills with their cause and impact, newest first
    #[command(after_help = "Examples:
  rampctl outages
  rampctl outages payments/us-east")]
    Outages {
        /// Show only the outages of this backend (SERVICE/REGION) or service
        #[arg(value_name = "BACKEND|SERVICE")]
        name: Option<String>,
        /// Maximum number of outages to show, keeping the most recent
        #[arg(long, env = "RAMPMETER_CTL_LIMIT", default_value = "50", value_parser = clap::value_parser!(u32).range(1..=1000))]
        limit: u32,
    },
    /// Print an outage's report and timeline as Markdown, for a post-mortem
    #[command(after_help = "Examples:
  rampctl outage payments/us-east > post-mortem.md
  rampctl outage payments/us-east@2026-11-23T18:30:12Z")]
    Outage {
        /// An outage ID from `rampctl outages`, or the name of a backend or region to show its
        /// latest outage
        #[arg(value_name = "ID|BACKEND|REGION")]
        id: String,
    },
    /// List endpoints with their state, request rate, failures and latency, worst first
    #[command(after_help = "Examples:
  rampctl endpoints payments/us-east
  rampctl endpoints --filter ejected")]
    Endpoints {
        /// Show only the endpoints of this backend (SERVICE/REGION) or service
        #[arg(value_name = "BACKEND|SERVICE")]
        name: Option<String>,
        #[command(flatten)]
        rows: Rows,
    },
    /// List routes by method, with their status codes, failures and latency, worst first
    #[command(after_help = "Examples:
  rampctl routes payments
  rampctl routes --filter 'POST 404'")]
    Routes {
        /// Show only the routes of this service
        service: Option<String>,
        #[command(flatten)]
        rows: Rows,
    },
    /// List regions, their outages, and whether each could be lost safely
    ///
    /// For a region that is down, the output also shows the impact on each service.
    Regions,
    /// Predict whether all requests would still be served without a region
    ///
    /// The prediction changes nothing. Exits with code 6 if some of the current requests would not
    /// be served. Writes that would only wait to be moved are reported, but are not a failure.
    #[command(
        after_help = "Examples:\n  rampctl survive us-east\n  rampctl survive us-east --service payments --strict"
    )]
    Survive {
        /// The region to assume is lost
        region: String,
        /// Predict only for this service
        #[arg(long, env = "RAMPMETER_CTL_SERVICE")]
        service: Option<String>,
        /// Also exit with code 6 if a region's capacity is unknown, or if the last day's peak
        /// traffic would not be served
        #[arg(long, env = "RAMPMETER_CTL_STRICT", value_parser = BoolishValueParser::new())]
        strict: bool,
    },
    /// Estimate what switching from SHADOW to ENFORCE mode would have done
    ///
    /// Lists each incident of the services in SHADOW mode with what clients got, and estimates how
    /// many requests failover and the concurrency limit would have saved and rejected.
    #[command(after_help = "Example:\n  rampctl shadow --last 7d")]
    Shadow {
        /// The period to report on, up to 7d
        #[arg(long, env = "RAMPMETER_CTL_LAST", default_value = "1d", value_name = "DURATION", value_parser = duration)]
        last: Duration,
    },
    /// Show or move the region that gets a service's writes
    ///
    /// During a move, agents hold new writes and finish those in flight, so that two regions never
    /// get writes at once. With a role check, they hold the writes until the new region passes it.
    /// The writes never return by themselves. Exits with code 5 if the switch is cancelled.
    #[command(after_help = "Examples:
  rampctl primary
  rampctl primary orders us-west --reason 'INC-42: us-west was promoted'
  rampctl primary orders us-west --reason 'CHG-7' --run 'patronictl switchover --force'
  rampctl primary orders --home --reason 'CHG-7 is done'")]
    Primary(Primary),
    /// Drain or undrain a single endpoint, for example during a deployment
    #[command(subcommand)]
    Endpoint(Endpoint),
    /// Show the route, filters, service and regions that a request would use
    #[command(after_help = "Examples:
  rampctl route 'GET https://shop.example.com/admin' --client 203.0.113.9
  rampctl route 'POST https://shop.example.com/pay' -H 'x-canary: true' --file fleet.yaml")]
    Route(Route),
    /// List, roll back or resume traffic splits, such as canary releases
    #[command(subcommand)]
    Split(Split),
    /// Show or control the staged rollout of a configuration change
    Rollout {
        /// ID of the rollout, if several are running
        #[arg(long, global = true, env = "RAMPMETER_CTL_ROLLOUT_ID")]
        id: Option<String>,
        #[command(subcommand)]
        action: Option<Rollout>,
    },
    /// Restore the previous configuration immediately
    ///
    /// Requires the operator role. A token that is limited to a team undoes only that team's last
    /// change.
    #[command(after_help = "Example:\n  rampctl revert --reason 'INC-42: began with revision 7'")]
    Revert {
        /// Remove services that are not in the previous revision, even if they still have traffic
        #[arg(long, env = "RAMPMETER_CTL_BREAK_GLASS", value_parser = BoolishValueParser::new())]
        break_glass: bool,
        #[command(flatten)]
        by: By,
    },
    /// Configure an Envoy proxy to act as an agent of the fleet
    #[command(subcommand)]
    Envoy(Envoy),
}

/// The arguments that record who made a change and why. The reason is required.
#[derive(Debug, Args)]
pub struct Why {
    /// Reason for the change, which is recorded in the event log
    #[arg(
        long,
        env = "RAMPMETER_CTL_REASON",
        value_parser = NonEmptyStringValueParser::new()
    )]
    pub reason: String,
    /// Name to record as the author of the change. Defaults to your token's name, or else your user
    /// name
    #[arg(long, env = "RAMPMETER_CTL_ACTOR")]
    pub actor: Option<String>,
}

/// The arguments that record who made a change and why. The reason is optional.
#[derive(Debug, Clone, Default, Args)]
pub struct By {
    /// Reason for the change, which is recorded in the event log and, for configuration changes, in
    /// `rampctl config --history`
    #[arg(long, env = "RAMPMETER_CTL_REASON")]
    pub reason: Option<String>,
    /// Name to record as the author of the change. Defaults to your token's name, or else your user
    /// name
    #[arg(long, env = "RAMPMETER_CTL_ACTOR")]
    pub actor: Option<String>,
}

/// A breaker state to filter backends by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum State {
    /// Requests are sent to the backend
    Closed,
    /// No requests are sent to the backend
    Open,
    /// Only trial requests are sent, to check for recovery
    #[value(alias = "half_open")]
    HalfOpen,
}

pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let days = text
        .strip_suffix('d')
        .and_then(|days| days.trim_end().parse::<u16>().ok());
    days.map(|days| Duration::from_hours(24 * u64::from(days)))
        .or_else(|| fleet_config::parse_duration(text))
        .filter(|duration| !duration.is_zero())
        .ok_or_else(|| {
            "use a positive number with the unit ms, s, m, h or d, for example 10m".to_owned()
        })
}

fn share(text: &str) -> Result<f64, String> {
    fleet_config::parse_share(text)
        .ok_or_else(|| "use a percentage such as 50%, or a number from 0 to 1".to_owned())
}

fn positive_share(text: &str) -> Result<f64, String> {
    share(text).and_then(|share| {
        if share > 0.0 {
            Ok(share)
        } else {
            Err("use a value of more than 0% and at most 100%".to_owned())
        }
    })
}

/// Parses a plan version of the form `EPOCH.REVISION`.
fn version(text: &str) -> Result<Version, String> {
    let parse = |text: &str| {
        let (epoch, revision) = text.split_once('.')?;
        Some(Version {
            epoch: epoch.parse().ok()?,
            revision: revision.parse().ok()?,
        })
    };
    parse(text).ok_or_else(|| "use the form EPOCH.REVISION, as shown by `rampctl plan`".to_owned())
}

/// Parses a comma-separated list of control plane URLs, in the same format that agents accept.
fn urls(text: &str) -> Result<String, String> {
    let urls = text.split(',').map(|one| url(one.trim()));
    Ok(urls.collect::<Result<Vec<_>, _>>()?.join(","))
}

/// Parses `http://HOST:PORT` or `https://HOST:PORT`. The scheme defaults to `http`.
fn url(text: &str) -> Result<String, String> {
    let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
    let authority = rest.strip_suffix('/').unwrap_or(rest);
    let valid = authority.parse::<tonic::transport::Uri>().is_ok_and(|uri| {
        uri.path_and_query().is_none() && uri.port_u16().is_some() && uri.host().is_some()
    });
    match (scheme, valid) {
        ("http" | "https", true) => Ok(format!("{scheme}://{authority}")),
        _ => Err(
            "use http://HOST:PORT or https://HOST:PORT, for example http://127.0.0.1:7700"
                .to_owned(),
        ),
    }
}
