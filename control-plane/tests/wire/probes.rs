//! Tests how health checks are assigned to agents, and what effect their results have.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use control_plane::store::{ReplicaId, memory::MemoryStore};
use rampmeter_api::v1::{self, BreakerState, EventKind, connect_response::Message as Down};
use tokio::{
    task::JoinHandle,
    time::{Instant, timeout},
};

use crate::harness::soon;
use crate::harness::{Agent, EAST, FLEET, Replica, SOON};

const ONE: &str = "http://127.0.0.1:8080";
const TWO: &str = "http://127.0.0.1:8090";

/// Returns [`FLEET`] with health checks enabled and a second endpoint for [`EAST`].
fn checked(check: &str) -> String {
    FLEET
        .replace(
            "    breaker:",
            &format!("    health_check: {{{check}}}\n    breaker:"),
        )
        .replace(ONE, &format!("{ONE}\", \"{TWO}"))
}

/// Waits for a health check assignment with exactly `targets` entries.
async fn assigned(agent: &mut Agent, targets: usize) -> Vec<(String, String)> {
    let assignment = agent.find(|down| match down {
        Down::ProbeAssignment(a) if a.targets.len() == targets => Some(a.clone()),
        _ => None,
    });
    let targets = assignment.await.targets.into_iter();
    targets.map(|t| (t.backend, t.endpoint)).collect()
}

/// Reports a fresh health check result for an endpoint of [`EAST`].
async fn found(agent: &mut Agent, endpoint: &str, error: &str, healthy: bool) {
    let probe = v1::ProbeReport {
        backend: EAST.to_owned(),
        endpoint: endpoint.to_owned(),
        healthy,
        age_ms: 0,
        error: error.to_owned(),
        probes: 1,
    };
    agent
        .send(v1::Report {
            probes: vec![probe],
            ..v1::Report::default()
        })
        .await;
}

/// Waits until exactly these endpoints of [`EAST`] are reported to an agent as
/// unhealthy, at these POPs.
async fn health(agent: &mut Agent, expected: &[(&str, &[&str])]) {
    let expected: Vec<_> = expected
        .iter()
        .map(|(endpoint, pops)| v1::UnhealthyEndpoint {
            endpoint: (*endpoint).to_owned(),
            pops: pops.iter().map(|pop| (*pop).to_owned()).collect(),
        })
        .collect();
    agent
        .find(|down| match down {
            Down::Decisions(decisions) => decisions
                .health
                .iter()
                .any(|h| h.backend == EAST && h.unhealthy == expected)
                .then_some(()),
            _ => None,
        })
        .await;
}

type Targets = BTreeSet<(String, String)>;

/// A large group of agents that run in background tasks, with each agent's assigned health checks.
struct Crowd {
    probing: Arc<Mutex<BTreeMap<String, Targets>>>,
    lives: BTreeMap<String, JoinHandle<()>>,
}

impl Crowd {
    async fn of(replica: &Replica, pops: usize, each: usize) -> Self {
        let mut crowd = Self {
            probing: Arc::default(),
            lives: BTreeMap::new(),
        };
        for n in 0..pops * each {
            let pop = format!("pop{}", n % pops);
            let name = format!("{pop}-{n}");
            let mut agent = replica.agent(&name, &pop).await;
            let probing = crowd.probing.clone();
            let own = name.clone();
            let life = async move {
                while let Ok(Some(message)) = agent.next().await {
                    if let Down::ProbeAssignment(assignment) = message {
                        let targets = assignment.targets.into_iter();
                        let targets = targets.map(|t| (t.backend, t.endpoint)).collect();
                        let mut probing = probing.lock().expect("no test panics with it");
                        probing.insert(own.clone(), targets);
                    }
                }
            };
            crowd.lives.insert(name, tokio::spawn(life));
        }
        crowd
    }

    /// Drops an agent's connection permanently, and returns the health checks that it had been
    /// assigned.
    async fn kill(&mut self, name: &str) -> Targets {
        let life = self.lives.remove(name).expect("it lives");
        life.abort();
        let _ = life.await;
        let mut probing = self.probing.lock().expect("no test panics with it");
        probing.remove(name).expect("it had an assignment")
    }

    fn probing(&self) -> BTreeMap<String, Targets> {
        self.probing.lock().expect("no test panics with it").clone()
    }

    /// Returns, for each endpoint, the POPs of the agents that check it.
    fn probers(&self) -> BTreeMap<(String, String), Vec<String>> {
        let mut probers = BTreeMap::<_, Vec<_>>::new();
        for (agent, targets) in self.probing() {
            let (pop, _) = agent.split_once('-').expect("POP-NUMBER");
            for target in targets {
                probers.entry(target).or_default().push(pop.to_owned());
            }
        }
        probers
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_of_fifty_endpoints_has_one_prober_in_each_of_four_pops_and_a_dead_one_is_replaced() {
    let endpoints: Vec<_> = (0..50)
        .map(|n| format!("\"http://10.0.0.{n}:80\""))
        .collect();
    let pops: Vec<_> = (0..4)
        .map(|n| format!("pop{n}: {{region_order: [us-east]}}"))
        .collect();
    let yaml = format!(
        "pops: {{{}}}\nservices:\n  pay:\n    routes: [{{path_prefix: /}}]\n    \
         backends: {{us-east: {{endpoints: [{}]}}}}\n    health_check: {{interval: 1h}}\n",
        pops.join(", "),
        endpoints.join(", ")
    );
    let replica = Replica::alone(&yaml).await;
    let mut crowd = Crowd::of(&replica, 4, 50).await;
    let four = ["pop0", "pop1", "pop2", "pop3"];
    let settled = async |crowd: &Crowd| {
        soon("each endpoint has one prober in each POP", async || {
            let probers = crowd.probers();
            let each_has_four = probers.values().all(|pops| *pops == four);
            let all_are_assigned = crowd.probing().len() == crowd.lives.len();
            (all_are_assigned && probers.len() == 50 && each_has_four).then_some(())
        })
        .await;
    };
    settled(&crowd).await;
    let before = crowd.probing();
    let busiest = before.iter().max_by_key(|(_, targets)| targets.len());
    let busiest = busiest.expect("there are agents").0.clone();

    let lost = crowd.kill(&busiest).await;
    // The interval is an hour, so the checks move before the next one is due.
    settled(&crowd).await;
    let mut moved = Targets::new();
    for (agent, targets) in crowd.probing() {
        let new = targets.difference(&before[&agent]).cloned();
        moved.extend(new);
        assert!(targets.is_superset(&before[&agent]), "{agent} lost some");
    }
    assert_eq!(moved, lost, "nothing else moved");
}

#[tokio::test(flavor = "multi_thread")]
async fn findings_of_all_pops_decide_where_an_endpoint_takes_no_requests() {
    let replica = Replica::alone(&checked("interval: 1h")).await;
    let mut fra = replica.agent("f1", "fra1").await;
    let mut iad = replica.agent("i1", "iad1").await;
    assigned(&mut fra, 3).await;
    assigned(&mut iad, 3).await;
    for agent in [&mut fra, &mut iad] {
        found(agent, ONE, "", true).await;
        found(agent, TWO, "", true).await;
    }
    health(&mut iad, &[]).await;

    found(&mut fra, ONE, "status 503", false).await;
    health(&mut iad, &[(ONE, &["fra1"])]).await;
    found(&mut iad, ONE, "timed out", false).await;
    health(&mut fra, &[(ONE, &[])]).await;

    let status = soon("it shows", async || {
        let status = replica.backend(EAST).await.endpoint_status;
        status.first().is_some_and(|s| !s.healthy).then_some(status)
    })
    .await;
    assert_eq!((status[0].endpoint.as_str(), status.len()), (ONE, 2));
    assert_eq!(status[0].unhealthy_pops, [""; 0], "everywhere");
    assert_eq!(status[0].probers, ["f1", "i1"]);
    assert_eq!(status[0].error, "status 503");
    assert!(status[0].probes_per_second > 0.0);
    assert!(status[1].healthy && status[1].error.is_empty());
    let summary = replica.explained(EAST).await.summary;
    let wanted = format!("{ONE} is avoided at every POP (status 503)");
    assert!(summary.contains(&wanted), "{summary}");

    // One check has passed, which is not enough. The reason for the endpoint's state remains.
    found(&mut fra, ONE, "", false).await;
    found(&mut fra, TWO, "status 500", true).await;
    let status = soon("both results show", async || {
        let status = replica.backend(EAST).await.endpoint_status;
        (!status[1].error.is_empty()).then_some(status)
    })
    .await;
    assert_eq!(status[0].error, "status 503");

    found(&mut fra, ONE, "", true).await;
    found(&mut iad, ONE, "", true).await;
    health(&mut fra, &[]).await;
    let events = soon("events", async || {
        let mut events = replica.events(EAST).await;
        events.retain(|e| {
            let kinds = [EventKind::EndpointUnhealthy, EventKind::EndpointHealthy];
            kinds.contains(&e.kind())
        });
        let done = events.first()?.kind() == EventKind::EndpointHealthy;
        done.then_some(events)
    })
    .await;
    let oldest = events.last().expect("there are some");
    assert_eq!(oldest.kind(), EventKind::EndpointUnhealthy);
    assert_eq!(
        oldest.summary,
        format!(
            "{ONE} of {EAST} gets no requests at fra1, because health checks by f1 fail: status 503"
        )
    );
    // A newly connected agent receives the current health check results.
    let mut late = replica.agent("i2", "iad1").await;
    health(&mut late, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn findings_about_endpoints_that_other_agents_probe_are_ignored() {
    let replica = Replica::alone(&checked("interval: 1h")).await;
    let mut agents = [
        replica.agent("f1", "fra1").await,
        replica.agent("f2", "fra1").await,
    ];
    let probers = async |agents: &mut [Agent; 2]| {
        let mut theirs = Vec::new();
        for agent in agents {
            theirs.push(
                agent
                    .find(|down| match down {
                        Down::ProbeAssignment(a) if a.targets.len() < 3 => Some(a.clone()),
                        _ => None,
                    })
                    .await
                    .targets,
            );
        }
        let has_one = |targets: &Vec<v1::ProbeTarget>| targets.iter().any(|t| t.endpoint == ONE);
        theirs.iter().position(has_one)
    };
    let prober = timeout(SOON, probers(&mut agents)).await;
    let prober = prober.expect("in time").expect("an agent probes it");
    let liar = 1 - prober;
    found(&mut agents[liar], ONE, "because I say so", false).await;
    found(&mut agents[prober], ONE, "status 500", false).await;
    health(&mut agents[prober], &[(ONE, &[])]).await;
    let status = soon("it shows", async || {
        let status = replica.backend(EAST).await.endpoint_status;
        (!status.first()?.healthy).then_some(status)
    })
    .await;
    assert_eq!(status[0].probers.len(), 1);
    assert_eq!(status[0].error, "status 500");
}

/// Opens the breaker of [`EAST`] by reporting failures, without reporting any demand.
async fn open(agents: &mut [Agent]) {
    for round in 0.. {
        assert!(round < 1000, "still not open");
        for agent in agents.iter_mut() {
            let slot = v1::Slot {
                requests: 2,
                failures: 2,
                ..v1::Slot::default()
            };
            let backend = v1::BackendReport {
                backend: EAST.to_owned(),
                slots: vec![slot],
                ..v1::BackendReport::default()
            };
            agent
                .send(v1::Report {
                    backends: vec![backend],
                    ..v1::Report::default()
                })
                .await;
        }
        let open = agents[0].state(EAST, BreakerState::Open);
        if timeout(Duration::from_millis(30), open).await.is_ok() {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_breaker_without_demand_is_closed_by_health_checks_and_no_sooner_than_by_intervals() {
    let replica = Replica::alone(&checked("interval: 300ms, timeout: 100ms")).await;
    let mut agents = [
        replica.agent("f1", "fra1").await,
        replica.agent("i1", "iad1").await,
    ];
    for agent in &mut agents {
        assigned(agent, 3).await;
        found(agent, ONE, "", true).await;
    }
    open(&mut agents).await;
    agents[0].state(EAST, BreakerState::HalfOpen).await;
    let closed = async {
        loop {
            for agent in &mut agents {
                found(agent, ONE, "", true).await;
            }
            let closed = agents[0].state(EAST, BreakerState::Closed);
            if let Ok(decision) = timeout(Duration::from_millis(50), closed).await {
                return decision;
            }
        }
    };
    let closed = timeout(SOON, closed).await;
    let closed = closed.expect("closed in time");
    assert!(closed.fleet.and_then(|f| f.ramp).is_some(), "and ramps up");
    let events = replica.events(EAST).await;
    let entered = |state: BreakerState| {
        let mut transitions = events.iter().filter(|e| e.kind() == EventKind::Transition);
        let event = transitions.find(|e| e.to_state() == state);
        let time = event.and_then(|e| e.event_time).expect("a transition");
        time.seconds * 1000 + i64::from(time.nanos) / 1_000_000
    };
    // The third health check counts as a trial only once two intervals have passed since the start.
    let half_open_ms = entered(BreakerState::Closed) - entered(BreakerState::HalfOpen);
    assert!(half_open_ms >= 500, "{events:?}");
    let stood_in = events
        .iter()
        .filter(|e| e.kind() == EventKind::TrialSucceeded);
    assert_eq!(stood_in.count(), 3, "{events:?}");
}

/// Connects two agents whose POPs find every endpoint of [`EAST`] unhealthy, and waits until its
/// breaker is HALF_OPEN.
async fn hopeless(replica: &Replica) -> [Agent; 2] {
    let mut agents = [
        replica.agent("f1", "fra1").await,
        replica.agent("i1", "iad1").await,
    ];
    for agent in &mut agents {
        assigned(agent, 3).await;
        found(agent, ONE, "timed out", false).await;
        found(agent, TWO, "timed out", false).await;
    }
    health(&mut agents[0], &[(ONE, &[]), (TWO, &[])]).await;
    open(&mut agents).await;
    agents[0].state(EAST, BreakerState::HalfOpen).await;
    agents
}

/// Keeps both agents reporting demand until the one at `index` is granted a trial request.
async fn granted(agents: &mut [Agent; 2], index: usize) -> v1::TrialGrant {
    let granted = async {
        loop {
            for agent in agents.iter_mut() {
                agent.report(EAST, 0, 0).await;
            }
            let grant = agents[index].grant();
            if let Ok(grant) = timeout(Duration::from_millis(200), grant).await {
                return grant;
            }
        }
    };
    let granted = timeout(SOON, granted).await;
    granted.expect("a grant in time")
}

#[tokio::test(flavor = "multi_thread")]
async fn no_users_request_is_a_trial_while_every_endpoint_is_unhealthy() {
    let replica = Replica::alone(&checked("interval: 1h")).await;
    let mut agents = hopeless(&replica).await;
    for agent in &mut agents {
        agent.report(EAST, 0, 0).await;
    }
    let explained = soon("it says what it waits for", async || {
        let explained = replica.explained(EAST).await;
        let waits = explained.next.contains("waiting for a health check");
        waits.then_some(explained)
    })
    .await;
    let leases = explained.backend.expect("set").trial_leases;
    assert_eq!(leases, [], "there is demand, and no request is risked");

    // Once an endpoint is healthy from one POP, a trial request from that POP has a chance to
    // succeed.
    found(&mut agents[1], TWO, "", true).await;
    assert_eq!(granted(&mut agents, 1).await.backend, EAST);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_that_never_passes_does_not_keep_a_backend_away_for_ever() {
    let yaml =
        checked("interval: 1h").replace("ramp_duration", "max_open_duration: 1s, ramp_duration");
    let replica = Replica::alone(&yaml).await;
    let since = Instant::now();
    let mut agents = hopeless(&replica).await;
    granted(&mut agents, 0).await;
    assert!(since.elapsed() >= Duration::from_secs(1), "not at once");
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_share_probers_and_findings_and_one_writes_the_event() {
    let store = MemoryStore::new(ReplicaId::new("one"));
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("fleet.yaml");
    std::fs::write(&file, checked("interval: 1h")).expect("a file");
    let joined = Arc::new(store.join(ReplicaId::new("two")));
    let one = Replica::start("one", Arc::new(store), Some(&file)).await;
    let two = Replica::start("two", joined, Some(&file)).await;
    let mut agents = [one.agent("f1", "fra1").await, two.agent("f2", "fra1").await];
    // Once the replicas learn of each other, the three endpoints are divided between their agents.
    let mut theirs = Vec::new();
    for agent in &mut agents {
        let assignment = agent.find(|down| match down {
            Down::ProbeAssignment(a) if a.targets.len() < 3 => Some(a.clone()),
            _ => None,
        });
        theirs.push(assignment.await.targets);
    }
    let all: BTreeSet<_> = theirs
        .iter()
        .flatten()
        .map(|t| t.endpoint.clone())
        .collect();
    assert_eq!((all.len(), theirs[0].len() + theirs[1].len()), (3, 3));
    let prober = theirs
        .iter()
        .position(|t| t.iter().any(|t| t.endpoint == ONE));
    let prober = prober.expect("an agent probes it");
    found(&mut agents[prober], ONE, "refused", false).await;
    for agent in &mut agents {
        health(agent, &[(ONE, &[])]).await;
    }
    for replica in [&one, &two] {
        let written = soon("the event", async || {
            let events = replica.events(EAST).await.into_iter();
            let written = events.filter(|e| e.kind() == EventKind::EndpointUnhealthy);
            let written: Vec<_> = written.collect();
            (!written.is_empty()).then_some(written)
        })
        .await;
        assert_eq!(written.len(), 1, "{written:?}");
    }
}
