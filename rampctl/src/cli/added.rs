//! Commands and flags that came after the release. The released [`Command`](super::Command) cannot gain variants.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use clap::{Arg, ArgAction, ArgMatches, Args, Command, Subcommand, builder::BoolishValueParser};
use fleet_config::owners;

use super::{By, Why, duration};

#[derive(Debug, Subcommand)]
pub(crate) enum Added {
    /// Outages and drills, newest first: since when, why, and what they cost callers
    #[command(
        display_order = 2,
        after_help = "Examples:
  rampctl outages
  rampctl outages payments/us-east"
    )]
    Outages {
        /// Only of this backend, SERVICE/REGION, or of this service
        #[arg(value_name = "BACKEND|SERVICE")]
        name: Option<String>,
        /// How many of the latest
        #[arg(long, env = "RAMPMETER_CTL_LIMIT", default_value = "50", value_parser = clap::value_parser!(u32).range(1..=1000))]
        limit: u32,
    },
    /// One outage with its timeline, as Markdown for a post-mortem
    #[command(
        display_order = 2,
        after_help = "Examples:
  rampctl outage payments/us-east > post-mortem.md
  rampctl outage payments/us-east@2026-11-23T18:30:12Z"
    )]
    Outage {
        /// Its id, as `rampctl outages` lists it, or a backend or a region for its latest outage
        #[arg(value_name = "ID|BACKEND|REGION")]
        id: String,
    },
    /// Regions: which are down and whom that hurts, and whether the loss of each would be survived
    #[command(display_order = 2)]
    Regions,
    /// Would we survive losing a region now? Exits with 6 if requests would not be served
    #[command(
        display_order = 2,
        after_help = "Examples:\n  rampctl survive us-east\n  rampctl survive us-east --service payments --strict"
    )]
    Survive {
        /// The region that is lost
        region: String,
        /// Only this service
        #[arg(long, env = "RAMPMETER_CTL_SERVICE")]
        service: Option<String>,
        /// Also exit with 6 if a capacity is unknown, or the last day's peak would not fit
        #[arg(long, env = "RAMPMETER_CTL_STRICT", value_parser = BoolishValueParser::new())]
        strict: bool,
    },
    /// Requests that ENFORCE would have saved and refused, for each service in SHADOW
    #[command(display_order = 2, after_help = "Example:\n  rampctl shadow --last 7d")]
    Shadow {
        /// How far back, up to 7d
        #[arg(long, env = "RAMPMETER_CTL_LAST", default_value = "1d", value_name = "DURATION", value_parser = duration)]
        last: Duration,
    },
    /// Take one endpoint out of traffic for a deploy, and put it back
    #[command(subcommand, display_order = 14)]
    Endpoint(Endpoint),
    /// Which route, filters, service and region a request meets
    #[command(
        display_order = 3,
        after_help = "Examples:
  rampctl route 'GET https://shop.example.com/admin' --client 203.0.113.9
  rampctl route 'POST https://shop.example.com/pay' -H 'x-canary: true' --file fleet.yaml"
    )]
    Route(Route),
    /// Canaries and other splits: how they do; roll one back or resume it
    #[command(subcommand, display_order = 14)]
    Split(Split),
    /// The fleet file that goes out in stages: how it does; pause, promote or abort it
    #[command(display_order = 10)]
    Rollout {
        #[command(subcommand)]
        action: Option<Rollout>,
    },
    /// Go back to the previous revision of the fleet file, at once; operators may
    #[command(
        display_order = 10,
        after_help = "Example:\n  rampctl revert --reason 'INC-42: began with revision 7'"
    )]
    Revert {
        /// Remove services that it lacks even if callers use them
        #[arg(long, env = "RAMPMETER_CTL_BREAK_GLASS", value_parser = BoolishValueParser::new())]
        break_glass: bool,
        #[command(flatten)]
        by: By,
    },
    /// Make an Envoy an agent of the fleet
    #[command(subcommand, display_order = 20)]
    Envoy(Envoy),
}

/// Flags that released commands have gained.
#[derive(Debug, Clone, Default)]
pub(crate) struct AddedFlags {
    pub(crate) strict: bool,
    /// `None`: as the file says.
    pub(crate) staged: Option<bool>,
    pub(crate) no_wait: bool,
    pub(crate) owners: Vec<String>,
    pub(crate) dry_run: bool,
    pub(crate) only_movable: bool,
    pub(crate) all_services: bool,
}

impl AddedFlags {
    pub(super) fn augment(all: Command) -> Command {
        let flag = |name: &'static str, variable: &'static str, help: &'static str| {
            Arg::new(name)
                .long(name)
                .env(variable)
                .help(help)
                .action(ArgAction::SetTrue)
                .value_parser(BoolishValueParser::new())
        };
        // The released types need a value, which is not used then.
        let unless = |flag: &'static str, unused: &'static str| {
            move |arg: Arg| {
                arg.required(false)
                    .required_unless_present(flag)
                    .default_value_if(flag, "true", unused)
            }
        };
        let drain = |drain: Command| {
            drain
                .arg(flag(
                    "dry-run",
                    "RAMPMETER_CTL_DRAIN_DRY_RUN",
                    "Only say where traffic would go; exit with 6 if requests would not be served",
                ))
                .arg(flag(
                    "only-movable",
                    "RAMPMETER_CTL_ONLY_MOVABLE",
                    "Leave out the services that have no other region",
                ))
                .mut_arg("expires_in", unless("dry-run", "1s"))
                .mut_arg("reason", unless("dry-run", "-"))
        };
        let failover = |failover: Command| {
            let help =
                "Instead of SERVICE: all services with traffic there and another region to go to";
            failover
                .arg(
                    flag("all-services", "RAMPMETER_CTL_ALL_SERVICES", help)
                        .conflicts_with("service"),
                )
                .mut_arg("service", unless("all-services", "-"))
        };
        let strict = |help| flag("strict", "RAMPMETER_CTL_STRICT", help);
        let apply = |apply: Command| {
            apply.args([
            flag("staged", "RAMPMETER_CTL_STAGED", "Roll it out in stages, also without `rollout` in the file"),
            flag("skip-stages", "RAMPMETER_CTL_SKIP_STAGES", "To all agents at once, also with `rollout` in the file; a rollout that runs ends"),
            flag("no-wait", "RAMPMETER_CTL_NO_WAIT", "Return when its rollout has begun"),
            strict("Apply nothing, and exit with 6, if there is a warning"),
        ])
        };
        let owner = Arg::new("owner")
            .long("owner")
            .env("RAMPMETER_CTL_OWNER")
            .value_name("OWNER")
            .action(ArgAction::Append)
            .value_delimiter(',')
            .value_parser(|name: &str| {
                owners::is_name(name)
                    .then(|| name.to_owned())
                    .ok_or(owners::NAME_RULE)
            })
            .help("Its role holds only for this owner's services; may be repeated");
        all.mut_subcommand("drain", drain)
            .mut_subcommand("apply", apply)
            .mut_subcommand("validate", |validate| {
                validate.arg(strict("Exit with 6 if there is a warning"))
            })
            .mut_subcommand("token", |token| {
                token.mut_subcommand("create", |create| create.arg(owner))
            })
            .mut_subcommand("drill", |drill| drill.mut_subcommand("failover", failover))
    }

    pub(super) fn read(mut matches: &ArgMatches) -> Self {
        while let Some((_, inner)) = matches.subcommand() {
            matches = inner;
        }
        let is_set = |name: &str| matches!(matches.try_get_one(name), Ok(Some(true)));
        Self {
            strict: is_set("strict"),
            staged: is_set("skip-stages")
                .then_some(false)
                .or(is_set("staged").then_some(true)),
            no_wait: is_set("no-wait"),
            owners: matches
                .try_get_many("owner")
                .ok()
                .flatten()
                .into_iter()
                .flatten()
                .cloned()
                .collect(),
            dry_run: is_set("dry-run"),
            only_movable: is_set("only-movable"),
            all_services: is_set("all-services"),
        }
    }
}

/// `rollout`.
#[derive(Debug, Subcommand)]
pub(crate) enum Rollout {
    /// The last hundred
    List,
    /// Follow the latest to its end; exits with 6 unless its file is in force then
    Wait,
    /// Stay in this stage; it is still taken back if it hurts callers
    Pause(Why),
    /// Go on after a pause
    Resume(Why),
    /// Put its file in force now
    Promote(Why),
    /// Return its agents to the file in force
    #[command(after_help = "Example:\n  rampctl rollout abort --reason 'wrong totals'")]
    Abort(Why),
}

/// `envoy`.
#[derive(Debug, Subcommand)]
pub(crate) enum Envoy {
    /// Print the lines to add to an Envoy's bootstrap, as YAML; it calls no control plane
    #[command(after_help = "Examples:
  rampctl envoy bootstrap --pop fra1
  rampctl envoy bootstrap --join \"$(rampctl join create --pop fra1 --ttl 365d)\" --trusted-ca /etc/envoy/rampmeter-ca.pem

The first is for an Envoy on the machine of --control-plane, or in a network that it trusts.")]
    Bootstrap {
        /// The Envoy's POP in the fleet file
        #[arg(long, env = "RAMPMETER_CTL_POP", required_unless_present = "join", value_parser = pop)]
        pop: Option<String>,
        /// For TLS: what `rampctl join create` prints. The token decides the POP
        #[arg(
            long,
            env = "RAMPMETER_CTL_JOIN",
            hide_env_values = true,
            value_name = "TOKEN@HOST:PORT",
            requires = "trusted_ca"
        )]
        join: Option<String>,
        /// Where the Envoy's machine has a copy of ca.pem from the control plane's --pki
        #[arg(
            long,
            env = "RAMPMETER_CTL_TRUSTED_CA",
            value_name = "FILE",
            requires = "join"
        )]
        trusted_ca: Option<String>,
    },
}

fn pop(text: &str) -> Result<String, breaker_core::ids::NameError> {
    breaker_core::PopId::new(text).map(|pop| pop.to_string())
}

/// `route`.
#[derive(Debug, Args)]
pub(crate) struct Route {
    /// A URL, with a method before it unless that is GET
    #[arg(value_name = "REQUEST", required = true, num_args = 1..=2)]
    pub(crate) request: Vec<String>,
    /// A header field of the request, 'NAME: VALUE'; may be repeated
    #[arg(
        short = 'H',
        long = "header",
        env = "RAMPMETER_CTL_HEADER",
        hide_env_values = true,
        value_name = "FIELD"
    )]
    pub(crate) headers: Vec<String>,
    /// The client's address, for the lists of `access`
    #[arg(long, env = "RAMPMETER_CTL_CLIENT", value_name = "IP")]
    pub(crate) client: Option<IpAddr>,
    /// Only the regions of this POP
    #[arg(long, env = "RAMPMETER_CTL_POP", value_name = "NAME")]
    pub(crate) pop: Option<String>,
    /// By this fleet file and without a control plane; else by the one in force
    #[arg(short, long, env = "RAMPMETER_CTL_ROUTE_FILE", value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
}

/// `split`.
#[derive(Debug, Subcommand)]
pub(crate) enum Split {
    /// All splits, with how each target does beside its service
    List,
    /// Send the target no more requests, until it is resumed
    #[command(
        after_help = "Example:\n  rampctl split rollback payments-v2 --reason 'wrong totals'"
    )]
    Rollback {
        /// The target, or a service for all its targets
        name: String,
        #[command(flatten)]
        why: Why,
    },
    /// Give a target that was rolled back its share again
    #[command(
        after_help = "Example:\n  rampctl split resume payments-v2 --reason 'v2.1 is deployed'"
    )]
    Resume {
        /// The target, or a service for all its targets
        name: String,
        #[command(flatten)]
        why: Why,
    },
}

/// `endpoint`.
#[derive(Debug, Subcommand)]
pub(crate) enum Endpoint {
    /// Send it no new requests for a while; those in flight finish
    #[command(
        after_help = "Example:\n  rampctl endpoint drain 10.0.0.10:8080 --for 10m --reason 'deploy of v42'"
    )]
    Drain {
        #[command(flatten)]
        target: Target,
        /// For how long, 1s to 1d; then it gets requests again by itself
        #[arg(long = "for", env = "RAMPMETER_CTL_FOR", value_name = "DURATION", value_parser = duration)]
        expires_in: Duration,
    },
    /// Put it back into traffic now
    #[command(
        after_help = "Example:\n  rampctl endpoint undrain 10.0.0.10:8080 --reason 'v42 is up'"
    )]
    Undrain(Target),
    /// Endpoints that are drained
    List,
}

/// Which endpoint, and who decides.
#[derive(Debug, Args)]
pub(crate) struct Target {
    /// HOST:PORT, as in the fleet file
    pub(crate) endpoint: String,
    /// Only for this backend, SERVICE/REGION; for every backend that has the endpoint if not given
    #[arg(long, env = "RAMPMETER_CTL_BACKEND")]
    pub(crate) backend: Option<String>,
    #[command(flatten)]
    pub(crate) why: Why,
}
