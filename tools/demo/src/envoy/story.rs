//! The `--envoy` demo. A backend fails behind a fleet of Envoys, receives trial requests, recovers,
//! and gets its traffic back gradually.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use fleet_config::EnvoyBootstrap;
use futures_util::future::try_join_all;
use rampmeter_api::v1::{ListAgentsRequest, fleet_service_client::FleetServiceClient};
use serde_json::{Value, json};

use super::{Envoy, SERVICE};
use crate::{
    backend::Behaviour,
    load::{Load, MAX_IN_FLIGHT, Pacing, Tally},
    patience::{POLL, Wait, until},
    scene::{Backends, OPEN, RAMP, VICTIM},
    verdict::Check,
    view::{View, human},
};

const POPS: [&str; 4] = ["fra1", "iad1", "sin1", "syd1"];

/// The Envoy cluster names of the two backends.
const CLUSTERS: [&str; 2] = ["payments-us-east", "payments-us-west"];

/// The total request rate over all Envoys, per second.
const RATE: f64 = 200.0;

/// The number of failed trial rounds that the demo waits for before it repairs the backend.
const ROUNDS: usize = 2;

/// Returns the fleet file for the Envoy demo with the given backends.
pub fn fleet_file(backends: &Backends) -> String {
    let endpoints = |address: SocketAddr| json!({ "endpoints": [format!("http://{address}")] });
    let seconds = |time: Duration| format!("{}s", time.as_secs());
    let file = json!({
        "pops": Value::from_iter(POPS.map(|pop| (pop, json!({ "region_order": ["us-east", "us-west"] })))),
        "services": { SERVICE: {
            "routes": [{ "path_prefix": "/" }],
            // The demo's backends store nothing, so any region can serve any request.
            "failover": { "interchangeable": true },
            "backends": { "us-east": endpoints(backends.east.address()), "us-west": endpoints(backends.west.address()) },
            "breaker": { "open_duration": seconds(OPEN), "max_open_duration": seconds(OPEN), "ramp_duration": seconds(RAMP) },
        } },
    });
    format!("{file:#}")
}

/// Starts `per_pop` Envoys in each POP, and waits until the control plane lists all of them.
///
/// # Errors
///
/// Fails if an Envoy does not start or does not report to the control plane.
pub async fn start(
    control_plane: SocketAddr,
    backends: &Backends,
    per_pop: usize,
) -> anyhow::Result<Vec<Envoy>> {
    let clusters = [
        (CLUSTERS[0], backends.east.address()),
        (CLUSTERS[1], backends.west.address()),
    ];
    let mut envoys = Vec::new();
    for pop in POPS {
        let bootstrap =
            EnvoyBootstrap::new(pop, &control_plane.ip().to_string(), control_plane.port())
                .to_string();
        let names = Vec::from_iter((1..=per_pop).map(|number| format!("{pop}-{number}")));
        envoys.extend(
            try_join_all(
                names
                    .iter()
                    .map(|name| Envoy::start(name, &bootstrap, &clusters)),
            )
            .await?,
        );
    }
    let channel = tonic::transport::Endpoint::from_shared(format!("http://{control_plane}"))?
        .connect()
        .await?;
    let mut fleet = FleetServiceClient::new(channel);
    let mut wait = Wait::default();
    while fleet
        .list_agents(ListAgentsRequest::default())
        .await?
        .get_ref()
        .agents
        .len()
        < envoys.len()
    {
        ensure!(
            !wait.is_overdue(),
            "not all Envoys connected to the control plane in time: {}",
            envoys[0].log()
        );
        wait.pause(10 * POLL).await;
    }
    Ok(envoys)
}

/// Returns a load that is spread evenly over all Envoys.
pub fn load(envoys: &[Envoy]) -> Load {
    Load {
        rate: RATE,
        pacing: Pacing::Even,
        ..Load::new(envoys.iter().map(Envoy::target).collect())
    }
}

/// Runs the Envoy demo, and returns its checks with the measured values.
///
/// # Errors
///
/// Fails if a phase of the demo times out.
pub async fn play(
    view: &mut View,
    backends: &Backends,
    envoys: &[Envoy],
) -> anyhow::Result<Vec<Check>> {
    let east = backends.east.receipts();
    let traffic = load(envoys).start_yielding(MAX_IN_FLIGHT);
    view.tell(format!(
        "{} Envoys in {} POPs are sending {RATE} requests/s to {VICTIM}",
        envoys.len(),
        POPS.len()
    ));
    until("traffic to reach the backend", || {
        east.count() >= 3 * RATE as u64
    })
    .await?;

    let onset = Instant::now();
    backends.east.behave(Behaviour::status(503));
    view.tell(format!(
        "outage begins: {VICTIM} now responds to every request with 503"
    ));
    let stopped = onset + OPEN / 2;
    until("the Envoys to fail over", || Instant::now() > stopped).await?;
    let reached = Vec::from_iter(
        east.since(onset)
            .iter()
            .map(|receipt| receipt.at)
            .filter(|at| *at < stopped),
    );
    let last = *reached
        .last()
        .context("no request reached the failed backend")?;
    view.tell_at(
        last,
        format!(
            "all Envoys have failed over to us-west, after {} and {} failed requests",
            human(last - onset),
            reached.len()
        ),
    );

    let mut since = stopped;
    let mut most_trials = 0;
    for round in 1..=ROUNDS {
        until("a trial request", || !east.since(since).is_empty()).await?;
        let first = east.since(since).remove(0);
        since = first.at + OPEN / 2;
        until("the trial round to end", || Instant::now() > since).await?;
        let trials = east.between(first.at, since);
        most_trials = most_trials.max(trials);
        view.tell_at(
            first.at,
            format!(
                "round {round}: the whole fleet sent {trials} trial request (from {}), which \
                 failed",
                first.mark.unwrap_or_default()
            ),
        );
    }

    backends.east.behave(Behaviour::ok());
    view.tell(format!("outage ends: {VICTIM} is healthy again"));
    let apart = watch_ramp(view, envoys).await?;
    let tally = Tally::of(&traffic.stop().await);
    let unserved = (tally.total() - tally.served)
        .saturating_sub((reached.len() + ROUNDS * most_trials) as u64);
    let checks = [
        Check::at_most(
            "requests that reached the failed backend",
            reached.len() as u64,
            40,
        ),
        Check::exactly("trial requests per round", most_trials as u64, 1),
        Check::exactly("other requests that were not served", unserved, 0),
        Check::share_at_most(
            "largest difference between Envoys during the ramp",
            apart,
            0.05,
        ),
    ];
    Ok(checks.map(Check::unless_slow).into())
}

/// Follows the ramp until the control plane has withdrawn its weights from all Envoys. Returns the
/// largest difference seen between two Envoys' shares for us-east.
async fn watch_ramp(view: &mut View, envoys: &[Envoy]) -> anyhow::Result<f64> {
    let mut apart = None;
    let mut told = 0.0;
    let mut wait = Wait::default();
    loop {
        ensure!(!wait.is_overdue(), "the ramp did not finish in time");
        let shares = try_join_all(envoys.iter().map(|envoy| envoy.share(CLUSTERS[0]))).await?;
        if shares.iter().all(Option::is_none) {
            view.tell(format!(
                "{VICTIM} has all of its traffic back, and the Envoys use their configured \
                 weights again"
            ));
            return apart.context("traffic returned without a ramp");
        }
        let shares = shares.iter().map(|share| share.unwrap_or(1.0));
        let least = shares.clone().fold(1.0, f64::min);
        let most = shares.fold(0.0, f64::max);
        // Compare the Envoys only once the ramp has started. Before that, one Envoy may have a
        // different weight for a trial request.
        if least >= 0.1 {
            apart = Some(f64::max(most - least, apart.unwrap_or_default()));
        }
        if least >= told + 0.2 {
            told = least;
            view.tell(format!(
                "ramping up: the Envoys send {:.0} to {:.0} % of their traffic to us-east",
                least * 100.0,
                most * 100.0
            ));
        }
        wait.pause(40 * POLL).await;
    }
}
