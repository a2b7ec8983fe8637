//! The command line.

use std::path::PathBuf;

use clap::{Parser, ValueEnum, value_parser};

use crate::traffic::Answer;

const AFTER_HELP: &str = "\
Examples:
  fleet-sim --control-plane target/dist/control-plane --agents 3000 calm dead restart
  fleet-sim --agents 10000 --check --json calm restart

Exit codes:
  0  Measured; with --check, within all limits.
  1  With --check, a limit was exceeded; or the measurement failed.
  2  The command line is wrong.";

/// Thousands of simulated agents against a real control plane, to see how it scales.
#[derive(Debug, Parser)]
#[command(name = "fleet-sim", version, after_help = AFTER_HELP)]
pub(crate) struct Options {
    /// What to measure, one after the other
    #[arg(value_enum, default_value = "calm")]
    pub(crate) scenarios: Vec<Scenario>,

    /// The program to measure; found beside this one by default
    #[arg(long, value_name = "FILE")]
    pub(crate) control_plane: Option<PathBuf>,

    /// Store of the control planes. A Redis must be empty: the simulated fleet's file goes there
    #[arg(long, value_name = "STORE", default_value = "memory")]
    pub(crate) store: String,

    /// Control planes that share the agents; more than one need a Redis
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..=16))]
    pub(crate) replicas: u16,

    /// Simulated agents
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(1..=100_000))]
    pub(crate) agents: u32,

    /// POPs that they are spread over
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u32).range(1..=1000))]
    pub(crate) pops: u32,

    /// Backends in the fleet file, two for each service
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u32).range(2..=10_000))]
    pub(crate) backends: u32,

    /// Backends that each agent sends requests to
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u32).range(1..=10_000))]
    pub(crate) active: u32,

    /// Requests a second of each agent, over all of them
    #[arg(long, value_name = "RATE", default_value_t = 2.0, value_parser = rate)]
    pub(crate) requests: f64,

    /// Requests a second of the whole fleet to the backend that fails
    #[arg(long, value_name = "RATE", default_value_t = 2000.0, value_parser = rate)]
    pub(crate) failing_requests: f64,

    /// What the failing backend answers
    #[arg(long, value_enum, default_value = "500")]
    pub(crate) answer: Answer,

    /// How long to wait before each measurement, so that the fleet is at rest
    #[arg(long, value_name = "SECONDS", default_value_t = 12)]
    pub(crate) settle: u64,

    /// How long to measure what goes on steadily
    #[arg(long, value_name = "SECONDS", default_value_t = 15, value_parser = value_parser!(u64).range(1..))]
    pub(crate) seconds: u64,

    /// Repeats requests and faults
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,

    /// Write the report as JSON
    #[arg(long)]
    pub(crate) json: bool,

    /// Fail if a limit for a fleet of this size is exceeded
    #[arg(long)]
    pub(crate) check: bool,

    /// What the control planes log, to control-plane-N.log in the current folder; nothing by default
    #[arg(long, value_name = "FILTER")]
    pub(crate) log: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Scenario {
    /// Nothing happens
    Calm,
    /// All requests to one backend fail
    Dead,
    /// 30 % of the requests to one backend fail
    Degraded,
    /// 10 % of the requests to one backend begin to fail: it must not open
    Partial,
    /// One backend fails and recovers every few seconds
    Flapping,
    /// The control planes are killed and started again
    Restart,
    /// The agents of one POP reach no control plane for a while
    CutOff,
    /// 0.1 % of all answers are 503, then 1 %
    Noise,
    /// A quiet backend gets all its requests from one moment on, and 1 % fail, as ever
    Burst,
}

impl Options {
    /// What clap cannot check.
    ///
    /// # Errors
    /// One sentence with what is allowed.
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
