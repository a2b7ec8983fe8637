//! The `--disaster` demo, in which a region fails together with the control plane.
//!
//! The other region is already nearly full. Without any coordination, its own POP gives up LOW
//! requests so that the CRITICAL requests of the other POPs fit.

use std::time::{Duration, Instant};

use serde_json::json;
use tokio::runtime::{Builder, Runtime};

use crate::{
    backend::{Answer, Behaviour},
    fleet::Fleet,
    load::{Caller, Load, MAX_IN_FLIGHT, Pacing, Record, Running, Tally},
    patience::Wait,
    scene::{self, Backends},
    verdict::Check,
    view::View,
};

const RATE: f64 = 90.0;
/// The capacity of us-west, in requests per second. Its own POP sends a third of [`RATE`].
const CAPACITY: u64 = 45;
const CRITICAL_SHARE: f64 = 0.15;
/// The interval between two status lines.
const STEP: Duration = Duration::from_secs(3);
const SECOND: Duration = Duration::from_secs(1);

/// A runtime of its own for the control plane. Dropping it ends every task and closes every socket
/// at once, as a crash would.
struct Machine(Option<Runtime>);

impl Drop for Machine {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

pub(crate) async fn play(view: &mut View) -> anyhow::Result<Vec<Check>> {
    let backends = Backends::start().await?;
    let file = fleet_file(&backends);
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let starting = runtime.spawn(async move { Fleet::start(&file).await });
    let control_plane = Machine(Some(runtime));
    let fleet = starting.await??;

    let caller = |priority, share| Caller::new(priority, "x-priority", priority).weighing(share);
    let load = Load {
        callers: vec![
            caller("CRITICAL", CRITICAL_SHARE),
            caller("LOW", 1.0 - CRITICAL_SHARE),
        ],
        pacing: Pacing::Even,
        ..scene::load(&fleet.agents.addresses(), "payments", RATE, 1)
    }
    .start_yielding(MAX_IN_FLIGHT);
    view.tell(format!(
        "six agents send {RATE} requests/s; us-west gets a third of them, and can take {CAPACITY}"
    ));
    watch(view, &backends, &load, 2).await;

    view.tell("us-east fails, and takes the control plane with it");
    drop(control_plane);
    backends.east.behave(Behaviour::all(Answer::Refuse));
    let at_standby = |start| backends.west.receipts().between(start, start + STEP) as u64;
    // The failover is complete when the standby serves all CRITICAL requests within its capacity.
    watch_until(view, &backends, &load, |start| {
        let last_second = load.since(start + STEP - SECOND);
        let critical = of_priority(&last_second, "CRITICAL");
        critical.served == critical.total() && Tally::of(&last_second).served <= CAPACITY
    })
    .await;
    let settled = Instant::now();
    watch(view, &backends, &load, 2).await;
    let critical = of_priority(&load.since(settled), "CRITICAL");
    let standby_rate = (at_standby(settled) + at_standby(settled + STEP)) / (2 * STEP).as_secs();

    view.tell("the backend in us-east returns, still without a control plane");
    backends.east.behave(Behaviour::ok());
    let is_all_served = |start| load.since(start).iter().all(Record::is_served);
    let returned = watch_until(view, &backends, &load, is_all_served).await;
    let afterwards = Tally::of(&load.since(returned));

    Ok(vec![
        Check::share_at_most(
            "CRITICAL requests not served after the failover",
            (critical.total() - critical.served) as f64 / critical.total().max(1) as f64,
            0.05,
        )
        .unless_slow(),
        Check::at_most("requests/s that us-west received", standby_rate, CAPACITY).unless_slow(),
        Check::exactly(
            "requests not served after the return",
            afterwards.total() - afterwards.served,
            0,
        )
        .unless_slow(),
    ])
}

/// Prints a status line after each of the next `steps`.
async fn watch(view: &mut View, backends: &Backends, load: &Running, steps: usize) {
    for _ in 0..steps {
        step(view, backends, load, &mut Wait::default()).await;
    }
}

/// Prints a status line after each step, until `holds` is true for the start of the last step or
/// the wait is overdue. Returns the start of that step.
async fn watch_until(
    view: &mut View,
    backends: &Backends,
    load: &Running,
    holds: impl Fn(Instant) -> bool,
) -> Instant {
    let mut wait = Wait::default();
    loop {
        let start = step(view, backends, load, &mut wait).await;
        if holds(start) || wait.is_overdue() {
            return start;
        }
    }
}

/// Waits for one step, prints its status line, and returns the time at which it started.
async fn step(view: &mut View, backends: &Backends, load: &Running, wait: &mut Wait) -> Instant {
    let start = Instant::now();
    wait.pause(STEP).await;
    let [east, west] = [&backends.east, &backends.west]
        .map(|backend| backend.receipts().between(start, start + STEP) as u64 / STEP.as_secs());
    let [critical, low] = ["CRITICAL", "LOW"].map(|priority| {
        let tally = of_priority(&load.since(start), priority);
        format!("{} of {} {priority}", tally.served, tally.total())
    });
    view.tell(format!(
        "  us-east {east}/s, us-west {west}/s; served {critical} and {low}"
    ));
    start
}

fn of_priority(records: &[Record], priority: &str) -> Tally {
    Tally::of(records.iter().filter(|record| &*record.caller == priority))
}

fn fleet_file(backends: &Backends) -> String {
    let [east, west] =
        [&backends.east, &backends.west].map(|backend| format!("http://{}", backend.address()));
    let file = json!({
        "pops": {
            "fra1": { "region_order": ["us-east", "us-west"] },
            "iad1": { "region_order": ["us-east", "us-west"] },
            "sin1": { "region_order": ["us-west", "us-east"] },
        },
        "services": { "payments": {
            "routes": [{ "path_prefix": "/payments" }],
            // The demo's backends store nothing, so any region can serve any request.
            "failover": { "interchangeable": true },
            "priority": { "header": "x-priority" },
            "breaker": { "open_duration": "2s", "max_open_duration": "2s", "ramp_duration": "1s" },
            "backends": {
                "us-east": { "endpoints": [east] },
                "us-west": { "endpoints": [west], "capacity_rps": CAPACITY },
            },
        } },
    });
    file.to_string()
}
