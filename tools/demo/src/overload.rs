//! The `--overload` demo, in which a service's database becomes slow.
//!
//! The fleet learns the service's concurrency limit, serves payments first, and tells other clients
//! to retry later. The fleet file configures only the priority header, to show that no limit has to
//! be set by hand.

use std::time::{Duration, Instant};

use rampmeter_api::v1::{self, fleet_service_client::FleetServiceClient};
use serde_json::{Map, json};
use tonic::transport::{Channel, Endpoint};

use crate::{
    backend::{Behaviour, ScriptedBackend},
    fleet::Fleet,
    load::{Caller, Load, MAX_IN_FLIGHT, Record},
    patience::Wait,
    scene::{self, POPS, VICTIM},
    verdict::Check,
    view::{View, human},
};

const WORKERS: u32 = 40;
const RATE: f64 = 160.0;

/// The share of requests that are payments, which have CRITICAL priority.
const PAYMENTS: f64 = 0.05;

/// The phases of the demo, as (milliseconds of work per request, length of the phase in seconds).
const PHASES: [(u64, u32); 4] = [(100, 4), (500, 12), (2000, 20), (100, 4)];

/// The number of seconds between two status lines about the service.
const STEP_SECONDS: u32 = 4;

const SECOND: Duration = Duration::from_secs(1);

pub(crate) async fn play(view: &mut View) -> anyhow::Result<Vec<Check>> {
    let backend = ScriptedBackend::start_remote(([127, 0, 0, 1], 0).into(), VICTIM).await?;
    let fleet = Fleet::start(&fleet_file(&backend)).await?;
    let mut api = FleetServiceClient::new(
        Endpoint::from_shared(format!("http://{}", fleet.control_plane))?
            .connect()
            .await?,
    );
    let caller = |priority, share| Caller::new(priority, "x-priority", priority).weighing(share);
    let load = Load {
        callers: vec![caller("CRITICAL", PAYMENTS), caller("LOW", 1.0 - PAYMENTS)],
        timeout: 30 * SECOND,
        ..scene::load(&fleet.agents.addresses(), "payments", RATE, 1)
    };
    view.tell(format!(
        "six agents send {RATE} requests/s to a service with {WORKERS} workers; 5 % are CRITICAL \
         payments, the rest are LOW priority"
    ));
    let load = load.start_yielding(MAX_IN_FLIGHT);
    let mut began = Vec::new();
    for (millis, seconds) in PHASES {
        let work = Duration::from_millis(millis);
        backend.behave(Behaviour::workers(WORKERS, work));
        began.push(Instant::now());
        view.tell(format!(
            "the database now takes {} per request, so the service can handle {:.0} requests/s",
            human(work),
            f64::from(WORKERS) / work.as_secs_f64()
        ));
        for _ in 0..seconds / STEP_SECONDS {
            watch(view, &mut api, &mut Wait::default()).await?;
        }
    }
    let mut wait = Wait::default();
    let recovered = loop {
        let start = Instant::now();
        watch(view, &mut api, &mut wait).await?;
        if wait.is_overdue() || load.since(start).iter().all(Record::is_served) {
            break start;
        }
    };
    Ok(checks(&load.stop().await, began[2], recovered))
}

/// Waits for one step, and then prints the backend's concurrency limit.
async fn watch(
    view: &mut View,
    api: &mut FleetServiceClient<Channel>,
    wait: &mut Wait,
) -> anyhow::Result<()> {
    wait.pause(STEP_SECONDS * SECOND).await;
    let explained = api
        .explain_backend(v1::ExplainBackendRequest {
            name: VICTIM.to_owned(),
        })
        .await?
        .into_inner();
    view.tell(match explained.limit_summary.as_str() {
        "" => "  no requests are queued at the agents".to_owned(),
        limit => format!("  the backend {limit}"),
    });
    Ok(())
}

fn fleet_file(backend: &ScriptedBackend) -> String {
    let pops =
        Map::from_iter(POPS.map(|pop| (pop.to_owned(), json!({ "region_order": ["us-east"] }))));
    let payments = json!({
        "routes": [{ "path_prefix": "/payments" }],
        "priority": { "header": "x-priority" },
        "backends": { "us-east": { "endpoints": [format!("http://{}", backend.address())] } },
    });
    json!({ "pops": pops, "services": { "payments": payments } }).to_string()
}

fn checks(records: &[Record], slowest: Instant, recovered: Instant) -> Vec<Check> {
    let count =
        |is: &dyn Fn(&Record) -> bool| records.iter().filter(|record| is(record)).count() as u64;
    let is_payment = |record: &Record| &*record.caller == "CRITICAL";
    let lost = count(&|record| is_payment(record) && !record.is_served());
    let refused = records
        .iter()
        .filter(|record| record.at >= slowest && record.is_refused());
    let mut waits = Vec::from_iter(refused.map(|record| record.latency));
    waits.sort();
    vec![
        Check::share_at_most(
            "payments that were not served",
            lost as f64 / count(&is_payment).max(1) as f64,
            0.1,
        )
        .unless_slow(),
        Check::figure(
            "median response time of a rejected request",
            human(waits.get(waits.len() / 2).copied().unwrap_or_default()),
        ),
        Check::exactly(
            "requests that timed out or failed",
            count(&Record::is_failed),
            0,
        )
        .unless_slow(),
        Check::exactly(
            "rejections without a Retry-After header",
            count(&|record| record.is_refused() && record.retry_after.is_none()),
            0,
        ),
        Check::exactly(
            "requests not served after the recovery",
            count(&|record| record.at >= recovered && !record.is_served()),
            0,
        )
        .unless_slow(),
    ]
}
