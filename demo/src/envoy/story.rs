//! A backend dies behind a fleet of Envoys, is tried, recovers, and gets its traffic back.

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
    load::{Load, Pacing, Tally},
    patience::{PATIENCE, POLL, until},
    scene::{Backends, OPEN, RAMP, VICTIM},
    verdict::Check,
    view::{View, human},
};

const POPS: [&str; 4] = ["fra1", "iad1", "sin1", "syd1"];

/// Envoy's names of the two backends.
const CLUSTERS: [&str; 2] = ["payments-us-east", "payments-us-west"];

/// Requests a second, over all Envoys.
const RATE: f64 = 200.0;

/// Failed trials that are watched.
const ROUNDS: usize = 2;

/// The fleet file for these backends.
pub fn fleet_file(backends: &Backends) -> String {
    let endpoints = |address: SocketAddr| json!({ "endpoints": [format!("http://{address}")] });
    let seconds = |time: Duration| format!("{}s", time.as_secs());
    let file = json!({
        "pops": Value::from_iter(POPS.map(|pop| (pop, json!({ "region_order": ["us-east", "us-west"] })))),
        "services": { SERVICE: {
            "routes": [{ "path_prefix": "/" }],
            "backends": { "us-east": endpoints(backends.east.address()), "us-west": endpoints(backends.west.address()) },
            "breaker": { "open_duration": seconds(OPEN), "max_open_duration": seconds(OPEN), "ramp_duration": seconds(RAMP) },
        } },
    });
    format!("{file:#}")
}

/// Starts so many Envoys in each POP, and waits until the control plane lists all.
///
/// # Errors
/// One does not start, or does not report.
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
    let (mut fleet, deadline) = (FleetServiceClient::new(channel), Instant::now() + PATIENCE);
    while fleet
        .list_agents(ListAgentsRequest::default())
        .await?
        .get_ref()
        .agents
        .len()
        < envoys.len()
    {
        ensure!(
            Instant::now() < deadline,
            "not every Envoy reports: {}",
            envoys[0].log()
        );
        tokio::time::sleep(10 * POLL).await;
    }
    Ok(envoys)
}

/// Traffic over all Envoys.
pub fn load(envoys: &[Envoy]) -> Load {
    Load {
        rate: RATE,
        pacing: Pacing::Even,
        ..Load::new(envoys.iter().map(Envoy::target).collect())
    }
}

/// Plays it, and returns the promises with what was measured.
///
/// # Errors
/// An act never ends.
pub async fn play(
    view: &mut View,
    backends: &Backends,
    envoys: &[Envoy],
) -> anyhow::Result<Vec<Check>> {
    let (east, traffic) = (backends.east.receipts(), load(envoys).start());
    view.tell(format!(
        "{} Envoys in {} POPs send {RATE} requests a second to {VICTIM}",
        envoys.len(),
        POPS.len()
    ));
    until("calm traffic", || east.count() >= 3 * RATE as u64).await?;

    let onset = Instant::now();
    backends.east.behave(Behaviour::status(503));
    view.tell(format!("{VICTIM} answers 503 to everything"));
    let stopped = onset + OPEN / 2;
    until("the outage's first second", || Instant::now() > stopped).await?;
    let reached = Vec::from_iter(
        east.since(onset)
            .iter()
            .map(|receipt| receipt.at)
            .filter(|at| *at < stopped),
    );
    let last = *reached
        .last()
        .context("no request reached the dead backend")?;
    view.tell_at(
        last,
        format!(
            "every Envoy has moved to us-west, after {} and {} failed requests",
            human(last - onset),
            reached.len()
        ),
    );

    let (mut since, mut most_trials) = (stopped, 0);
    for round in 1..=ROUNDS {
        until("a trial", || !east.since(since).is_empty()).await?;
        let first = east.since(since).remove(0);
        since = first.at + OPEN / 2;
        until("the round's end", || Instant::now() > since).await?;
        let trials = east.between(first.at, since);
        most_trials = most_trials.max(trials);
        view.tell_at(
            first.at,
            format!(
                "round {round}: {trials} trial for the whole fleet, sent by {}; it fails",
                first.mark.unwrap_or_default()
            ),
        );
    }

    backends.east.behave(Behaviour::ok());
    view.tell(format!("{VICTIM} is well again"));
    let apart = watch_ramp(view, envoys).await?;
    let tally = Tally::of(&traffic.stop().await);
    let unserved = (tally.total() - tally.served)
        .saturating_sub((reached.len() + ROUNDS * most_trials) as u64);
    Ok(vec![
        Check::at_most(
            "requests that reached the dead backend",
            reached.len() as u64,
            40,
        ),
        Check::exactly("trials in one round", most_trials as u64, 1),
        Check::exactly("other requests that were not served", unserved, 0),
        Check::share_at_most("largest gap between two Envoys' ramps", apart, 0.05),
    ])
}

/// Until no Envoy has weights any more. Returns the largest gap between two of them.
async fn watch_ramp(view: &mut View, envoys: &[Envoy]) -> anyhow::Result<f64> {
    let (mut apart, mut told, deadline) = (None, 0.0, Instant::now() + PATIENCE);
    loop {
        ensure!(Instant::now() < deadline, "the ramp does not end");
        let shares = try_join_all(envoys.iter().map(|envoy| envoy.share(CLUSTERS[0]))).await?;
        if shares.iter().all(Option::is_none) {
            view.tell(format!(
                "{VICTIM} has all its traffic back, and the Envoys' own weights stand again"
            ));
            return apart.context("there was no ramp");
        }
        let shares = shares.iter().map(|share| share.unwrap_or(1.0));
        let (least, most) = (
            shares.clone().fold(1.0, f64::min),
            shares.fold(0.0, f64::max),
        );
        // Before that, one Envoy may be offered a trial.
        if least >= 0.1 {
            apart = Some(f64::max(most - least, apart.unwrap_or_default()));
        }
        if least >= told + 0.2 {
            told = least;
            view.tell(format!(
                "ramp: the Envoys send {:.0} to {:.0} % to us-east",
                least * 100.0,
                most * 100.0
            ));
        }
        tokio::time::sleep(40 * POLL).await;
    }
}
