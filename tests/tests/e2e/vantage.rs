//! Tests the evidence needed to open a breaker for the whole fleet: failures from a single agent or
//! a single POP are not enough.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use e2e::{Fleet, FleetFile, eventually, settled};
use rampmeter_api::v1::{BreakerState, EventKind};
use rampmeter_demo::{
    backend::{Behaviour, ScriptedBackend},
    load::{Load, Record, Running, Tally},
};

use crate::records::span;

const PAY: &str = "pay/us-east";
const RATE: f64 = 200.0;
const SOON: Duration = Duration::from_secs(15);

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_with_a_broken_path_and_most_of_the_traffic_convicts_nobody_but_itself() {
    // Use short open periods, so that the broken agent sends frequent trial requests. Its local
    // breaker opens on the minimum number of failures, which is too few for the control plane if a
    // successful request falls into the same time slot. The failed trial requests supply the rest.
    let often = |file: FleetFile| {
        file.breaker("open_duration", "1s")
            .breaker("max_open_duration", "1s")
    };
    let (fleet, backend) = fleet(often).await;
    let broken_agent = "pop0-0";
    let mut targets = fleet.targets();
    for target in targets
        .iter_mut()
        .filter(|target| &*target.name == broken_agent)
    {
        // A weight of 30 out of 49 gives this agent three fifths of all requests.
        target.weight = 30.0;
    }
    let traffic = Load {
        targets,
        ..fleet.load("pay", RATE)
    }
    .start();
    let broken = break_after_calm(&traffic, &backend, Behaviour::broken_path([broken_agent])).await;
    let api = fleet.control_planes[0].api().await.expect("a replica");
    let explained = eventually("the suspect is named", SOON, || async {
        let explained = api.explain(PAY).await.ok()?;
        let evidence = explained.evidence.clone()?;
        let named = evidence
            .suspects
            .iter()
            .any(|suspect| suspect.agent == broken_agent);
        named.then_some(explained)
    })
    .await;
    assert!(
        explained.summary.contains(broken_agent),
        "the summary names it: {}",
        explained.summary
    );
    eventually("the agent protects itself, many times", SOON, || async {
        let records = traffic.since(broken);
        let local = records
            .iter()
            .filter(|r| r.is_refused() && &*r.target == broken_agent);
        settled(local.count() >= 300)
    })
    .await;
    let records = traffic.stop().await;
    let others = records
        .iter()
        .filter(|record| &*record.target != broken_agent);
    let hurt: Vec<_> = others.filter(|record| !record.is_served()).collect();
    assert!(
        hurt.is_empty(),
        "other agents' clients were served throughout, but: {hurt:?}"
    );
    // The number of failures before the local breaker opens depends on how many requests are in
    // flight. Afterwards, only trial requests may fail, of which there is about one per second.
    let rejected = records.iter().filter(|record| record.is_refused());
    let opened = rejected.map(|record| record.at + record.latency).min();
    let opened = opened.expect("a rejection");
    let (earlier, later) = records.split_at(records.partition_point(|record| record.at < opened));
    let [before, after] = [earlier, later].map(|part| Tally::of(part).failed);
    println!("{before} requests failed before the local breaker opened, and {after} afterwards");
    assert!(
        after <= 5 + 2 * span(later).as_secs(),
        "{after} requests failed in {:?} although the local breaker was open",
        span(later)
    );
    let transitions = transitions(&fleet).await;
    assert!(
        transitions.is_empty(),
        "nothing was decided for others, but: {transitions:?}"
    );
    assert_eq!(
        api.breaker(PAY).await.expect("a state"),
        BreakerState::Closed
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pop_with_a_broken_path_gets_a_decision_of_its_own() {
    let (fleet, backend) = fleet(|file| file).await;
    let in_pop0: Vec<_> = fleet
        .agents
        .iter()
        .map(|agent| agent.start.id.clone())
        .filter(|id| id.starts_with("pop0-"))
        .collect();
    let traffic = fleet.load("pay", RATE).start();
    let broken =
        break_after_calm(&traffic, &backend, Behaviour::broken_path(in_pop0.clone())).await;
    let api = fleet.control_planes[0].api().await.expect("a replica");
    eventually("pop0 is open", SOON, || async {
        let pops = api.backend(PAY).await.ok()?.pops;
        settled(
            pops.iter()
                .any(|pop| pop.pop == "pop0" && pop.state() == BreakerState::Open),
        )
    })
    .await;
    eventually(
        "every agent of pop0 refuses, the others serve on",
        SOON,
        || async {
            let records = traffic.since(broken);
            let refusing: BTreeSet<_> = records
                .iter()
                .filter(|r| r.is_refused())
                .map(|r| &*r.target)
                .collect();
            let served = records.iter().filter(|r| r.is_served()).count();
            settled(in_pop0.iter().all(|id| refusing.contains(&**id)) && served >= 400)
        },
    )
    .await;
    let records = traffic.stop().await;
    let hurt: Vec<_> = records
        .iter()
        .filter(|r| !r.is_served() && !in_pop0.iter().any(|id| **id == *r.target))
        .collect();
    assert!(
        hurt.is_empty(),
        "other POPs' clients were served throughout, but: {hurt:?}"
    );
    let backend = api.backend(PAY).await.expect("a backend");
    assert_eq!(backend.state(), BreakerState::Closed, "the fleet's breaker");
    let open: Vec<_> = backend
        .pops
        .iter()
        .map(|pop| (&*pop.pop, pop.state() == BreakerState::Closed))
        .collect();
    assert_eq!(open, [("pop0", false)], "OPEN, or being tried");
    let scopes: Vec<_> = transitions(&fleet).await;
    assert!(
        scopes.iter().all(|scope| scope == "SCOPE_POP pop0"),
        "{scopes:?}"
    );
}

async fn fleet(with: impl FnOnce(FleetFile) -> FleetFile) -> (Fleet, ScriptedBackend) {
    let backend = ScriptedBackend::local("us-east")
        .await
        .expect("a free port");
    let file = FleetFile::new(4, &["us-east"]).service("pay", &[("us-east", backend.address())]);
    (
        Fleet::start(&with(file.tolerating_stalls()), 5)
            .await
            .expect("a fleet"),
        backend,
    )
}

async fn break_after_calm(
    traffic: &Running,
    backend: &ScriptedBackend,
    fault: Behaviour,
) -> Instant {
    eventually("calm traffic", SOON, || async {
        settled(backend.receipts().count() >= 500)
    })
    .await;
    assert!(
        traffic.next(0).0.iter().all(Record::is_served),
        "calm before the fault"
    );
    let broken = Instant::now();
    backend.behave(fault);
    broken
}

/// Returns the scope and subject of every breaker transition.
async fn transitions(fleet: &Fleet) -> Vec<String> {
    let api = fleet.control_planes[0].api().await.expect("a replica");
    let events = api.events(PAY).await.expect("events");
    let moved = events
        .iter()
        .filter(|event| event.kind() == EventKind::Transition);
    moved
        .map(|event| format!("{} {}", event.scope().as_str_name(), event.subject))
        .collect()
}
