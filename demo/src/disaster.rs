//! The `--disaster` demo, in which a region fails together with the control plane.
//!
//! The other region is already nearly full. Without any coordination, its own POP gives up LOW
//! requests so that the CRITICAL requests of the other POPs fit.

use std::time::{Duration, Instant};

use serde_json::json;
use tokio::{
    runtime::{Builder, Runtime},
    time::sleep,
};

use crate::{
    backend::{Answer, Behaviour},
    fleet::Fleet,
    load::{Caller, Load, Pacing, Record, Running, Tally},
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
    .start();
    view.tell(format!(
        "six agents send {RATE} requests/s; us-west gets a third of them, and can take {CAPACITY}"
    ));
    watch(view, &backends, &load, 2).await;

    view.tell("us-east fails, and takes the control plane with it");
    drop(control_plane);
    backends.east.behave(Behaviour::all(Answer::Refuse));
    watch(view, &backends, &load, 1).await;
    let settled = Instant::now();
    watch(view, &backends, &load, 2).await;
    let outage = load.since(settled);
    let at_standby = backends
        .west
        .receipts()
        .between(settled, settled + 2 * STEP) as u64;

    view.tell("the backend in us-east returns, still without a control plane");
    backends.east.behave(Behaviour::ok());
    watch(view, &backends, &load, 3).await;
    let afterwards = Tally::of(&load.since(Instant::now() - STEP / 3));

    let critical = of_priority(&outage, "CRITICAL");
    Ok(vec![
        Check::share_at_most(
            "CRITICAL requests not served from 3 s into the outage",
            1.0 - critical.served as f64 / critical.total() as f64,
            0.05,
        ),
        Check::at_most(
            "requests/s that us-west received",
            at_standby / (2 * STEP).as_secs(),
            CAPACITY,
        ),
        Check::exactly(
            "requests not served 8 s after the return",
            afterwards.total() - afterwards.served,
            0,
        ),
    ])
}

/// Prints a status line after each of the next `steps`.
async fn watch(view: &mut View, backends: &Backends, load: &Running, steps: usize) {
    for _ in 0..steps {
        let start = Instant::now();
        sleep(STEP).await;
        let [east, west] = [&backends.east, &backends.west]
            .map(|backend| backend.receipts().between(start, start + STEP) as u64 / STEP.as_secs());
        let [critical, low] = ["CRITICAL", "LOW"].map(|priority| {
            let tally = of_priority(&load.since(start), priority);
            format!("{} of {} {priority}", tally.served, tally.total())
        });
        view.tell(format!(
            "  us-east {east}/s, us-west {west}/s; served {critical} and {low}"
        ));
    }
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
