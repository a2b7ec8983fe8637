//! The command-line options of `fleet-sim`.

use std::path::PathBuf;

use clap::{Parser, ValueEnum, value_parser};

use crate::traffic::Answer;

const AFTER_HELP: &str = "\
Examples:
  fleet-sim --control-plane target/dist/control-plane --agents 3000 calm dead restart
  fleet-sim --agents 10000 --check --json calm restart

Exit codes:
  0  The measurement finished and, with --check, was within all limits.
  1  The measurement failed or, with --check, exceeded a limit.
  2  The command line is invalid.";

/// Measure how a real control plane scales, by connecting thousands of simulated agents to it.
#[derive(Debug, Parser)]
#[command(name = "fleet-sim", version, after_help = AFTER_HELP)]
pub(crate) struct Options {
    /// The scenarios to run, in order
    #[arg(value_enum, default_value = "calm")]
    pub(crate) scenarios: Vec<Scenario>,

    /// The control plane executable to measure; by default, the one in the same directory as
    /// fleet-sim
    #[arg(long, value_name = "FILE")]
    pub(crate) control_plane: Option<PathBuf>,

    /// The store for the control planes. A Redis database must be empty, because the simulated
    /// fleet file is written to it
    #[arg(long, value_name = "STORE", default_value = "memory")]
    pub(crate) store: String,

    /// The number of control plane replicas that share the agents; more than one requires Redis
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..=16))]
    pub(crate) replicas: u16,

    /// The number of simulated agents
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(1..=100_000))]
    pub(crate) agents: u32,

    /// The number of POPs that the agents are spread over
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u32).range(1..=1000))]
    pub(crate) pops: u32,

    /// The number of backends in the fleet file; each service has two
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u32).range(2..=10_000))]
    pub(crate) backends: u32,

    /// The number of backends that each agent sends requests to
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u32).range(1..=10_000))]
    pub(crate) active: u32,

    /// The number of endpoints of each backend
    #[arg(long, default_value_t = 6, value_parser = value_parser!(u16).range(1..=1024))]
    pub(crate) endpoints: u16,

    /// Requests per second from each agent, in total across its backends
    #[arg(long, value_name = "RATE", default_value_t = 2.0, value_parser = rate)]
    pub(crate) requests: f64,

    /// Requests per second that the whole fleet sends to the failing backend
    #[arg(long, value_name = "RATE", default_value_t = 2000.0, value_parser = rate)]
    pub(crate) failing_requests: f64,

    /// The HTTP status that the failing backend responds with
    #[arg(long, value_enum, default_value = "500")]
    pub(crate) answer: Answer,

    /// How long to wait before each measurement, so that the fleet reaches a steady state
    #[arg(long, value_name = "SECONDS", default_value_t = 12)]
    pub(crate) settle: u64,

    /// How long each steady-state measurement lasts
    #[arg(long, value_name = "SECONDS", default_value_t = 15, value_parser = value_parser!(u64).range(1..))]
    pub(crate) seconds: u64,

    /// The random seed; the same seed repeats the same requests and faults
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,

    /// Write the report as JSON
    #[arg(long)]
    pub(crate) json: bool,

    /// Fail if a measurement exceeds its limit for a fleet of this size
    #[arg(long)]
    pub(crate) check: bool,

    /// Log filter for the control planes, which then log to control-plane-N.log in the current
    /// directory; by default no log file is written
    #[arg(long, value_name = "FILTER")]
    pub(crate) log: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Scenario {
    /// Steady state, with no faults
    Calm,
    /// All requests to one backend fail
    Dead,
    /// 30 % of the requests to one backend fail
    Degraded,
    /// 10 % of the requests to one backend begin to fail; its breaker must not open
    Partial,
    /// One backend fails and recovers every few seconds
    Flapping,
    /// The control planes are killed and started again
    Restart,
    /// The agents of one POP cannot reach any control plane for a while
    CutOff,
    /// 0.1 % of all responses are 503, then 1 %
    Noise,
    /// An idle backend suddenly receives full traffic, with a normal failure rate of 1 %
    Burst,
}

impl Options {
    /// Validates combinations of options that clap cannot check.
    ///
    /// # Errors
    /// Returns a one-sentence message that says what is allowed.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.replicas > 1 && self.store == "memory" {
            return Err("--replicas: more than one need a store that they share: add --store redis://HOST:PORT/DB".to_owned());
        }
        Ok(())
    }
}

fn rate(text: &str) -> Result<f64, String> {
    let rate = text.parse().ok();
    let rate = rate.filter(|rate: &f64| (0.0..=1e6).contains(rate));
    rate.ok_or_else(|| "allowed is 0 to 1000000".to_owned())
}
