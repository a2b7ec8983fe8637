//! The `rampctl` binary, which parses the command line, runs the command and sets the exit code.

use std::{io, process::ExitCode};

use rampctl::{Cli, Io};

fn main() -> ExitCode {
    let matches = process_setup::arguments(rampctl::command_line());
    let cli = Cli::read(&matches).unwrap_or_else(|error| error.exit());
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("rampctl: cannot start: {error}");
            return ExitCode::FAILURE;
        }
    };
    let mut io = Io {
        out: &mut io::stdout(),
        notes: &mut io::stderr(),
        colour: process_setup::has_colours(&io::stdout()),
        interrupt: Box::pin(async {
            if tokio::signal::ctrl_c().await.is_err() {
                std::future::pending::<()>().await;
            }
        }),
    };
    let done = runtime.block_on(rampctl::run(cli, &mut io));
    // Do not wait for blocking tasks, because a hung DNS lookup would keep the process alive.
    runtime.shutdown_background();
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if !failure.is_closed_pipe() {
                eprintln!(
                    "rampctl: {}",
                    fleet_rules::text::escape_lines(&failure.to_string())
                );
            }
            ExitCode::from(failure.exit_code())
        }
    }
}
