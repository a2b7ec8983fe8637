//! Runs the command selected on the command line, and prints its results as text or JSON.

use std::{io::Write, net::SocketAddr, process::ExitCode, time::Instant};

use anyhow::Context;
use serde_json::{Value, json};

use crate::{
    backend::ScriptedBackend,
    cli::{Backend, Cli, Command, Demo, Output},
    envoy,
    fleet::start_control_plane,
    local::{self, Cost},
    machine,
    scene::{self, PAYMENTS_RATE, SEARCH_RATE, VICTIM},
    stage::Stage,
    story::{self, Figures},
    verdict::{self, Check},
    view::{View, human},
};

/// The number of Envoys in each POP in the `--envoy` demo.
const ENVOYS_PER_POP: usize = 2;

/// Runs the main demo or the `backend` command.
///
/// # Errors
///
/// Fails if a component cannot be started, or a phase of the demo times out.
pub async fn run(cli: Cli) -> anyhow::Result<ExitCode> {
    match cli.command {
        Some(Command::Backend(options)) => backend(options).await,
        None => demo(&cli.demo).await,
    }
}

/// Runs a single scripted backend until the process receives SIGINT or SIGTERM.
async fn backend(options: Backend) -> anyhow::Result<ExitCode> {
    let backend = ScriptedBackend::start_remote(options.listen, &options.name)
        .await
        .with_context(|| format!("cannot listen on {}", options.listen))?;
    backend.behave(options.behave);
    println!(
        "backend {} listening on {}",
        options.name,
        backend.address()
    );
    stopped().await?;
    Ok(ExitCode::SUCCESS)
}

async fn demo(options: &Demo) -> anyhow::Result<ExitCode> {
    let start = Instant::now();
    let mut stage = Stage::set(view(options.output)).await?;
    let figures = story::play(&mut stage).await?;
    stage.view.end_status();
    stage
        .view
        .tell("for comparison, repeating the outage without a control plane (local breakers only)");
    let alone = local::outage().await?;
    let checks = figures.checks(&alone);
    let passed = checks.iter().all(|check| check.passed);
    match options.output {
        Output::Text => show(&figures, &alone, &checks, start),
        Output::Json => println!("{:#}", json(&stage, &figures, &alone, &checks)),
    }
    if options.keep {
        keep(stage, options.output).await?;
    }
    Ok(if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Runs the demo with real Envoys as the agents.
///
/// # Errors
///
/// Fails if Envoy is not installed, a component cannot be started, or a phase of the demo times
/// out.
pub async fn with_envoys(options: &Demo) -> anyhow::Result<ExitCode> {
    let start = Instant::now();
    let mut view = view(options.output);
    let backends = scene::Backends::start().await?;
    let (control_plane, http, _dir) =
        start_control_plane(&envoy::story::fleet_file(&backends)).await?;
    let envoys = envoy::story::start(control_plane, &backends, ENVOYS_PER_POP).await?;
    let checks = envoy::story::play(&mut view, &backends, &envoys).await?;
    let code = conclude(options.output, &view, &checks, start);
    if options.keep {
        eprintln!(
            "\n  The fleet and its traffic keep running until you press Ctrl-C.\n  Open the \
             dashboard at http://{http}, or try:\n\n  rampctl --control-plane \
             http://{control_plane} agents\n  curl -X POST http://{}/_script/503\n  curl \
             http://{}/runtime",
            backends.east.address(),
            envoys[0].admin
        );
        let traffic = async {
            loop {
                envoy::story::load(&envoys).start().finish().await;
            }
        };
        tokio::select! {
            stopped = stopped() => stopped?,
            () = traffic => {}
        }
    }
    Ok(code)
}

/// Runs the backpressure demo, in which a database becomes slow.
///
/// # Errors
///
/// Fails if a component cannot be started.
pub async fn overload(options: &Demo) -> anyhow::Result<ExitCode> {
    let start = Instant::now();
    let mut view = view(options.output);
    let checks = crate::overload::play(&mut view).await?;
    Ok(conclude(options.output, &view, &checks, start))
}

/// Runs the demo in which a region fails together with the control plane.
///
/// # Errors
///
/// Fails if a component cannot be started.
pub async fn disaster(options: &Demo) -> anyhow::Result<ExitCode> {
    let start = Instant::now();
    let mut view = view(options.output);
    let checks = crate::disaster::play(&mut view).await?;
    Ok(conclude(options.output, &view, &checks, start))
}

/// Runs the demo in which one endpoint of a backend fails.
///
/// # Errors
///
/// Fails if a component cannot be started.
pub async fn bad_endpoint(options: &Demo) -> anyhow::Result<ExitCode> {
    let start = Instant::now();
    let mut view = view(options.output);
    let checks = crate::bad_endpoint::play(&mut view).await?;
    Ok(conclude(options.output, &view, &checks, start))
}

fn conclude(output: Output, view: &View, checks: &[Check], start: Instant) -> ExitCode {
    let passed = checks.iter().all(|check| check.passed);
    match output {
        Output::Text => println!("\n{}", conclusion(checks, start)),
        Output::Json => {
            let checks = Value::from_iter(checks.iter().map(Check::json));
            println!(
                "{:#}",
                json!({ "passed": passed, "checks": checks, "machine": machine_json(), "timeline": timeline(view) })
            );
        }
    }
    ExitCode::from(u8::from(!passed))
}

fn view(output: Output) -> View {
    match output {
        Output::Text => View::on_stdout(),
        Output::Json => View::silent(),
    }
}

fn show(figures: &Figures, alone: &Cost, checks: &[Check], start: Instant) {
    println!(
        "\n{}\n\n{}",
        comparison(figures, alone),
        conclusion(checks, start)
    );
}

fn conclusion(checks: &[Check], start: Instant) -> String {
    let failed = checks.iter().filter(|check| !check.passed).count();
    let verdict = if failed > 0 {
        format!("{failed} of {} checks failed", checks.len())
    } else if checks.iter().any(Check::is_inconclusive) {
        "No check failed".to_owned()
    } else {
        "All checks passed".to_owned()
    };
    let mut text = format!(
        "{}\n\n  {verdict}. The demo took {}.",
        verdict::checks(checks),
        human(start.elapsed())
    );
    let delays = machine::delays();
    if delays.is_slow() {
        text += &format!(
            "\n\n  This machine was slow: the clients sent their requests {} late on average, and \
             up to {} late.\n  For representative results, run the demo again when the machine is \
             idle.",
            human(delays.mean()),
            human(delays.longest)
        );
    }
    text
}

fn comparison(figures: &Figures, alone: &Cost) -> String {
    let row = |what: &str, fleet: String, alone: String| vec![what.to_owned(), fleet, alone];
    let none = || "-".to_owned();
    verdict::table(&[
        row(
            &format!("outage of {VICTIM}"),
            "coordinated fleet".into(),
            "local breakers only".into(),
        ),
        row(
            "requests sent to the failed backend",
            figures.cost.reached.to_string(),
            alone.reached.to_string(),
        ),
        row(
            "time until all agents stopped sending",
            human(figures.cost.open_after),
            human(alone.open_after),
        ),
        row(
            "trial requests in the first round",
            figures.cost.trials.to_string(),
            alone.trials.to_string(),
        ),
        row(
            "time from recovery until the breaker closed",
            human(figures.heal_to_closed),
            none(),
        ),
        row(
            "time from recovery until full traffic",
            human(figures.heal_to_full),
            none(),
        ),
    ])
}

fn ms(duration: std::time::Duration) -> f64 {
    (duration.as_secs_f64() * 1e6).round() / 1e3
}

fn machine_json() -> Value {
    let delays = machine::delays();
    json!({
        "slow": delays.is_slow(),
        "mean_delay_ms": ms(delays.mean()),
        "longest_delay_ms": ms(delays.longest),
    })
}

fn timeline(view: &View) -> Value {
    view.told()
        .iter()
        .map(|(at, line)| json!({ "at_ms": ms(*at), "line": line }))
        .collect()
}

fn json(stage: &Stage, figures: &Figures, alone: &Cost, checks: &[Check]) -> Value {
    json!({
        "passed": checks.iter().all(|check| check.passed),
        "checks": checks.iter().map(Check::json).collect::<Vec<_>>(),
        "machine": machine_json(),
        "fleet": {
            "reached": figures.cost.reached,
            "all_open_after_ms": ms(figures.cost.open_after),
            "rounds": figures.rounds,
            "trials": figures.trials,
            "clients_failed": figures.failed,
            "clients_refused": figures.refusals,
            "refusal_wait_p50_ms": ms(figures.refusal_wait),
            "heal_to_closed_ms": ms(figures.heal_to_closed),
            "heal_to_full_ms": ms(figures.heal_to_full),
            "ramp_excess": figures.ramp_excess,
        },
        "local_breakers_only": {
            "reached": alone.reached,
            "all_open_after_ms": ms(alone.open_after),
            "trials": alone.trials,
        },
        "timeline": timeline(&stage.view),
    })
}

/// Keeps the fleet and its traffic running until Ctrl-C, and prints commands for the user to try.
async fn keep(stage: Stage, output: Output) -> anyhow::Result<()> {
    match output {
        Output::Text => println!("{}", to_try(&stage)),
        // Use standard error, so that standard output contains only the JSON.
        Output::Json => eprintln!("{}", to_try(&stage)),
    }
    std::io::stdout().flush()?;
    let addresses = stage.fleet.agents.addresses();
    tokio::spawn(traffic(addresses.clone(), "payments", PAYMENTS_RATE));
    tokio::spawn(traffic(addresses, "search", SEARCH_RATE));
    // Stop the demo's original traffic, which the loads above replace.
    let Stage {
        payments, search, ..
    } = &stage;
    payments.end();
    search.end();
    stopped().await
}

fn to_try(stage: &Stage) -> String {
    let control_plane = stage.fleet.control_plane;
    let mut lines = vec![format!(
        "\n  {:<14} {control_plane} (gRPC), http://{} (dashboard and metrics)",
        "control plane", stage.fleet.http
    )];
    lines.extend(stage.fleet.agents.iter().map(|agent| {
        let name = agent.id.to_string();
        let listen = agent.listen;
        let admin = agent.admin;
        format!("  {name:<14} http://{listen} (admin http://{admin})")
    }));
    let east = stage.backends.east.address();
    let service = "rampmeter.v1.FleetService";
    lines.push(format!(
        "
  The fleet and its traffic keep running until you press Ctrl-C. Inspect the fleet with:

  grpcurl -plaintext {control_plane} {service}/ListBackends
  grpcurl -plaintext -d '{{\"name\":\"{VICTIM}\"}}' {control_plane} {service}/ExplainBackend
  grpcurl -plaintext {control_plane} {service}/WatchBackends

  Make {VICTIM} fail again, and then recover, with:

  curl -X POST http://{east}/_script/503
  curl -X POST http://{east}/_script/ok"
    ));
    lines.join("\n")
}

/// Generates traffic indefinitely. Each load is replaced when it finishes, so that its records do
/// not accumulate.
async fn traffic(agents: Vec<(String, SocketAddr)>, service: &'static str, rate: f64) {
    for seed in 3..u64::MAX {
        scene::load(&agents, service, rate, seed)
            .start()
            .finish()
            .await;
    }
}

/// Waits for Ctrl-C or SIGTERM.
async fn stopped() -> anyhow::Result<()> {
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    tokio::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted?,
        _ = terminate.recv() => {}
    }
    Ok(())
}
