//! Defines the commands and flags that were added after rampctl's public types were released. They
//! are separate because adding a variant to [`Command`](super::Command) would break code that
//! matches on it.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use clap::{Arg, ArgAction, ArgMatches, Args, Command, Subcommand, builder::BoolishValueParser};
use fleet_config::owners;

use super::{By, Primary, Rows, Why, duration};

#[derive(Debug, Subcommand)]
pub(crate) enum Added {
    /// List outages and drills with their cause and impact, newest first
    #[command(
        display_order = 2,
        after_help = "Examples:
  rampctl outages
  rampctl outages payments/us-east"
    )]
    Outages {
        /// Show only the outages of this backend (SERVICE/REGION) or service
        #[arg(value_name = "BACKEND|SERVICE")]
        name: Option<String>,
        /// Maximum number of outages to show, keeping the most recent
        #[arg(long, env = "RAMPMETER_CTL_LIMIT", default_value = "50", value_parser = clap::value_parser!(u32).range(1..=1000))]
        limit: u32,
    },
    /// Print an outage's report and timeline as Markdown, for a post-mortem
    #[command(
        display_order = 2,
        after_help = "Examples:
  rampctl outage payments/us-east > post-mortem.md
  rampctl outage payments/us-east@2026-11-23T18:30:12Z"
    )]
    Outage {
        /// An outage ID from `rampctl outages`, or the name of a backend or region to show its
        /// latest outage
        #[arg(value_name = "ID|BACKEND|REGION")]
        id: String,
    },
    /// List endpoints with their state, request rate, failures and latency, worst first
    #[command(
        display_order = 2,
        after_help = "Examples:
  rampctl endpoints payments/us-east
  rampctl endpoints --filter ejected"
    )]
    Endpoints {
        /// Show only the endpoints of this backend (SERVICE/REGION) or service
        #[arg(value_name = "BACKEND|SERVICE")]
        name: Option<String>,
        #[command(flatten)]
        rows: Rows,
    },
    /// List routes by method, with their status codes, failures and latency, worst first
    #[command(
        display_order = 2,
        after_help = "Examples:
  rampctl routes payments
  rampctl routes --filter 'POST 404'"
    )]
    Routes {
        /// Show only the routes of this service
        service: Option<String>,
        #[command(flatten)]
        rows: Rows,
    },
    /// List regions, their outages, and whether each could be lost safely
    ///
    /// For a region that is down, the output also shows the impact on each service.
    #[command(display_order = 2)]
    Regions,
    /// Predict whether all requests would still be served without a region
    ///
    /// The prediction changes nothing. Exits with code 6 if some of the current requests would not
    /// be served. Writes that would only wait to be moved are reported, but are not a failure.
    #[command(
        display_order = 2,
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
    #[command(display_order = 2, after_help = "Example:\n  rampctl shadow --last 7d")]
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
    #[command(
        display_order = 14,
        after_help = "Examples:
  rampctl primary
  rampctl primary orders us-west --reason 'INC-42: us-west was promoted'
  rampctl primary orders us-west --reason 'CHG-7' --run 'patronictl switchover --force'
  rampctl primary orders --home --reason 'CHG-7 is done'"
    )]
    Primary(Primary),
    /// Drain or undrain a single endpoint, for example during a deployment
    #[command(subcommand, display_order = 14)]
    Endpoint(Endpoint),
    /// Show the route, filters, service and regions that a request would use
    #[command(
        display_order = 3,
        after_help = "Examples:
  rampctl route 'GET https://shop.example.com/admin' --client 203.0.113.9
  rampctl route 'POST https://shop.example.com/pay' -H 'x-canary: true' --file fleet.yaml"
    )]
    Route(Route),
    /// List, roll back or resume traffic splits, such as canary releases
    #[command(subcommand, display_order = 14)]
    Split(Split),
    /// Show or control the staged rollout of a configuration change
    #[command(display_order = 10)]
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
    #[command(
        display_order = 10,
        after_help = "Example:\n  rampctl revert --reason 'INC-42: began with revision 7'"
    )]
    Revert {
        /// Remove services that are not in the previous revision, even if they still have traffic
        #[arg(long, env = "RAMPMETER_CTL_BREAK_GLASS", value_parser = BoolishValueParser::new())]
        break_glass: bool,
        #[command(flatten)]
        by: By,
    },
    /// Configure an Envoy proxy to act as an agent of the fleet
    #[command(subcommand, display_order = 20)]
    Envoy(Envoy),
}

/// The newer flags of rampctl's original commands. They are kept here because adding fields to the
/// commands' released argument types would break the public API.
#[derive(Debug, Clone, Default)]
pub(crate) struct AddedFlags {
    pub(crate) strict: bool,
    /// Whether to roll out a configuration change in stages. If `None`, the fleet file decides.
    pub(crate) staged: Option<bool>,
    pub(crate) no_wait: bool,
    pub(crate) allow_rejections: bool,
    /// The names of the predicted effects that are intended.
    pub(crate) confirm: Vec<String>,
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
        // This helper makes a required argument optional when `flag` is set. The argument then
        // defaults to the placeholder `unused`, because its field in the released argument struct
        // must have a value.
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
                    "Show where the traffic would go, without draining. Exits with code 6 if \
                     some requests would not be served",
                ))
                .arg(flag(
                    "only-movable",
                    "RAMPMETER_CTL_ONLY_MOVABLE",
                    "Skip services that have no other region to send their traffic to",
                ))
                .mut_arg("expires_in", unless("dry-run", "1s"))
                .mut_arg("reason", unless("dry-run", "-"))
        };
        let failover = |failover: Command| {
            let help = "Instead of one SERVICE, drill every service that has traffic in the region and \
                 another region to fail over to";
            failover
                .arg(
                    flag("all-services", "RAMPMETER_CTL_ALL_SERVICES", help)
                        .conflicts_with("service"),
                )
                .mut_arg("service", unless("all-services", "-"))
        };
        let strict = |help| flag("strict", "RAMPMETER_CTL_STRICT", help);
        let confirm = Arg::new("confirm")
            .long("confirm")
            .env("RAMPMETER_CTL_CONFIRM")
            .value_name("EFFECT[:SERVICE]")
            .action(ArgAction::Append)
            .value_delimiter(',')
            .help(
                "Confirm an effect that the dry run predicts, such as redirect:catalog or \
                 deny:admin, so that it causes no warning and no rollback; may be repeated",
            );
        let apply = |apply: Command| {
            apply.arg(confirm).args([
            flag("staged", "RAMPMETER_CTL_STAGED", "Roll out the change in stages, even if the file has no `rollout` section"),
            flag("skip-stages", "RAMPMETER_CTL_SKIP_STAGES", "Apply the change to all agents at once, even if the file has a `rollout` \
                 section. This cancels any running rollout of the same owner"),
            flag("allow-rejections", "RAMPMETER_CTL_ALLOW_REJECTIONS", "Declare that the change is meant to reject requests, as a lower capacity \
                 is. Rejections and 4xx responses then cause no rollback. For a new quota or \
                 access rule, use --confirm"),
            flag("no-wait", "RAMPMETER_CTL_NO_WAIT", "Return as soon as the rollout has started, instead of waiting for it to finish"),
            strict("Treat warnings as errors: apply nothing, and exit with code 6"),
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
            .help("Limit the token's role to the services of this owner; may be repeated");
        all.mut_subcommand("drain", drain)
            .mut_subcommand("apply", apply)
            .mut_subcommand("validate", |validate| {
                validate.arg(strict("Exit with code 6 if there is a warning"))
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
        let values = |name: &str| -> Vec<String> {
            let given = matches.try_get_many(name).ok().flatten();
            given.into_iter().flatten().cloned().collect()
        };
        Self {
            confirm: values("confirm"),
            strict: is_set("strict"),
            staged: is_set("skip-stages")
                .then_some(false)
                .or(is_set("staged").then_some(true)),
            allow_rejections: is_set("allow-rejections"),
            no_wait: is_set("no-wait"),
            owners: values("owner"),
            dry_run: is_set("dry-run"),
            only_movable: is_set("only-movable"),
            all_services: is_set("all-services"),
        }
    }
}

/// The subcommands of `rampctl rollout`.
#[derive(Debug, Subcommand)]
pub(crate) enum Rollout {
    /// List the last 100 rollouts
    List,
    /// Wait for the running rollouts to finish; exit with code 6 unless their changes became active
    Wait,
    /// Pause the rollout at its current stage; it is still rolled back if it harms clients
    Pause(Why),
    /// Resume a paused rollout
    Resume(Why),
    /// Skip the remaining stages, activate the new configuration on all agents, and stop watching it
    Promote(Why),
    /// Cancel the rollout, and return its agents to the old configuration
    #[command(after_help = "Example:\n  rampctl rollout abort --reason 'wrong totals'")]
    Abort(Why),
}

/// The subcommands of `rampctl envoy`.
#[derive(Debug, Subcommand)]
pub(crate) enum Envoy {
    /// Print the YAML to add to an Envoy's bootstrap file, without contacting a control plane
    #[command(after_help = "Examples:
  rampctl envoy bootstrap --pop fra1
  rampctl envoy bootstrap --join \"$(rampctl join create --pop fra1 --ttl 365d)\" --trusted-ca /etc/envoy/rampmeter-ca.pem

Use the first form if the Envoy runs on the same host as the control plane, or in a network that
the control plane trusts.")]
    Bootstrap {
        /// The POP that the Envoy belongs to, as named in the fleet file
        #[arg(long, env = "RAMPMETER_CTL_POP", required_unless_present = "join", value_parser = pop)]
        pop: Option<String>,
        /// Connect over TLS, using the output of `rampctl join create`. The join token determines
        /// the POP
        #[arg(
            long,
            env = "RAMPMETER_CTL_JOIN",
            hide_env_values = true,
            value_name = "TOKEN@HOST:PORT",
            requires = "trusted_ca"
        )]
        join: Option<String>,
        /// Path on the Envoy's host to a copy of ca.pem from the control plane's --pki directory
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

/// The arguments of `rampctl route`.
#[derive(Debug, Args)]
pub(crate) struct Route {
    /// The request to look up, as a URL or as a method and a URL. The method defaults to GET
    #[arg(value_name = "REQUEST", required = true, num_args = 1..=2)]
    pub(crate) request: Vec<String>,
    /// A request header, as 'NAME: VALUE'; may be repeated
    #[arg(
        short = 'H',
        long = "header",
        env = "RAMPMETER_CTL_HEADER",
        hide_env_values = true,
        value_name = "FIELD"
    )]
    pub(crate) headers: Vec<String>,
    /// The client's IP address, which is checked against the route's `access` rules
    #[arg(long, env = "RAMPMETER_CTL_CLIENT", value_name = "IP")]
    pub(crate) client: Option<IpAddr>,
    /// Show only the order in which this POP would try the regions
    #[arg(long, env = "RAMPMETER_CTL_POP", value_name = "NAME")]
    pub(crate) pop: Option<String>,
    /// Use this fleet file instead of the active configuration, without contacting a control plane
    #[arg(short, long, env = "RAMPMETER_CTL_ROUTE_FILE", value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
}

/// The subcommands of `rampctl split`.
#[derive(Debug, Subcommand)]
pub(crate) enum Split {
    /// List all splits, comparing each target's failed and slow requests with those of its service
    List,
    /// Stop sending requests to a split's target until the split is resumed
    #[command(
        after_help = "Example:\n  rampctl split rollback payments-v2 --reason 'wrong totals'"
    )]
    Rollback {
        /// The target to roll back, or a service to roll back all of its targets
        name: String,
        #[command(flatten)]
        why: Why,
    },
    /// Send a rolled-back target its share of the traffic again
    #[command(
        after_help = "Example:\n  rampctl split resume payments-v2 --reason 'v2.1 is deployed'"
    )]
    Resume {
        /// The target to resume, or a service to resume all of its targets
        name: String,
        #[command(flatten)]
        why: Why,
    },
}

/// The subcommands of `rampctl endpoint`.
#[derive(Debug, Subcommand)]
pub(crate) enum Endpoint {
    /// Temporarily stop sending new requests to an endpoint; requests in flight are completed
    #[command(
        after_help = "Example:\n  rampctl endpoint drain 10.0.0.10:8080 --for 10m --reason 'deploy of v42'"
    )]
    Drain {
        #[command(flatten)]
        target: Target,
        /// How long to drain the endpoint, from 1s to 1d. It then receives requests again
        /// automatically
        #[arg(long = "for", env = "RAMPMETER_CTL_FOR", value_name = "DURATION", value_parser = duration)]
        expires_in: Duration,
    },
    /// End a drain, so that the endpoint receives requests again
    #[command(
        after_help = "Example:\n  rampctl endpoint undrain 10.0.0.10:8080 --reason 'v42 is up'"
    )]
    Undrain(Target),
    /// List the drained endpoints
    List,
}

/// The arguments that `rampctl endpoint drain` and `rampctl endpoint undrain` share.
#[derive(Debug, Args)]
pub(crate) struct Target {
    /// The endpoint's HOST:PORT, as written in the fleet file
    pub(crate) endpoint: String,
    /// Limit the change to this backend (SERVICE/REGION). By default it applies to every backend
    /// that has the endpoint
    #[arg(long, env = "RAMPMETER_CTL_BACKEND")]
    pub(crate) backend: Option<String>,
    #[command(flatten)]
    pub(crate) why: Why,
}
