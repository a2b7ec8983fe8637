//! Defines the arguments of the commands that steer traffic: overrides, drains and plan approvals.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum, builder::BoolishValueParser};
use rampmeter_api::v1::Version;

use super::{Why, duration, version};

/// The arguments of `rampctl override`.
#[derive(Debug, Args)]
pub struct Override {
    /// The backend to override, as SERVICE/REGION
    pub name: String,
    /// The mode to force the breaker into
    #[arg(
        long,
        env = "RAMPMETER_CTL_MODE",
        required_unless_present = "clear",
        ignore_case = true
    )]
    pub mode: Option<Mode>,
    /// How long the override lasts before it expires, from 1s to 1d
    #[arg(
        long = "for",
        env = "RAMPMETER_CTL_FOR",
        value_name = "DURATION",
        value_parser = duration,
        required_unless_present = "clear"
    )]
    pub expires_in: Option<Duration>,
    /// The author of the change and the reason for it.
    #[command(flatten)]
    pub why: Why,
    /// Force the breaker open even if the region is the service's write region, or no other region
    /// admits requests
    #[arg(long, env = "RAMPMETER_CTL_BREAK_GLASS", conflicts_with = "clear", value_parser = BoolishValueParser::new())]
    pub break_glass: bool,
    /// Clear the backend's override now
    #[arg(long, env = "RAMPMETER_CTL_CLEAR", conflicts_with_all = ["mode", "expires_in"], value_parser = BoolishValueParser::new())]
    pub clear: bool,
}

/// The mode that an override forces a breaker into.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// Send no requests to the backend
    #[value(aliases = ["forced_open", "FORCED_OPEN"])]
    Open,
    /// Let every request through, even if requests fail
    #[value(aliases = ["forced_closed", "FORCED_CLOSED"])]
    Closed,
    /// Record the breaker's decisions, but do not enforce them
    #[value(alias = "SHADOW")]
    Shadow,
    /// Turn the breaker off, so that it makes no decisions
    #[value(alias = "DISABLED")]
    Disabled,
}

/// The arguments of `rampctl drain`.
#[derive(Debug, Args)]
#[command(mut_arg("reason", |reason| {
    reason.required(false).required_unless_present("dry_run").default_value_if("dry_run", "true", "-")
}))]
pub struct Drain {
    /// The region to drain
    pub region: String,
    /// Drain only this service. By default, every service in the region is drained
    #[arg(long, env = "RAMPMETER_CTL_SERVICE")]
    pub service: Option<String>,
    /// How long the drain lasts before it expires, from 1s to 1d
    #[arg(
        long = "for",
        env = "RAMPMETER_CTL_FOR",
        value_name = "DURATION",
        value_parser = duration,
        required_unless_present = "dry_run"
    )]
    pub expires_in: Option<Duration>,
    /// The author of the change and the reason for it.
    #[command(flatten)]
    pub why: Why,
    /// Drain the region even if a service has no other region that admits requests, or some agents
    /// do not confirm the move of its writes
    #[arg(long, env = "RAMPMETER_CTL_BREAK_GLASS", value_parser = BoolishValueParser::new())]
    pub break_glass: bool,
    /// Show where the traffic would go, without draining. Exits with code 6 if some requests would
    /// not be served
    #[arg(long, env = "RAMPMETER_CTL_DRAIN_DRY_RUN", value_parser = BoolishValueParser::new())]
    pub dry_run: bool,
    /// Skip services that have no other region to send their traffic to
    #[arg(long, env = "RAMPMETER_CTL_ONLY_MOVABLE", value_parser = BoolishValueParser::new())]
    pub only_movable: bool,
}

/// The arguments of `rampctl undrain`.
#[derive(Debug, Args)]
pub struct Undrain {
    /// The drained region
    pub region: String,
    /// End the drain only for this service. By default, it ends for every service drained from the
    /// region
    #[arg(long, env = "RAMPMETER_CTL_SERVICE")]
    pub service: Option<String>,
    /// The author of the change and the reason for it.
    #[command(flatten)]
    pub why: Why,
}

/// The arguments of `rampctl plan`.
#[derive(Debug, Args)]
pub struct Plan {
    /// The service whose failover plan to show
    #[arg(required = true)]
    pub service: Option<String>,
    /// The subcommand, if any. Without one, the plan is shown.
    #[command(subcommand)]
    pub action: Option<PlanAction>,
}

/// The subcommands of `rampctl plan`.
#[derive(Debug, Subcommand)]
pub enum PlanAction {
    /// Approve the pending failover plan of a service, which may move its writes
    Approve(Approve),
}

/// The arguments of `rampctl plan approve`.
#[derive(Debug, Args)]
#[command(disable_version_flag = true)]
pub struct Approve {
    /// The service whose pending plan to approve
    pub service: String,
    /// Approve only if the pending plan has this version. By default, the currently pending plan is
    /// approved
    #[arg(
        long,
        env = "RAMPMETER_CTL_PLAN_VERSION",
        value_name = "EPOCH.REVISION",
        value_parser = version
    )]
    pub version: Option<Version>,
    /// The person who approves the plan, and the reason.
    #[command(flatten)]
    pub why: Why,
}

/// The subcommands of `rampctl split`.
#[derive(Debug, Subcommand)]
pub enum Split {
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
pub enum Endpoint {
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
pub struct Target {
    /// The endpoint's HOST:PORT, as written in the fleet file
    pub endpoint: String,
    /// Limit the change to this backend (SERVICE/REGION). By default it applies to every backend
    /// that has the endpoint
    #[arg(long, env = "RAMPMETER_CTL_BACKEND")]
    pub backend: Option<String>,
    #[command(flatten)]
    pub why: Why,
}
