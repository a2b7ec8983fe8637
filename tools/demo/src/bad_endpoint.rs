//! The `--bad-endpoint` demo, in which one of a backend's six endpoints responds with 500.
//!
//! No agent sees more than a few of the errors, but the fleet adds them up and ejects the endpoint
//! at every agent. The fleet file has no settings, so the demo waits for the default ejection time.

use std::time::{Duration, Instant};

use rampmeter_api::v1::{Event, fleet_service_client::FleetServiceClient};
use serde_json::{Map, json};
use tokio::sync::mpsc;
use tonic::transport::Endpoint;

use crate::{
    backend::{Behaviour, ScriptedBackend},
    fleet::Fleet,
    load::{Load, MAX_IN_FLIGHT, Running, Tally},
    patience::Wait,
    scene::{self, POPS, VICTIM},
    stage,
    verdict::Check,
    view::View,
};

const ENDPOINTS: usize = 6;
const RATE: f64 = 120.0;

/// The interval between two status lines.
const STEP: Duration = Duration::from_secs(4);
/// The number of steps for which the endpoint fails. They end before its first ejection does.
const FAILING_STEPS: usize = 4;
/// The number of further steps after which the first ejection has ended.
const EJECTED_STEPS: usize = 4;

/// The most requests that the whole fleet may need to find the endpoint. Six agents that each
/// waited for five errors would need 30.
const MAX_FAILURES: u64 = 15;

/// The running backend, its traffic, and the control plane's events.
struct Scene {
    endpoints: Vec<ScriptedBackend>,
    load: Running,
    events: mpsc::Receiver<(Instant, Event)>,
}

pub(crate) async fn play(view: &mut View) -> anyhow::Result<Vec<Check>> {
    let mut endpoints = Vec::new();
    for _ in 0..ENDPOINTS {
        endpoints.push(ScriptedBackend::start_remote(([127, 0, 0, 1], 0).into(), VICTIM).await?);
    }
    let fleet = Fleet::start(&fleet_file(&endpoints)).await?;
    let channel = Endpoint::from_shared(format!("http://{}", fleet.control_plane))?
        .connect()
        .await?;
    let events = stage::listen(FleetServiceClient::new(channel)).await?;
    let load = Load {
        // The demo may have to wait long on a slow machine.
        duration: Duration::from_secs(600),
        ..scene::load(&fleet.agents.addresses(), "payments", RATE, 1)
    };
    let mut scene = Scene {
        endpoints,
        events,
        load: load.start_yielding(MAX_IN_FLIGHT),
    };
    view.tell(format!(
        "six agents send {RATE} requests/s to a backend with {ENDPOINTS} endpoints"
    ));
    scene.watch(view, 1).await;

    view.tell("the first endpoint starts to respond with 500");
    let failed_at = Instant::now();
    scene.bad().behave(Behaviour::status(500));
    scene.watch(view, FAILING_STEPS).await;
    let reached = scene.bad().receipts().between(failed_at, Instant::now());

    view.tell(
        "the endpoint recovers; the fleet will test it, and then return its traffic gradually",
    );
    scene.bad().behave(Behaviour::ok());
    let recovered_at = Instant::now();
    scene.watch(view, EJECTED_STEPS).await;
    let mut wait = Wait::default();
    let missing = loop {
        let received = scene.step(view, &mut wait).await;
        let fair = received.iter().sum::<usize>() as f64 / ENDPOINTS as f64;
        let missing = (1.0 - received[0] as f64 / fair.max(1.0)).max(0.0);
        if missing <= 0.5 || wait.is_overdue() {
            break missing;
        }
    };
    let afterwards = Tally::of(&scene.load.since(recovered_at));

    Ok(vec![
        Check::at_most(
            "requests sent to the failing endpoint",
            reached as u64,
            MAX_FAILURES,
        )
        .unless_slow(),
        Check::share_at_most("part of its traffic that has not returned", missing, 0.5)
            .unless_slow(),
        Check::exactly(
            "requests not served after the recovery",
            afterwards.total() - afterwards.served,
            0,
        )
        .unless_slow(),
    ])
}

impl Scene {
    /// Returns the endpoint that the demo breaks.
    fn bad(&self) -> &ScriptedBackend {
        &self.endpoints[0]
    }

    /// Prints a status line after each of the next `steps`.
    async fn watch(&mut self, view: &mut View, steps: usize) {
        for _ in 0..steps {
            self.step(view, &mut Wait::default()).await;
        }
    }

    /// Waits for one step, prints its events and its status line, and returns each endpoint's
    /// number of requests.
    async fn step(&mut self, view: &mut View, wait: &mut Wait) -> Vec<usize> {
        let start = Instant::now();
        wait.pause(STEP).await;
        while let Ok((at, event)) = self.events.try_recv() {
            if event.backend == VICTIM {
                view.tell_at(at, event.summary);
            }
        }
        let count = |endpoint: &ScriptedBackend| endpoint.receipts().between(start, start + STEP);
        let received = Vec::from_iter(self.endpoints.iter().map(count));
        let columns = Vec::from_iter(received.iter().map(|count| format!("{count:3}")));
        let tally = Tally::of(&self.load.since(start));
        view.tell(format!(
            "  requests per endpoint: {}; served {} of {}",
            columns.join(" "),
            tally.served,
            tally.total()
        ));
        received
    }
}

fn fleet_file(endpoints: &[ScriptedBackend]) -> String {
    let pops =
        Map::from_iter(POPS.map(|pop| (pop.to_owned(), json!({ "region_order": ["us-east"] }))));
    let url = |endpoint: &ScriptedBackend| format!("http://{}", endpoint.address());
    let payments = json!({
        "routes": [{ "path_prefix": "/payments" }],
        "backends": { "us-east": { "endpoints": Vec::from_iter(endpoints.iter().map(url)) } },
    });
    json!({ "pops": pops, "services": { "payments": payments } }).to_string()
}
