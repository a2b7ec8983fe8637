//! The control plane's entry point: parses the command line, binds the listeners, opens the store
//! and serves until a signal arrives.

use std::{io::Write, net::SocketAddr, process::ExitCode};

use clap::{CommandFactory, FromArgMatches};
use control_plane::{
    ConfigFile, Listeners, Options,
    cli::{Args, StartError},
    serve,
    store::{ReplicaId, Store},
};
use fleet_config::log_filter;
use mimalloc::MiMalloc;
use tokio::{
    net::TcpListener,
    signal::unix::{Signal, SignalKind, signal},
};
use tracing_subscriber::EnvFilter;

/// The exit code for invalid usage or configuration. It matches the code that clap uses.
const USAGE: u8 = 2;

/// The global allocator. mimalloc is used because thousands of agents report every second, and each
/// report needs many small allocations.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

#[tokio::main]
async fn main() -> ExitCode {
    let matches = process_setup::arguments(Args::command());
    let args = Args::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    match run(args).await {
        Ok(()) => ExitCode::SUCCESS,
        Err((code, message)) => {
            eprintln!("control-plane: {message}");
            ExitCode::from(code)
        }
    }
}

fn start_log(filter: &str, as_json: bool) -> Result<(), String> {
    let invalid =
        |why| format!("--log {filter:?}: {why}; for example: info, or warn,control_plane=debug");
    let filter = log_filter(filter).map_err(invalid)?;
    let filter = EnvFilter::try_new(&filter).map_err(|error| invalid(error.to_string()))?;
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr);
    if as_json {
        log.json().init();
    } else {
        log.with_ansi(process_setup::has_colours(&std::io::stderr()))
            .fmt_fields(process_setup::log::EscapedFields::default())
            .init();
    }
    Ok(())
}

async fn run(args: Args) -> Result<(), (u8, String)> {
    args.check().map_err(|message| (USAGE, message))?;
    start_log(&args.log, args.log_format.is_json()).map_err(|message| (USAGE, message))?;
    let hang_ups = signal(SignalKind::hangup()).map_err(|e| (1, format!("SIGHUP: {e}")))?;
    tokio::spawn(log_hang_ups(hang_ups, args.config.is_some()));
    let config = args.config.as_deref().map(ConfigFile::open);
    let config_error = config.as_ref().and_then(ConfigFile::error);
    let hazards = config.as_ref().and_then(ConfigFile::hazards);
    if let Some(error) = config_error.or(hazards).filter(|_| args.store == "memory") {
        return Err((USAGE, error.to_owned()));
    }
    let replica = args.replica();
    let access = args.access(&replica).await.map_err(with_code)?;
    let listeners = Listeners {
        grpc: bind("--listen", args.listen).await?,
        http: bind("--http", args.http).await?,
    };
    let adapters = args.adapters().await.map_err(with_code)?;
    let name = ReplicaId::new(&replica);
    let store = args.store(&access, name.clone()).await.map_err(with_code)?;
    if let Some(error) = config_error {
        start_without_file(store.as_ref(), error).await?;
    }
    if let Some(hazards) = hazards
        && matches!(store.config().await, Ok(None))
    {
        return Err((USAGE, hazards.to_owned()));
    }
    let address = |listener: &TcpListener| listener.local_addr().map_err(|e| (1, e.to_string()));
    let grpc = address(&listeners.grpc)?;
    let http = address(&listeners.http)?;
    // Print the listening addresses. Write errors are ignored, because a closed stdout should not
    // stop the server.
    let _ = writeln!(
        std::io::stdout(),
        "control-plane {name} listening on {grpc}, http on {http}"
    );
    process_setup::report_ready();
    let options = Options {
        name,
        config,
        store,
        store_name: args.store_name(),
        access,
        region: args.region,
        links: args.dashboard_link,
        collector: args.otlp_metrics,
        adapters,
    };
    serve(options, listeners, ended())
        .await
        .map_err(|e| (1, format!("{e:#}")))
}

/// Fails if the store is known to have no configuration that could stand in for an unusable fleet
/// file. An unreachable store may have one, and so may the agents that are about to connect.
async fn start_without_file(store: &dyn Store, error: &str) -> Result<(), (u8, String)> {
    let instead = match store.config().await {
        Ok(None) => return Err((USAGE, error.to_owned())),
        Ok(Some(stored)) => format!("starting with revision {} from the store", stored.revision),
        Err(why) => format!("waiting for the stored configuration ({why})"),
    };
    tracing::error!("the fleet file was rejected; {instead}:\n{error}");
    Ok(())
}

fn with_code(error: StartError) -> (u8, String) {
    match error {
        StartError::Usage(why) => (USAGE, why),
        other => (1, other.to_string()),
    }
}

async fn bind(flag: &str, address: SocketAddr) -> Result<TcpListener, (u8, String)> {
    TcpListener::bind(address).await.map_err(|error| {
        let reason = match error.kind() {
            std::io::ErrorKind::AddrInUse => "the address is in use by another process".to_owned(),
            _ => error.to_string(),
        };
        (1, format!("{flag} {address}: {reason}"))
    })
}

/// Logs each SIGHUP instead of letting it terminate the process. The fleet file is polled for
/// changes, so no signal is needed to reload it.
async fn log_hang_ups(mut hang_ups: Signal, has_file: bool) {
    while hang_ups.recv().await.is_some() {
        if has_file {
            tracing::info!(
                "received SIGHUP, which is not needed: the fleet file is read every second and \
                 changes are applied automatically"
            );
        } else {
            tracing::info!(
                "received SIGHUP, but there is nothing to reload because --config is not set"
            );
        }
    }
}

/// Waits for SIGTERM or Ctrl-C.
async fn ended() {
    let mut terminate = match signal(SignalKind::terminate()) {
        Ok(terminate) => terminate,
        Err(error) => {
            tracing::error!(%error, "cannot install the SIGTERM handler");
            return std::future::pending().await;
        }
    };
    tokio::select! {
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
}
