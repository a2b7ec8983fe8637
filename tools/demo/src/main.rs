//! The entry point of `rampmeter-demo`, which parses the command line and runs the selected demo.

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};
use rampmeter_demo::{cli::Cli, run};
use tracing_subscriber::EnvFilter;

#[tokio::main]
async fn main() -> ExitCode {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("error"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .init();
    let matches = process_setup::arguments(Cli::command());
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let ended = if cli.envoy {
        run::with_envoys(&cli.demo).await
    } else if cli.overload {
        run::overload(&cli.demo).await
    } else if cli.disaster {
        run::disaster(&cli.demo).await
    } else if cli.bad_endpoint {
        run::bad_endpoint(&cli.demo).await
    } else {
        run::run(cli).await
    };
    match ended {
        Ok(code) => code,
        Err(error) => {
            eprintln!("rampmeter-demo: {error:#}");
            ExitCode::FAILURE
        }
    }
}
