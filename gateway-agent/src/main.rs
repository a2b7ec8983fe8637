//! The `gateway-agent` binary. It parses the command line, binds the sockets, and serves until it
//! receives a signal.

use std::{process::ExitCode, time::Duration};

use fleet_config::log_filter;
use gateway_agent::{
    agent::{Agent, End, Sockets},
    cli::{self, Cli},
    logging,
};
use mimalloc::MiMalloc;
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

/// mimalloc is faster than the system allocator for the roughly twenty small allocations per
/// request, and it returns the memory of idle connections to the operating system.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// The exit code for usage and configuration errors. It matches the code that clap uses for invalid
/// arguments.
const USAGE: u8 = 2;

/// Stop signals within this interval count as one, so that a duplicate does not force an immediate
/// exit. Duplicates occur because the `timeout` command signals both the process and its process
/// group.
const ONE_SIGNAL: Duration = Duration::from_millis(300);

fn main() -> ExitCode {
    match run(Cli::read()) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("gateway-agent: {error:#}");
            ExitCode::from(USAGE)
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn run(cli: Cli) -> anyhow::Result<ExitCode> {
    let invalid = |why: String| {
        let log = &cli.log;
        anyhow::anyhow!("--log {log:?}: {why}; for example: info, or warn,gateway_agent=debug")
    };
    let filter = log_filter(&cli.log).map_err(invalid)?;
    let filter =
        EnvFilter::try_new(with_agent_core(&filter)).map_err(|error| invalid(error.to_string()))?;
    if cli.log_format.is_json() {
        logging::start_json(filter);
    } else {
        logging::start(filter);
    }
    let listen = cli.listen;
    let admin = cli.admin;
    let handover = cli.handover.clone();
    let settings = cli.settings().map_err(anyhow::Error::msg)?;
    let addresses = cli::addresses(listen, &settings.host.host().load());
    let addresses = addresses.map_err(anyhow::Error::msg)?;
    let sockets = Sockets::open(&addresses, admin, settings.cores, handover).await;
    let sockets = match sockets {
        Ok(sockets) => sockets,
        Err(error) => {
            eprintln!("gateway-agent: {error}");
            return Ok(ExitCode::FAILURE);
        }
    };
    let mut hang_up = signal(SignalKind::hangup())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut agent = Agent::start(settings, sockets)?;
    let listeners: Vec<_> = agent.listeners.iter().map(ToString::to_string).collect();
    println!(
        "gateway-agent {} listening on {}, admin on {}",
        agent.id,
        listeners.join(", "),
        agent.admin
    );
    process_setup::report_ready();
    loop {
        tokio::select! {
            _ = hang_up.recv() => agent.reload(),
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
            end = agent.ended() => {
                if end == End::Succeeded {
                    return Ok(ExitCode::SUCCESS);
                }
                eprintln!("gateway-agent: stopped unexpectedly; see the log for the cause");
                return Ok(ExitCode::FAILURE);
            }
        }
    }
    let signalled = tokio::time::Instant::now();
    let again = async {
        while signalled.elapsed() < ONE_SIGNAL {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        }
    };
    tokio::select! {
        () = agent.stop() => return Ok(ExitCode::SUCCESS),
        () = again => {}
    }
    eprintln!("gateway-agent: received a second stop signal; aborting requests in flight");
    Ok(ExitCode::FAILURE)
}

/// Extends a log filter so that each level set for `gateway_agent` also applies to the
/// `agent-core` crate, which holds much of the agent's code.
fn with_agent_core(filter: &str) -> String {
    let twins = filter
        .split(',')
        .filter_map(|part| part.trim().strip_prefix("gateway_agent"));
    // Put the log levels copied from `gateway_agent` first, so that an explicit `agent_core`
    // level in the filter overrides them.
    twins
        .map(|rest| format!("agent_core{rest},"))
        .collect::<String>()
        + filter
}
