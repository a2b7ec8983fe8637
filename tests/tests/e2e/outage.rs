//! Tests that every agent rejects the requests for a backend that has failed.
//!
//! The tests also print how many requests still reached the backend, for how long, and how long
//! clients waited for a rejection. Those numbers depend on the machine, so the simulations in
//! `tools/simulator/src/tests/breakers.rs` check the first two, and the `gateways` benchmark measures the third.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use e2e::{Fleet, FleetFile, eventually, median, settled};
use rampmeter_api::v1::BreakerState;
use rampmeter_demo::{
    backend::{Answer, Behaviour, ScriptedBackend},
    load::{Load, Record},
};

/// The number of backends in the fleet. Each run uses a different one, and at most half are used,
/// because the control plane limits openings if more than half open within a minute.
const BACKENDS: usize = 16;
/// The timeout for the backend's response headers.
const TIMEOUT: Duration = Duration::from_millis(500);
/// The deadline for each step. After a stall, 503s may not open a breaker for 30 s.
const SOON: Duration = Duration::from_secs(60);

/// The size of a test, whose fleet has four POPs.
#[derive(Clone, Copy)]
struct Size {
    agents_per_pop: usize,
    rate: f64,
    runs: usize,
}

const SHORT: Size = Size {
    agents_per_pop: 2,
    rate: 100.0,
    runs: 1,
};

/// A larger size, for measuring by hand.
const BENCHMARK: Size = Size {
    agents_per_pop: 5,
    rate: 200.0,
    runs: 5,
};

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    /// The backend responds with 503, and the overload throttle is off.
    Status503,
    /// The backend responds with 503, and the overload throttle is on. All agents must then report
    /// before the breaker opens, because an overloaded backend may still be serving some of them.
    Status503WithThrottle,
    RefusedConnections,
    Hang,
}

#[tokio::test(flavor = "multi_thread")]
async fn every_agent_rejects_requests_for_a_backend_that_responds_with_503() {
    check(Fault::Status503, SHORT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_agent_rejects_requests_for_a_backend_that_responds_with_503_despite_the_throttle() {
    check(Fault::Status503WithThrottle, SHORT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_agent_rejects_requests_for_a_backend_that_refuses_connections() {
    check(Fault::RefusedConnections, SHORT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_agent_rejects_requests_for_a_backend_that_hangs() {
    check(Fault::Hang, SHORT).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn twenty_agents_stop_sending_to_five_backends_that_respond_with_503() {
    check(Fault::Status503, BENCHMARK).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn twenty_agents_stop_sending_to_five_backends_that_respond_with_503_despite_the_throttle() {
    check(Fault::Status503WithThrottle, BENCHMARK).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn twenty_agents_stop_sending_to_five_backends_that_refuse_connections() {
    check(Fault::RefusedConnections, BENCHMARK).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn twenty_agents_stop_sending_to_five_backends_that_hang() {
    check(Fault::Hang, BENCHMARK).await;
}

/// The results of one run.
#[derive(Debug)]
struct Outage {
    /// The number of requests that reached the failed backend before every agent was rejecting
    /// them. For a backend that hangs, the count starts at the first timeout.
    reached: usize,
    /// The time from the first to the last request that reached the failed backend.
    lasted: Duration,
    /// How long clients waited for a rejection, as measured by [`one_by_one`].
    waits: Vec<Duration>,
}

async fn check(fault: Fault, size: Size) {
    let runs = outages(fault, size).await;
    let reached: Vec<_> = runs.iter().map(|run| run.reached).collect();
    let lasted: Vec<_> = runs.iter().map(|run| run.lasted.as_millis()).collect();
    let mut waits: Vec<_> = runs.iter().flat_map(|run| run.waits.clone()).collect();
    waits.sort();
    let share = |percent: usize| waits[(waits.len() - 1) * percent / 100];
    println!(
        "{fault:?}: reached {reached:?} (median {}), lasted {lasted:?} ms (median {}), \
         rejections took {:?} at the median, {:?} at p90",
        median(&reached),
        median(&lasted),
        share(50),
        share(90)
    );
    // A rejection that waited for the hanging backend would always take the whole timeout.
    assert!(waits[0] < TIMEOUT, "{fault:?}: rejections took {waits:?}");
}

async fn outages(fault: Fault, size: Size) -> Vec<Outage> {
    let mut file = FleetFile::new(4, &["us-east"])
        // Use a long open period, so that no trial request is mixed in with the rejections.
        .breaker("open_duration", "5m")
        .breaker("overload_throttle", fault != Fault::Status503);
    if fault == Fault::Hang {
        file = file.timeout("response_headers", &format!("{}ms", TIMEOUT.as_millis()));
    }
    let mut backends = Vec::new();
    for index in 0..BACKENDS {
        let name = format!("s{index}");
        let backend = ScriptedBackend::local(&name).await.expect("a free port");
        file = file.service(&name, &[("us-east", backend.address())]);
        backends.push(backend);
    }
    let fleet = Fleet::start(&file, size.agents_per_pop)
        .await
        .expect("a fleet");
    let mut runs = Vec::new();
    for (index, backend) in backends.iter().enumerate().take(BACKENDS / 2) {
        let load = Load {
            seed: index as u64 + 1,
            ..fleet.load(&format!("s{index}"), size.rate)
        };
        runs.extend(outage(&fleet, &format!("s{index}/us-east"), backend, fault, load).await);
        if runs.len() == size.runs {
            return runs;
        }
    }
    panic!("most backends lost requests while they were healthy");
}

/// Makes one backend fail. Returns `None` if requests were lost even before the failure, which
/// happens when a stall of the machine causes timeouts.
async fn outage(
    fleet: &Fleet,
    name: &str,
    backend: &ScriptedBackend,
    fault: Fault,
    load: Load,
) -> Option<Outage> {
    let traffic = load.clone().start();
    // Send enough requests for two steady-state reports from every agent.
    let calm = eventually("calm traffic", SOON, || async {
        Some(traffic.next(0).0).filter(|records| records.len() as f64 >= 2.5 * load.rate)
    })
    .await;
    if !calm.iter().all(Record::is_served) {
        return None;
    }
    let broken = Instant::now();
    backend.behave(match fault {
        Fault::Status503 | Fault::Status503WithThrottle => Behaviour::status(503),
        Fault::RefusedConnections => Behaviour::all(Answer::Refuse),
        Fault::Hang => Behaviour::all(Answer::Hang),
    });
    eventually("every agent rejects, again and again", SOON, || async {
        let mut refusals = traffic.since(broken);
        refusals.retain(Record::is_refused);
        let agents: BTreeSet<_> = refusals.iter().map(|refusal| &*refusal.target).collect();
        settled(agents.len() == fleet.agents.len() && refusals.len() as f64 > 1.5 * load.rate)
    })
    .await;
    // The agents' local breakers alone would also reject requests.
    let api = fleet.control_planes[0].api().await.expect("a replica");
    eventually("every agent has the fleet's decision", SOON, || async {
        settled(api.breaker(name).await.ok()? == BreakerState::Open)?;
        let version = api.backend(name).await.ok()?.version?;
        for agent in &fleet.agents {
            settled(agent.version(name).await.ok()? == (version.epoch, version.revision))?;
        }
        Some(())
    })
    .await;
    let mut records = traffic.stop().await;
    records.retain(|record| record.at >= broken);
    for refusal in records.iter().filter(|record| record.is_refused()) {
        assert!(
            refusal.retry_after >= Some(1),
            "no Retry-After: {refusal:?}"
        );
    }
    let failed = || records.iter().filter(|record| record.is_failed());
    let first = failed().map(|record| record.at + record.latency).min()?;
    let reached: Vec<_> = if fault == Fault::Hang {
        let receipts = backend.receipts().since(first);
        receipts.iter().map(|receipt| receipt.at).collect()
    } else {
        failed().map(|record| record.at).collect()
    };
    let last = reached.iter().max().copied().unwrap_or(first);
    Some(Outage {
        reached: reached.len(),
        lasted: last.saturating_duration_since(first),
        waits: one_by_one(load).await,
    })
}

/// Measures how long five sequential clients of each agent wait for a rejection. Each result is the
/// fastest of three attempts, because the slower ones were waiting for a CPU core.
async fn one_by_one(load: Load) -> Vec<Duration> {
    let mut waits = Vec::new();
    for target in load.targets.iter().cycle().take(5 * load.targets.len()) {
        let one = Load {
            targets: vec![target.clone()],
            count: Some(3),
            rate: 1000.0,
            ..load.clone()
        };
        // An agent stops rejecting requests while the control plane stalls for more than 2 s.
        let records = eventually("the agent still rejects requests", SOON, || async {
            let records = one.clone().start().finish().await;
            records.iter().all(Record::is_refused).then_some(records)
        })
        .await;
        waits.extend(records.iter().map(|record| record.latency).min());
    }
    waits
}
