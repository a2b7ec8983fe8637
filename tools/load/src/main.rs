//! `fleet-sim` measures how the control plane scales. It starts a real control plane and connects
//! thousands of simulated agents, each with its own connection and stream.
//!
//! A simulated agent admits requests, reports and reconnects with the same code as a real agent
//! (`fleet_rules`), but forwards nothing. Requests are counted when a report is due, and only
//! failing requests are tracked individually. A simulated agent has no local breaker, no quotas and
//! no health checks.

mod agent;
mod chance;
mod control_plane;
mod counts;
mod fleet;
mod held;
mod limits;
mod measure;
mod options;
mod process;
mod report;
mod scenarios;
mod schedule;
mod service;
mod session;
mod shared;
mod socket;
mod statistics;
mod time;
mod traffic;
mod wire;

use std::{env, fs, path::PathBuf, process::ExitCode, sync::Arc, sync::atomic::Ordering::Relaxed};

use clap::Parser as _;
use tokio::{
    runtime::Builder,
    signal::unix::{SignalKind, signal},
};

use crate::{
    agent::{Agent, Load},
    chance::Chance,
    control_plane::ControlPlane,
    fleet::{Names, REGIONS},
    options::Options,
    report::{Figure, Section},
    scenarios::Lab,
    session::Session,
    shared::Shared,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let options = Options::parse();
    if let Err(why) = options.check() {
        eprintln!("fleet-sim: {why}");
        return ExitCode::from(2);
    }
    process_setup::raise_open_files();
    // Use one worker thread, because the agents share the machine with the control plane under
    // test.
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    let measured = match runtime {
        Ok(runtime) => runtime.block_on(until_stopped(options)),
        Err(error) => Err(error.to_string()),
    };
    match measured {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(why) => {
            eprintln!("fleet-sim: {why}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the measurements until they finish or SIGINT or SIGTERM arrives. Handling the signals
/// ensures that the control planes are killed too.
async fn until_stopped(options: Options) -> Result<bool, String> {
    let told = |kind| signal(kind).map_err(|error| error.to_string());
    let mut interrupt = told(SignalKind::interrupt())?;
    let mut terminate = told(SignalKind::terminate())?;
    tokio::select! {
        measured = measure(options) => measured,
        _ = interrupt.recv() => Err("interrupted".to_owned()),
        _ = terminate.recv() => Err("terminated".to_owned()),
    }
}

/// Runs all scenarios. Returns whether no limit was exceeded.
async fn measure(options: Options) -> Result<bool, String> {
    let names = Names::new(options.backends as usize, options.pops as usize);
    let folder = env::temp_dir().join(format!("fleet-sim-{}", std::process::id()));
    let fleet_file = folder.join("fleet.yaml");
    let written =
        fs::create_dir_all(&folder).and_then(|()| fs::write(&fleet_file, names.fleet_file()));
    written.map_err(|error| format!("{}: {error}", fleet_file.display()))?;
    let program = program_to_measure(&options)?;
    let mut ports = Chance::new(u64::from(std::process::id()), 0);
    let mut control_planes = Vec::new();
    for replica in 1..=options.replicas {
        let file = PathBuf::from(format!("control-plane-{replica}.log"));
        let log = options.log.as_deref().map(|filter| (filter, file));
        let mut one = ControlPlane::new(&program, &fleet_file, &options.store, log, &mut ports)?;
        one.start().await?;
        control_planes.push(one);
    }
    let addresses = control_planes.iter().map(|one| one.address).collect();
    let shared = Arc::new(Shared::new(names, options.agents as usize, addresses));
    let mut lab = Lab {
        options,
        shared,
        control_planes,
    };
    let mut sections = vec![connect(&lab).await];
    show(&lab.options, &sections);
    let mut marks = lab.shared.marks.iter();
    if marks.all(|marks| marks.in_sync.load(Relaxed) == time::NEVER) {
        return Err("no agent got in sync, so there is nothing to measure".to_owned());
    }
    for scenario in lab.options.scenarios.clone() {
        let more = lab.run(scenario).await?;
        show(&lab.options, &more);
        sections.extend(more);
    }
    if lab.options.json {
        let sections: Vec<_> = sections.iter().map(Section::json).collect();
        println!("{:#}", serde_json::Value::from(sections));
    }
    // Ignore errors, because a leftover temporary directory does no harm.
    let _ = fs::remove_dir_all(folder);
    let mut figures = sections.iter().flat_map(|section| &section.figures);
    Ok(!figures.any(Figure::is_exceeded))
}

fn show(options: &Options, sections: &[Section]) {
    for section in sections.iter().filter(|_| !options.json) {
        println!("{section}");
    }
}

/// Connects all agents at the same time, and measures how long they take to get in sync.
async fn connect(lab: &Lab) -> Section {
    let Options {
        agents,
        active,
        requests,
        endpoints,
        seed,
        ..
    } = lab.options;
    let load = Load {
        active: active as usize,
        requests,
        endpoints,
    };
    for index in 0..agents as usize {
        let stream = |part: u64| Chance::new(seed, 2 * index as u64 + part);
        let agent = Agent::new(index, &lab.shared.names, load, stream(0));
        let session = Session::new(lab.shared.clone(), agent, index, stream(1));
        tokio::spawn(session.run());
    }
    let times = lab.in_sync(0).await;
    let mut section = Section::new(format!(
        "{agents} agents in {} POPs, {} backends in {} regions, {requests} requests/s for each agent; all connect at once",
        lab.options.pops,
        lab.shared.names.backends.len(),
        REGIONS.len(),
    ));
    lab.add_sync(&times, lab.shared.sums.attempts.load(Relaxed), &mut section);
    section.errors = lab.shared.take_errors();
    section
}

fn program_to_measure(options: &Options) -> Result<PathBuf, String> {
    if let Some(program) = &options.control_plane {
        return Ok(program.clone());
    }
    let own = env::current_exe().map_err(|error| error.to_string())?;
    let beside = own.with_file_name("control-plane");
    if beside.exists() {
        Ok(beside)
    } else {
        Err(format!(
            "{} does not exist: build it, or name another with --control-plane",
            beside.display()
        ))
    }
}
