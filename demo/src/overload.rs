//! The story of a slow database: the fleet finds what the service takes, sends payments first, and tells the rest to
//! come back later. The fleet file names only the header with the priority.

use std::time::{Duration, Instant};

use rampmeter_api::v1::{self, fleet_service_client::FleetServiceClient};
use serde_json::{Map, json};
use tokio::time::sleep;
use tonic::transport::Endpoint;

use crate::{
    backend::{Behaviour, ScriptedBackend},
    fleet::Fleet,
    load::{Caller, Load, Record},
    scene::{self, POPS, VICTIM},
    verdict::Check,
    view::{View, human},
};

const WORKERS: u32 = 40;
const RATE: f64 = 160.0;

/// The share of the requests that are payments.
const PAYMENTS: f64 = 0.05;

/// Each act's milliseconds of work on a request, and its seconds.
const ACTS: [(u64, u32); 4] = [(100, 4), (500, 12), (2000, 20), (100, 8)];

/// Between two lines about the service.
const TOLD_EVERY: u32 = 4;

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
    view.tell(format!("six agents send {RATE} requests/s to {WORKERS} workers; one in twenty is a payment (CRITICAL), the others are LOW"));
    let (load, mut began) = (load.start(), Vec::new());
    for (millis, seconds) in ACTS {
        let work = Duration::from_millis(millis);
        backend.behave(Behaviour::workers(WORKERS, work));
        began.push(Instant::now());
        view.tell(format!(
            "the database takes {}: the service can serve {:.0} a second",
            human(work),
            f64::from(WORKERS) / work.as_secs_f64()
        ));
        for _ in 0..seconds / TOLD_EVERY {
            sleep(TOLD_EVERY * SECOND).await;
            let explained = api
                .explain_backend(v1::ExplainBackendRequest {
                    name: VICTIM.to_owned(),
                })
                .await?
                .into_inner();
            let limit = explained
                .summary
                .split_once("; it takes ")
                .and_then(|(_, rest)| rest.split(". ").next());
            view.tell(limit.map_or_else(
                || "  no request waits at an agent".to_owned(),
                |limit| format!("  it takes {}", limit.trim_end_matches('.')),
            ));
        }
    }
    Ok(checks(&load.stop().await, began[2], began[3]))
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

fn checks(records: &[Record], slowest: Instant, healed: Instant) -> Vec<Check> {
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
            lost as f64 / count(&is_payment) as f64,
            0.1,
        ),
        Check::within(
            "wait of a refused client (median)",
            waits.get(waits.len() / 2).copied().unwrap_or_default(),
            SECOND,
        ),
        Check::exactly(
            "clients that timed out or got an error",
            count(&Record::is_failed),
            0,
        ),
        Check::exactly(
            "refusals without Retry-After",
            count(&|record| record.is_refused() && record.retry_after.is_none()),
            0,
        ),
        Check::exactly(
            "clients not served from 5 s after the heal",
            count(&|record| record.at >= healed + 5 * SECOND && !record.is_served()),
            0,
        ),
    ]
}
