//! The command-line options of `rampmeter-demo`. The doc comments here are the `--help` text.

use std::net::SocketAddr;

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::backend::Behaviour;

/// Demonstrate circuit breaking, failover and recovery on a local Rampmeter fleet.
///
/// Starts a control plane, six gateway agents in three POPs and three backends, all as real servers
/// on free ports. The demo then makes one backend fail and shows how the fleet reacts. It takes
/// about 30 seconds, and exits with status 1 if a check shows that Rampmeter behaved wrongly.
#[derive(Debug, Parser)]
#[command(version, args_conflicts_with_subcommands = true)]
pub struct Cli {
    /// A command to run instead of the demo.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// The options of the demo.
    #[command(flatten)]
    pub demo: Demo,
    /// Run the demo with eight real Envoy proxies as the agents. Requires `envoy` in PATH, or its
    /// path in the ENVOY environment variable.
    #[arg(long)]
    pub envoy: bool,
    /// Demonstrate backpressure instead: a database slows from 100 ms to 2 s per request, and the
    /// fleet serves high-priority requests first.
    #[arg(long, conflicts_with_all = ["envoy", "keep"])]
    pub overload: bool,
    /// Demonstrate the loss of a region together with the control plane instead: the agents fail
    /// over by themselves, and serve high-priority requests first.
    #[arg(long, conflicts_with_all = ["envoy", "keep", "overload"])]
    pub disaster: bool,
    /// Demonstrate a bad endpoint instead: one of six endpoints responds with 500, and all agents
    /// eject it together. This takes about a minute.
    #[arg(long, conflicts_with_all = ["envoy", "keep", "overload", "disaster"])]
    pub bad_endpoint: bool,
}

/// The options of the demo.
#[derive(Debug, Args)]
pub struct Demo {
    /// Keep the fleet running after the demo, and print addresses and commands to try.
    #[arg(long)]
    pub keep: bool,
    /// The output format.
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    pub output: Output,
}

/// The format of the demo's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// A live timeline, followed by tables of results.
    Text,
    /// One JSON object with the results, printed at the end.
    Json,
}

/// The commands other than the demo itself.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a single test backend whose behaviour can be changed over HTTP.
    ///
    /// For example, `curl -X POST http://ADDR/_script/503` makes the backend respond with 503, and
    /// `/_script/refuse:30s` closes its port for 30 seconds.
    Backend(Backend),
}

/// The options of the `backend` command.
#[derive(Debug, Args)]
pub struct Backend {
    /// The address to listen on.
    #[arg(long, env = "RAMPMETER_LISTEN", default_value = "127.0.0.1:8080")]
    pub listen: SocketAddr,
    /// The name that the backend includes in its responses.
    #[arg(long, env = "RAMPMETER_BACKEND_NAME", default_value = "backend")]
    pub name: String,
    /// The initial behaviour: ok, 503, 503:2s (with Retry-After), refuse, hang, reset, slow:500ms,
    /// fail:5% or capacity:100.
    #[arg(long, default_value = "ok")]
    pub behave: Behaviour,
}
