//! The command line. Every flag has an environment variable; those of one
//! command start with `RAMPMETER_CTL_`, so that an agent's or a control plane's
//! environment does not change what rampctl does.

mod added;
mod config;
mod drill;
mod identity;
mod moment;
mod steer;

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
pub(crate) use added::{Added, AddedFlags, Endpoint, Envoy, Rollout, Route, Split, Target};
pub(crate) use config::{Apply, Candidate};
pub(crate) use drill::{Drill, Failover, Fault};
pub use identity::Proof;
pub(crate) use identity::{Authority, Join, Revoke, Token};
use moment::moment;
pub(crate) use steer::{Approve, Drain, Mode, Override, Plan, PlanAction, Undrain};

const EXIT_CODES: &str = "\
Exit codes:
  0  done
  1  the control plane failed, or something here did
  2  the command line is wrong
  3  the control plane cannot be reached, or does not answer in time
  4  there is no such backend, service or agent
  5  the control plane refused: the file or the request is wrong, or it is not
     the time for it
  6  a drill or a rollout did not pass, --strict found a warning, or callers
     would not be served without a region";

/// Heads the options that each command has.
const EVERY_COMMAND: &str = "Options of every command";

/// Ask a Rampmeter fleet how it is, and decide for it.
#[derive(Debug, Parser)]
#[command(name = "rampctl", version, after_help = EXIT_CODES, propagate_version = true)]
pub struct Cli {
    /// The control plane, any replica: http://HOST:PORT or https://HOST:PORT; of several, with
    /// commas, the first that answers. Without it, that of `rampctl login`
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
    /// Tables for people, or the API's JSON for scripts
    #[arg(
        short,
        long,
        global = true,
        help_heading = EVERY_COMMAND,
        env = "RAMPMETER_OUTPUT",
        default_value = "table"
    )]
    pub output: Output,
    /// How long to wait for an answer, for example 500ms or 10s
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
    /// Who calls.
    #[command(flatten)]
    pub proof: Proof,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// The whole command line: [`Cli`], and the commands that came after its release.
pub fn command_line() -> clap::Command {
    AddedFlags::augment(Added::augment_subcommands(Cli::command()))
}

/// One run of rampctl, with any command of [`command_line`].
#[derive(Debug)]
pub struct Invocation {
    /// Its `command` stands for nothing if there is an added one.
    pub(crate) cli: Cli,
    pub(crate) added: Option<Added>,
    pub(crate) flags: AddedFlags,
}

impl Invocation {
    /// From the command line, the environment and what `rampctl login` kept.
    ///
    /// # Errors
    /// An argument is wrong.
    pub fn read(matches: &ArgMatches) -> Result<Self, clap::Error> {
        if !matches.subcommand_name().is_some_and(Added::has_subcommand) {
            return Ok(Self {
                flags: AddedFlags::read(matches),
                ..Cli::read(matches)?.into()
            });
        }
        let cli = Cli {
            control_plane: matches
                .get_one("control_plane")
                .cloned()
                .unwrap_or_default(),
            output: matches.get_one("output").copied().unwrap_or(Output::Table),
            timeout: matches.get_one("timeout").copied().unwrap_or_default(),
            proof: Proof::from_arg_matches(matches)?,
            command: Command::Status,
        };
        Ok(Self {
            cli: Cli::with_login(cli, matches),
            added: Some(Added::from_arg_matches(matches)?),
            flags: AddedFlags::default(),
        })
    }
}

impl From<Cli> for Invocation {
    fn from(cli: Cli) -> Self {
        Self {
            cli,
            added: None,
            flags: AddedFlags::default(),
        }
    }
}

impl Cli {
    /// From the command line, the environment and what `rampctl login` kept.
    ///
    /// # Errors
    /// An argument is wrong.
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
        // The token goes nowhere else.
        let is_its = cli.control_plane == login.control_plane;
        if is_its && cli.proof.token.is_none() && !matches!(cli.command, Command::Login) {
            cli.proof.token = Some(login.token);
            cli.proof.is_kept = true;
            cli.proof.ca = cli.proof.ca.or(login.ca);
        }
        cli
    }
}

/// How to print.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// For people.
    Table,
    /// For scripts: canonical JSON of the API's messages; streams print one message a
    /// line. Fields that are not set are left out where unset is not 0: `throttle`,
    /// `override`, `drain`, `plan`, times; in jq `.throttle // 1`.
    Json,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// The fleet in a few lines
    Status,
    /// Every backend with its breaker; rates are averages of the last ten seconds
    #[command(after_help = "Examples:
  rampctl backends --state open --state half-open
  rampctl backends -o json | jq -r '.backends[] | select(.admission < 1).name'")]
    Backends {
        /// Only this service
        #[arg(long, env = "RAMPMETER_CTL_SERVICE")]
        service: Option<String>,
        /// Only this state; may be given several times
        #[arg(
            long = "state",
            env = "RAMPMETER_CTL_STATE",
            value_delimiter = ',',
            ignore_case = true
        )]
        states: Vec<State>,
    },
    /// Why a backend is in the state it is in, and what happens next
    #[command(after_help = "Example:\n  rampctl explain payments/us-east")]
    Explain {
        /// SERVICE/REGION
        name: String,
    },
    /// Every service, with the state of its regions; rates as of `backends`
    Services,
    /// Where a service's traffic goes, and why
    #[command(after_help = "Examples:
  rampctl service payments
  rampctl service payments -o json | jq .plan.shedPerSecond")]
    Service {
        /// SERVICE
        name: String,
    },
    /// The fleet live in this terminal; ? there lists the keys
    Top {
        /// Who decides what is changed there; the user of this shell if not given
        #[arg(long, env = "RAMPMETER_CTL_ACTOR")]
        actor: Option<String>,
    },
    /// Every backend once, then every change as it happens
    Watch {
        /// Only this service
        #[arg(long, env = "RAMPMETER_CTL_SERVICE")]
        service: Option<String>,
    },
    /// Every agent with its machine, also those lost within the last day and not replaced
    Agents {
        /// Only this POP
        #[arg(value_name = "POP", conflicts_with = "pop")]
        named: Option<String>,
        /// The same
        #[arg(long, env = "RAMPMETER_CTL_POP")]
        pop: Option<String>,
    },
    /// What happened, oldest first; repeats are folded into one line, unless --limit is given
    #[command(after_help = "Examples:
  rampctl events payments/us-east --limit 5
  rampctl events payments
  rampctl events --since 14:00 --until 14:10
  rampctl events --follow -o json")]
    Events {
        /// Only this backend, SERVICE/REGION, or what was decided about this service as a whole
        #[arg(value_name = "BACKEND|SERVICE", conflicts_with_all = ["backend", "service"])]
        named: Option<String>,
        /// Only this backend, SERVICE/REGION
        #[arg(long, env = "RAMPMETER_CTL_BACKEND")]
        backend: Option<String>,
        /// Only what was decided about this service as a whole: plans, drains, drills,
        /// quotas
        #[arg(long, env = "RAMPMETER_CTL_SERVICE", conflicts_with = "backend")]
        service: Option<String>,
        /// Then go on with new events as they happen
        #[arg(long, env = "RAMPMETER_CTL_FOLLOW", value_parser = BoolishValueParser::new())]
        follow: bool,
        /// Only from then on, in UTC: 14:02, "2026-11-23 14:02:11", or 2h for two hours ago
        #[arg(long, env = "RAMPMETER_CTL_SINCE", value_name = "TIME", value_parser = moment)]
        since: Option<SystemTime>,
        /// Only until then
        #[arg(
            long,
            env = "RAMPMETER_CTL_UNTIL",
            value_name = "TIME",
            value_parser = moment,
            conflicts_with = "follow"
        )]
        until: Option<SystemTime>,
        /// How many of the latest; 50 if not given, 1000 with --since or --until
        #[arg(
            long,
            env = "RAMPMETER_CTL_LIMIT",
            value_parser = clap::value_parser!(u32).range(1..=1000)
        )]
        limit: Option<u32>,
    },
    /// Check fleet files and agents' host files, without a control plane
    #[command(
        after_help = "Examples:\n  rampctl validate fleet.yaml host.yaml\n  rampctl validate --strict -o json fleet/"
    )]
    Validate {
        /// Fleet, team or host files, YAML or JSON, or a folder of them; - for standard input
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Put a fleet file, a folder or a team's file into force, whole or not at all
    #[command(after_help = "Examples:
  rampctl apply fleet.yaml --dry-run
  rampctl apply teams/payments/ --staged
  rampctl apply fleet.yaml --expected-revision 7 --reason 'CHG-7: more capacity'
  rampctl apply --revision 6 --reason 'INC-42: back to what worked'
  rampctl config | sed 's/open_duration: 30s/open_duration: 2s/' | rampctl apply -f -")]
    Apply(Apply),
    /// The fleet file in force, an earlier one, or who changed it when and why
    #[command(after_help = "Examples:
  rampctl config > fleet.yaml
  rampctl config --history
  rampctl config --defaults | grep payments.breaker
  rampctl config --revision 6 | diff - fleet.yaml")]
    Config {
        /// An earlier revision; the last 32 are kept, 16 MiB of them at most
        #[arg(long, env = "RAMPMETER_CTL_REVISION", conflicts_with = "history")]
        revision: Option<u64>,
        /// List the changes instead, newest first
        #[arg(long, env = "RAMPMETER_CTL_HISTORY", value_parser = BoolishValueParser::new())]
        history: bool,
        /// List every setting that has a value instead, also the defaults of this version
        #[arg(
            long,
            env = "RAMPMETER_CTL_DEFAULTS",
            conflicts_with = "history",
            value_parser = BoolishValueParser::new()
        )]
        defaults: bool,
    },
    /// Force a backend's breaker for a while, or let it go again
    #[command(after_help = "Examples:
  rampctl override payments/us-east --mode open --for 10m --reason 'INC-42: disk full'
  rampctl override payments/us-east --clear --reason 'INC-42 is over'")]
    Override(Override),
    /// Take a region out of traffic for a while; the others take over what fits
    #[command(after_help = "Examples:
  rampctl drain us-east --dry-run
  rampctl drain us-east --for 30m --reason 'CHG-7: kernel update'
  rampctl drain us-east --service payments --for 10m --reason 'INC-42: slow disk'")]
    Drain(Drain),
    /// Put a drained region back into traffic now
    #[command(after_help = "Example:\n  rampctl undrain us-east --reason 'CHG-7 is done'")]
    Undrain(Undrain),
    /// The plan of where a service's traffic goes, and the one that waits for approval
    #[command(
        args_conflicts_with_subcommands = true,
        subcommand_negates_reqs = true,
        after_help = "Examples:
  rampctl plan payments
  rampctl plan approve payments --version 1795442531500.7 --reason 'INC-42: us-east is gone'"
    )]
    Plan(Plan),
    /// Rehearse a failure, and see what users would see
    #[command(subcommand)]
    Drill(Drill),
    /// A configuration that runs beside the one in force, and acts on nothing
    #[command(subcommand)]
    Candidate(Candidate),
    /// Let new agents join the fleet
    #[command(subcommand)]
    Join(Join),
    /// Tokens for people and scripts
    #[command(subcommand)]
    Token(Token),
    /// End a token or an agent's certificates at once
    #[command(subcommand)]
    Revoke(Revoke),
    /// Replace the fleet's authority while everything runs, in three steps
    #[command(subcommand)]
    Authority(Authority),
    /// Keep a token for later commands: the given one, or it asks
    #[command(after_help = "Example:\n  rampctl login --control-plane https://cp.example.com:7700")]
    Login,
    /// Forget what `rampctl login` kept
    Logout,
    /// Who the control plane takes you for
    Whoami,
    /// Completion script for a shell
    #[command(after_help = "Example:\n  rampctl completions bash > /etc/bash_completion.d/rampctl")]
    Completions {
        /// Which shell
        shell: Shell,
    },
}

/// Who decides, and why.
#[derive(Debug, Args)]
pub struct Why {
    /// Why, for those who read the events later
    #[arg(
        long,
        env = "RAMPMETER_CTL_REASON",
        value_parser = NonEmptyStringValueParser::new()
    )]
    pub reason: String,
    /// Who decides; the user of this shell if not given
    #[arg(long, env = "RAMPMETER_CTL_ACTOR")]
    pub actor: Option<String>,
}

/// Who changes the configuration, and why.
#[derive(Debug, Clone, Default, Args)]
pub struct By {
    /// Why, for those who read the events and `rampctl config --history` later
    #[arg(long, env = "RAMPMETER_CTL_REASON")]
    pub reason: Option<String>,
    /// Who decides; the user of this shell if not given
    #[arg(long, env = "RAMPMETER_CTL_ACTOR")]
    pub actor: Option<String>,
}

/// A breaker's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum State {
    /// Requests pass
    Closed,
    /// No request passes
    Open,
    /// Leased trials pass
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
        .ok_or_else(|| "use a number with ms, s, m, h or d, for example 10m".to_owned())
}

fn share(text: &str) -> Result<f64, String> {
    fleet_config::parse_share(text)
        .ok_or_else(|| "use a percentage such as 50%, or a number from 0 to 1".to_owned())
}

fn positive_share(text: &str) -> Result<f64, String> {
    share(text).and_then(|share| match share > 0.0 {
        true => Ok(share),
        false => Err("use more than 0%, at most 100%".to_owned()),
    })
}

/// `EPOCH.REVISION`.
fn version(text: &str) -> Result<Version, String> {
    let parse = |text: &str| {
        let (epoch, revision) = text.split_once('.')?;
        Some(Version {
            epoch: epoch.parse().ok()?,
            revision: revision.parse().ok()?,
        })
    };
    parse(text).ok_or_else(|| "use EPOCH.REVISION, as `rampctl plan` shows it".to_owned())
}

/// As agents take them.
fn urls(text: &str) -> Result<String, String> {
    let urls = text.split(',').map(|one| url(one.trim()));
    Ok(urls.collect::<Result<Vec<_>, _>>()?.join(","))
}

/// `http://HOST:PORT` or `https://HOST:PORT`; the scheme may be left out.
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
