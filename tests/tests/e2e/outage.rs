//! Measures what happens when a backend fails: how many requests still reach it, for how long, and
//! how long clients wait for a rejection. The fleet has twenty agents in four POPs, with 200
//! requests/s in total. Each result is the median of five runs, and each run uses a different
//! backend.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use e2e::{Fleet, FleetFile, eventually, median, settled};
use rampmeter_demo::{
    backend::{Answer, Behaviour, ScriptedBackend},
    load::{Load, Record},
};

const RUNS: usize = 5;
/// The number of backends in the fleet, about three times the number that fail. The control plane
/// limits openings if more than half of a fleet's backends open within a minute.
const BACKENDS: usize = 16;
const RATE: f64 = 200.0;
/// The number of requests sent before the outage: enough for two steady-state reports from every
/// agent.
const CALM: u64 = 500;

/// The time that a rejection takes on the machine for which the test's limits were calibrated. On a
/// slower machine, more requests arrive before every agent has the decision. The value depends on
/// the optimisation level of the `test` profile.
const REFUSAL: Duration = Duration::from_micros(400);

/// The results of one run.
#[derive(Debug)]
struct Outage {
    /// The number of requests that reached the failed backend before every agent was rejecting
    /// them.
    reached: usize,
    /// The time from the first to the last request that reached the failed backend.
    lasted: Duration,
    refusals: Vec<Record>,
    /// How long clients waited for a rejection, as measured by [`one_by_one`].
    waits: Vec<Duration>,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backend_that_answers_503_is_refused_everywhere_after_a_handful() {
    let runs = five_outages(&Behaviour::status(503), Counted::FromFirstFailure, false).await;
    check("503", &runs, 15, 25);
}

/// With the overload throttle enabled, all agents must report before the breaker opens, because an
/// overloaded backend may still be serving some of them.
#[tokio::test(flavor = "multi_thread")]
async fn one_that_answers_503_where_overload_is_metered_costs_a_few_requests_more() {
    let runs = five_outages(&Behaviour::status(503), Counted::FromFirstFailure, true).await;
    check("503, metered", &runs, 22, 50);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backend_that_refuses_connections_is_refused_everywhere_after_a_handful() {
    let refuse = Behaviour::all(Answer::Refuse);
    let runs = five_outages(&refuse, Counted::FromFirstFailure, true).await;
    check("refused connections", &runs, 15, 25);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backend_that_hangs_is_refused_everywhere_after_the_first_time_outs() {
    let hang = Behaviour::all(Answer::Hang);
    let runs = five_outages(&hang, Counted::FromFirstTimeOut, true).await;
    check("time-outs", &runs, 15, 25);
}

/// Which requests count as having reached the failed backend.
#[derive(Clone, Copy)]
enum Counted {
    /// Every request that failed.
    FromFirstFailure,
    /// Only the requests sent after the first timeout, which is the first sign of the outage.
    FromFirstTimeOut,
}

/// Asserts that at most `typical` requests reached the failed backend in the median run, and at
/// most `worst` in the others. One run may exceed `worst`, because a half-second stall of the
/// machine adds a hundred requests. The seeded fleet simulations check the bound for every run.
fn check(what: &str, runs: &[Outage], typical: usize, worst: usize) {
    let reached: Vec<_> = runs.iter().map(|run| run.reached).collect();
    let lasted: Vec<_> = runs.iter().map(|run| run.lasted.as_millis()).collect();
    let mut waits: Vec<_> = runs.iter().flat_map(|run| run.waits.clone()).collect();
    waits.sort();
    let share = |percent: usize| waits[(waits.len() - 1) * percent / 100];
    println!(
        "{what}: reached {reached:?}, lasted {lasted:?} ms, refusals took {:?} at the median, {:?} at p90",
        share(50),
        share(90)
    );
    let slower = (share(50).as_secs_f64() / REFUSAL.as_secs_f64()).clamp(1.0, 8.0);
    let allowed = |count: usize| (count as f64 * slower) as usize;
    assert!(
        median(&reached) <= allowed(typical),
        "{what}: median of {reached:?} requests"
    );
    let too_many = reached.iter().filter(|count| **count > allowed(worst));
    assert!(too_many.count() <= 1, "{what}: {reached:?} requests");
    assert!(
        median(&lasted) <= allowed(250) as u128,
        "{what}: median of {lasted:?} ms from first to last"
    );
    // A rejection never waits for another request, so it is fast even on a very busy machine.
    assert!(
        share(50) < Duration::from_millis(20),
        "{what}: refusals took {:?}",
        share(50)
    );
    for refusal in runs.iter().flat_map(|run| &run.refusals) {
        assert!(
            refusal.retry_after >= Some(1),
            "no Retry-After: {refusal:?}"
        );
    }
}

async fn five_outages(fault: &Behaviour, counted: Counted, metered: bool) -> Vec<Outage> {
    let mut file = FleetFile::new(4, &["us-east"])
        .timeout("response_headers", "500ms")
        // Use a long open period, so that no trial request is mixed in with the rejections.
        .breaker("open_duration", "30s")
        .breaker("overload_throttle", metered);
    let mut backends = Vec::new();
    for index in 0..BACKENDS {
        let name = format!("s{index}");
        let backend = ScriptedBackend::local(&name).await.expect("a free port");
        file = file.service(&name, &[("us-east", backend.address())]);
        backends.push(backend);
    }
    let fleet = Fleet::start(&file, 5).await.expect("a fleet");
    let mut runs = Vec::new();
    for (index, backend) in backends.iter().enumerate().take(RUNS) {
        let load = fleet.load(&format!("s{index}"), RATE);
        let load = Load {
            seed: index as u64 + 1,
            ..load
        };
        runs.push(outage(&fleet, backend, fault, counted, load).await);
    }
    runs
}

async fn outage(
    fleet: &Fleet,
    backend: &ScriptedBackend,
    fault: &Behaviour,
    counted: Counted,
    load: Load,
) -> Outage {
    let traffic = load.clone().start();
    eventually("calm traffic", Duration::from_secs(20), || async {
        settled(backend.receipts().count() >= CALM)
    })
    .await;
    let broken = Instant::now();
    backend.behave(fault.clone());
    eventually(
        "every agent refuses, again and again",
        Duration::from_secs(20),
        || async {
            let refusals: Vec<_> = traffic
                .since(broken)
                .into_iter()
                .filter(Record::is_refused)
                .collect();
            let agents: BTreeSet<_> = refusals.iter().map(|refusal| &*refusal.target).collect();
            settled(agents.len() == fleet.agents.len() && refusals.len() > 300)
        },
    )
    .await;
    let records: Vec<_> = traffic
        .stop()
        .await
        .into_iter()
        .filter(|r| r.at >= broken)
        .collect();
    let failed = || records.iter().filter(|record| record.is_failed());
    let first = failed()
        .map(|record| record.at + record.latency)
        .min()
        .expect("a failure");
    let reached: Vec<_> = match counted {
        Counted::FromFirstFailure => failed().map(|record| record.at).collect(),
        Counted::FromFirstTimeOut => backend
            .receipts()
            .since(first)
            .iter()
            .map(|receipt| receipt.at)
            .collect(),
    };
    let last = reached.iter().max().copied().unwrap_or(first);
    let refusals = records.into_iter().filter(Record::is_refused).collect();
    let waits = one_by_one(load).await;
    Outage {
        reached: reached.len(),
        lasted: last.saturating_duration_since(first),
        refusals,
        waits,
    }
}

/// Measures how long each of a hundred sequential clients waits for a rejection. Each result is the
/// fastest of three attempts, because the slower ones were waiting for a CPU core.
async fn one_by_one(load: Load) -> Vec<Duration> {
    let mut waits = Vec::new();
    for target in load.targets.iter().cycle().take(100) {
        let one = Load {
            targets: vec![target.clone()],
            count: Some(3),
            rate: 1000.0,
            ..load.clone()
        };
        let records = one.start().finish().await;
        assert!(
            records.iter().all(Record::is_refused),
            "still refused: {records:?}"
        );
        waits.extend(records.iter().map(|record| record.latency).min());
    }
    waits
}
