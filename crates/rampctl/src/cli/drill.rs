//! Defines the arguments of `rampctl drill`, which rehearses failures by injecting faults.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum, builder::BoolishValueParser};

use super::{Why, duration, positive_share, share};

/// The subcommands of `rampctl drill`.
#[derive(Debug, Subcommand)]
pub enum Drill {
    /// Temporarily inject a fault into one region of a service, and check that its traffic fails
    /// over
    #[command(
        after_help = "The command waits for the drill to finish, and succeeds only if the drill passes.
Press Ctrl-C to stop the drill.

Examples:
  rampctl drill failover payments --region us-east --for 60s --reason 'game day'
  rampctl drill failover --all-services --region us-east --for 5m --reason 'game day'
  rampctl drill failover payments --region us-east --for 2m --fault delay --delay 3s --share 20% \\
      --max-p99 1s --reason 'game day: a slow disk'"
    )]
    Failover(Failover),
    /// List the running or most recent drill of each service
    List {
        /// Show only the drills of this service
        #[arg(long, env = "RAMPMETER_CTL_SERVICE")]
        service: Option<String>,
        /// Also list earlier drills whose events are still stored, newest first
        #[arg(long, env = "RAMPMETER_CTL_HISTORY", value_parser = BoolishValueParser::new())]
        history: bool,
    },
    /// Show a drill and its report
    Show {
        /// The drill's ID, from `rampctl drill list`
        id: String,
    },
    /// Stop a running drill
    Stop {
        /// The drill's ID, from `rampctl drill list`
        id: String,
        /// The person who stops the drill, and the reason.
        #[command(flatten)]
        why: Why,
    },
}

/// The arguments of `rampctl drill failover`.
#[derive(Debug, Args)]
pub struct Failover {
    /// The service to drill
    #[arg(required_unless_present = "all_services")]
    pub service: Option<String>,
    /// Instead of one SERVICE, drill every service that has traffic in the region and another region
    /// to fail over to
    #[arg(long, env = "RAMPMETER_CTL_ALL_SERVICES", value_parser = BoolishValueParser::new(), conflicts_with = "service")]
    pub all_services: bool,
    /// The region to inject the fault into
    #[arg(long, env = "RAMPMETER_CTL_REGION")]
    pub region: String,
    /// How long the drill runs, from 5s to 1h
    #[arg(
        long = "for",
        env = "RAMPMETER_CTL_FOR",
        value_name = "DURATION",
        value_parser = duration
    )]
    pub duration: Duration,
    /// The kind of fault to inject. Defaults to dead, or to delay if --delay is given
    #[arg(long, env = "RAMPMETER_CTL_FAULT", ignore_case = true)]
    pub fault: Option<Fault>,
    /// The delay to add to each affected request, from 1ms to 60s
    #[arg(
        long,
        env = "RAMPMETER_CTL_DELAY",
        value_name = "DURATION",
        value_parser = duration,
        required_if_eq("fault", "delay")
    )]
    pub delay: Option<Duration>,
    /// The share of the region's requests that the fault affects
    #[arg(
        long,
        env = "RAMPMETER_CTL_SHARE",
        default_value = "100%",
        value_parser = positive_share
    )]
    pub share: f64,
    /// Inject the fault only at this POP; may be repeated
    #[arg(long = "pop", env = "RAMPMETER_CTL_POP", value_delimiter = ',')]
    pub pops: Vec<String>,
    /// Safety limit: abort the drill if the service's success rate falls below this value
    #[arg(
        long,
        env = "RAMPMETER_CTL_MIN_SUCCESS",
        default_value = "50%",
        value_name = "SHARE",
        value_parser = share
    )]
    pub min_success: f64,
    /// Safety limit: abort the drill if the service's p99 latency exceeds this value. By default
    /// there is no latency limit
    #[arg(
        long,
        env = "RAMPMETER_CTL_MAX_P99",
        value_name = "DURATION",
        value_parser = duration
    )]
    pub max_p99: Option<Duration>,
    /// How long to wait after the start of the drill before checking the safety limits
    #[arg(
        long,
        env = "RAMPMETER_CTL_GRACE",
        default_value = "3s",
        value_name = "DURATION",
        value_parser = duration
    )]
    pub grace: Duration,
    /// The success rate that the service must have at the end for the drill to pass
    #[arg(
        long,
        env = "RAMPMETER_CTL_SUCCESS",
        default_value = "99%",
        value_name = "SHARE",
        value_parser = positive_share
    )]
    pub success: f64,
    /// Drill the service's write region, although its writes are then rejected
    #[arg(long, env = "RAMPMETER_CTL_BREAK_GLASS", value_parser = BoolishValueParser::new())]
    pub break_glass: bool,
    /// The person who starts the drill, and the reason.
    #[command(flatten)]
    pub why: Why,
}

/// The kind of fault that a drill injects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    /// Connections to the region fail
    Dead,
    /// Requests get a 503 response
    Error,
    /// Responses are delayed
    Delay,
}
