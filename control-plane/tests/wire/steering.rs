//! Tests how a service's failover plan is computed, sent to every agent and explained to operators.

use std::time::{Duration, Instant};

use rampmeter_api::v1::{self, BreakerState, EventKind, connect_response::Message as Down};
use tokio::time::timeout;

use crate::harness::soon;
use crate::harness::{Agent, EAST, Replica, Wanting};

/// A fleet file with capacities. In these tests, 4,000 requests/s prefer us-east (capacity 5,200)
/// and 1,280 prefer us-west (capacity 4,000). At a target utilisation of 80%, us-west can take
/// 1,920 more.
pub(crate) const STEERED: &str = r#"
pops:
  fra1: {region_order: [us-east, us-west]}
  iad1: {region_order: [us-east, us-west]}
  sea1: {region_order: [us-west, us-east]}
defaults: {failover: {interchangeable: true}}
services:
  pay:
    routes: [{path_prefix: /}]
    timeouts: {connect: 500ms, response_headers: 500ms, total: 500ms}
    breaker: {open_duration: 500ms, ramp_duration: 1s}
    failover: {mode: automatic, target_utilization: 0.8, failback_percent_per_second: 50}
    backends:
      us-east: {endpoints: ["http://127.0.0.1:8080"], capacity_rps: 5200}
      us-west: {endpoints: ["http://127.0.0.1:8081"], capacity_rps: 4000}
"#;

/// Two agents that prefer us-east and one that prefers us-west, with the tasks that report their
/// demand.
pub(crate) struct Crew {
    pub(crate) east: [Agent; 2],
    pub(crate) west: Agent,
    _wanting: [Wanting; 3],
}

impl Crew {
    /// Connects the agents to one replica, and returns once there is a failover plan.
    pub(crate) async fn of(replica: &Replica) -> Self {
        Self::over(replica, replica).await
    }

    /// Connects one agent to `replica` and two to `other`, and returns once there is a failover
    /// plan.
    pub(crate) async fn over(replica: &Replica, other: &Replica) -> Self {
        let east = [
            replica.agent("f1", "fra1").await,
            other.agent("i1", "iad1").await,
        ];
        let west = other.agent("s1", "sea1").await;
        let wanting = [
            east[0].wants("pay", normal(2000.0)),
            east[1].wants("pay", normal(2000.0)),
            west.wants("pay", normal(1280.0)),
        ];
        soon("all demand is known", async || {
            let shown = replica.service("pay").await;
            let demand = shown.traffic?.demand?.normal;
            (shown.plan.is_some() && (demand / 5280.0 - 1.0).abs() < 0.03).then_some(())
        })
        .await;
        Self {
            east,
            west,
            _wanting: wanting,
        }
    }

    /// Reports failures of us-east until its breaker opens. Returns the first failover plan without
    /// us-east, and how long after the opening it arrived.
    pub(crate) async fn break_east(&mut self) -> (v1::ServiceDecision, Duration) {
        let mut opened = None;
        let [first, second] = &mut self.east;
        for _ in 0..200 {
            first.report(EAST, 1, 1).await;
            second.report(EAST, 1, 1).await;
            let moved = first.find(|down| {
                let Down::Decisions(decisions) = down else {
                    return None;
                };
                let open = |d: &v1::Decision| {
                    let fleet = d.fleet.as_ref();
                    d.backend == EAST && fleet.is_some_and(|f| f.state() == BreakerState::Open)
                };
                if decisions.decisions.iter().any(open) {
                    opened.get_or_insert_with(Instant::now);
                }
                decisions.services.iter().find(|d| away(d)).cloned()
            });
            if let Ok(moved) = timeout(Duration::from_millis(20), moved).await {
                // If another replica made the decision, its plan may arrive before the opening
                // does.
                let since = opened.map_or(Duration::ZERO, |opened: Instant| opened.elapsed());
                return (moved, since);
            }
        }
        panic!("400 failures and still not open");
    }

    /// Like [`break_east`](Self::break_east), but for tests in which traffic does not fail over
    /// automatically.
    async fn fail_east(&mut self) {
        for _ in 0..200 {
            for agent in &mut self.east {
                agent.report(EAST, 1, 1).await;
            }
            let open = self.east[0].state(EAST, BreakerState::Open);
            if timeout(Duration::from_millis(20), open).await.is_ok() {
                return;
            }
        }
        panic!("400 failures and still not open");
    }

    /// Waits until one of the us-east agents is granted a trial request, and returns its index and
    /// the grant.
    async fn next_grant(&mut self) -> (usize, v1::TrialGrant) {
        for _ in 0..500 {
            for (at, agent) in self.east.iter_mut().enumerate() {
                agent.report(EAST, 0, 0).await;
                let granted = timeout(Duration::from_millis(10), agent.grant()).await;
                if let Ok(grant) = granted {
                    return (at, grant);
                }
            }
        }
        panic!("no agent got a trial");
    }
}

pub(crate) fn normal(normal: f64) -> v1::ByPriority {
    v1::ByPriority {
        normal,
        ..v1::ByPriority::default()
    }
}

/// Returns the traffic shares per region for the POPs whose preferred region is `home`.
pub(crate) fn shares(decision: &v1::ServiceDecision, home: &str) -> Vec<f64> {
    let mut origins = decision.origins.iter();
    let origin = origins.find(|o| o.region_order[0] == home);
    let regions = origin.map(|o| o.regions.as_slice()).unwrap_or_default();
    regions.iter().map(|r| r.share).collect()
}

/// Returns whether the plan sends us-east none of the traffic that prefers it.
fn away(decision: &v1::ServiceDecision) -> bool {
    shares(decision, "us-east").first() == Some(&0.0)
}

fn version_of(wire: Option<v1::Version>) -> fleet_rules::Version {
    wire.expect("set").into()
}

/// Asserts that shares match within 0.1. They depend on measured demand, which varies on a busy
/// machine.
fn assert_near(found: &[f64], expected: &[f64]) {
    let near = |(a, b): (&f64, &f64)| (a - b).abs() < 0.1;
    assert!(
        found.len() == expected.len() && found.iter().zip(expected).all(near),
        "{found:?}, not {expected:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_that_opens_loses_its_traffic_at_once_and_no_more_moves_than_fits() {
    let replica = Replica::alone(STEERED).await;
    let mut crew = Crew::of(&replica).await;
    let (plan, after) = crew.break_east().await;
    assert!(after < Duration::from_millis(500), "{after:?}");
    // Only 1,920 of the 4,000 requests/s fit into us-west, and the rest are shed.
    assert_near(&shares(&plan, "us-east"), &[0.0, 0.48]);
    assert_near(&shares(&plan, "us-west"), &[1.0, 0.0]);
    let same = crew.west.steered("pay", away).await;
    assert_eq!(same.version, plan.version, "the same plan for everybody");
    let shown = replica.service("pay").await;
    let plan = shown.plan.as_ref().expect("set");
    assert!((1900.0..2300.0).contains(&plan.shed_per_second), "{plan:?}");
    assert!(
        shown.summary.contains("us-east admits no requests"),
        "{shown:?}"
    );
    let events = soon("the events are listed", async || {
        let events = events_of(&replica, "pay").await;
        let kinds: Vec<_> = events.iter().map(v1::Event::kind).collect();
        let listed =
            kinds.contains(&EventKind::PlanChanged) && kinds.contains(&EventKind::ShedStarted);
        listed.then_some(events)
    })
    .await;
    let changed = events.iter().find(|e| e.kind() == EventKind::PlanChanged);
    let changed = changed.expect("found above");
    assert_eq!(
        (changed.service.as_str(), changed.backend.as_str()),
        ("pay", "")
    );
    assert!(changed.plan.is_some(), "with its numbers");
}

pub(crate) async fn events_of(replica: &Replica, service: &str) -> Vec<v1::Event> {
    let request = v1::ListEventsRequest {
        service: service.into(),
        ..Default::default()
    };
    let response = replica.fleet().await.list_events(request).await;
    response.expect("an answer").into_inner().events
}

#[tokio::test(flavor = "multi_thread")]
async fn traffic_comes_back_step_by_step_when_its_region_does() {
    let replica = Replica::alone(STEERED).await;
    let mut crew = Crew::of(&replica).await;
    crew.break_east().await;
    // Let the trial requests succeed, whichever agent is granted them.
    for _ in 0..3 {
        let (agent, grant) = crew.next_grant().await;
        let trial = v1::TrialOutcome::Succeeded;
        crew.east[agent].answer(&grant, trial).await;
    }
    let mut homes = Vec::new();
    while homes.last() != Some(&1.0) {
        let decision = crew.east[0].steered("pay", |d| !d.origins.is_empty()).await;
        homes.push(shares(&decision, "us-east")[0]);
    }
    assert!(homes.windows(2).all(|pair| pair[0] <= pair[1]), "{homes:?}");
    assert!(homes.len() >= 3, "not at once: {homes:?}");
    let kinds = events_of(&replica, "pay").await;
    let ended = |e: &v1::Event| e.kind() == EventKind::ShedEnded;
    assert!(kinds.iter().any(ended), "{kinds:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_see_where_traffic_goes_and_why() {
    let replica = Replica::alone(STEERED).await;
    let mut crew = Crew::of(&replica).await;
    let calm = replica.service("pay").await;
    assert!(
        calm.summary.contains("go to their preferred region"),
        "{calm:?}"
    );
    let traffic = calm.traffic.expect("set");
    let demand = traffic.demand.expect("set").normal;
    assert!((5000.0..5600.0).contains(&demand), "{demand}");
    assert_eq!(calm.backends[0].capacity_per_second, Some(5200.0));
    crew.break_east().await;
    let summary = replica.explained(EAST).await.summary;
    for part in [
        "By plan r.",
        "us-east gets 0 % of its",
        "us-west takes over",
        "/s are shed",
    ] {
        assert!(summary.contains(part), "no {part:?} in {summary}");
    }
    let page = crate::ports::get(replica.http, "/metrics").await;
    let line = "rampmeter_control_plan_backend_per_second{service=\"pay\",backend=\"us-east\",region=\"us-east\",backend_name=\"pay/us-east\"} 0";
    assert!(page.lines().any(|l| l == line), "{page}");
    let both = v1::ListEventsRequest {
        backend: EAST.into(),
        service: "pay".into(),
        ..Default::default()
    };
    let refused = replica.fleet().await.list_events(both).await;
    assert_eq!(
        refused.expect_err("both").code(),
        tonic::Code::InvalidArgument
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn in_manual_mode_a_plan_waits_until_that_very_plan_is_approved() {
    let manual = STEERED.replace("mode: automatic", "mode: manual");
    let replica = Replica::alone(&manual).await;
    let mut crew = Crew::of(&replica).await;
    crew.fail_east().await;
    let (proposed, summary) = soon("a plan is proposed", async || {
        let shown = replica.service("pay").await;
        Some((shown.proposed_plan?, shown.summary))
    })
    .await;
    assert!(summary.contains("is waiting for approval"), "{summary}");
    let version = proposed.version.expect("set");
    let mut operator = replica.operator().await;
    let approve = |version| v1::ApprovePlanRequest {
        service: "pay".into(),
        version,
        reason: "the east is down".into(),
        actor: "ada".into(),
    };
    let wrong = v1::Version {
        revision: version.revision + 100,
        ..version
    };
    for (request, sentence) in [
        (approve(None), "version"),
        (approve(Some(wrong)), "has changed to version"),
        (
            v1::ApprovePlanRequest {
                reason: String::new(),
                ..approve(Some(version))
            },
            "reason",
        ),
        (
            v1::ApprovePlanRequest {
                service: "payy".into(),
                ..approve(Some(version))
            },
            "did you mean \"pay\"?",
        ),
    ] {
        let refused = operator.approve_plan(request).await.expect_err(sentence);
        assert!(refused.message().contains(sentence), "{refused}");
    }
    let plan = replica.service("pay").await.plan.expect("set");
    let home = plan.origins.iter().find(|o| o.region_order[0] == "us-east");
    assert_eq!(
        home.expect("an origin").regions[0].share,
        1.0,
        "nothing moved"
    );
    let approved = soon("the plan that waits is approved", async || {
        let waits = replica.service("pay").await.proposed_plan?.version;
        let approved = replica.operator().await.approve_plan(approve(waits)).await;
        approved.ok()?.into_inner().plan
    })
    .await;
    let decision = crew.east[0].steered("pay", away).await;
    assert!(version_of(decision.version) >= version_of(approved.version));
    assert_near(&shares(&decision, "us-east"), &[0.0, 0.48]);
    let events = events_of(&replica, "pay").await;
    let event = events.iter().find(|e| e.kind() == EventKind::PlanApproved);
    let event = event.expect("an event");
    assert_eq!(event.actor, "ada");
    assert!(event.actor_address.starts_with("127.0.0.1:"), "{event:?}");
    assert!(
        event.summary.contains("the east is down"),
        "{}",
        event.summary
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn two_replicas_send_one_plan() {
    let pair = crate::replicas::pair_of(STEERED).await;
    let mut crew = Crew::over(&pair.one, &pair.two).await;
    crew.break_east().await;
    let settled = soon("both show the same plan", async || {
        let one = pair.one.service("pay").await.plan?;
        let two = pair.two.service("pay").await.plan?;
        (one == two && one.shed_per_second > 0.0).then_some(one)
    })
    .await;
    let demand: f64 = settled.origins.iter().map(|o| o.demand_per_second).sum();
    assert!(
        (4900.0..5600.0).contains(&demand),
        "of all agents: {settled:?}"
    );
    let mut sent = Vec::new();
    for agent in [&mut crew.east[1], &mut crew.west] {
        let decision = agent.steered("pay", away).await;
        sent.push(shares(&decision, "us-east"));
    }
    for shares in &sent {
        assert_near(shares, &[0.0, 0.48]);
    }
}

/// Returns a decision that an agent might hold from another replica or from before a restart.
fn held() -> v1::ServiceDecision {
    let order = ["us-east", "us-west"];
    let share = |(region, share): (&str, f64)| v1::RegionShare {
        region: region.to_owned(),
        share,
        headroom: 0.0,
    };
    v1::ServiceDecision {
        service: "pay".into(),
        version: Some(v1::Version {
            epoch: 3,
            revision: 9,
        }),
        origins: vec![v1::OriginPlan {
            region_order: order.map(str::to_owned).into(),
            regions: order.into_iter().zip([0.0, 0.5]).map(share).collect(),
            demand_per_second: 100.0,
            mix: None,
            home: 0,
        }],
        mix: Some(normal(1.0)),
        drains: ["us-east", "gone"]
            .map(|region| v1::DrainOrder {
                region: region.to_owned(),
                actor: "ada".into(),
                reason: "the cable is cut".into(),
                expires_in: Some(prost_types::Duration {
                    seconds: 120,
                    nanos: 0,
                }),
                break_glass: false,
            })
            .into(),
        drill: None,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_forgot_adopts_the_plan_and_the_drains_that_agents_hold() {
    let replica = Replica::alone(STEERED).await;
    let hello = v1::Hello {
        held_services: vec![held()],
        ..crate::harness::hello("f1", "fra1")
    };
    let mut agent = replica.try_agent(hello).await.expect("let in");
    let decision = agent.steered("pay", |_| true).await;
    assert!(
        decision.version.expect("set").epoch > 3,
        "a higher epoch: {decision:?}"
    );
    assert_near(&shares(&decision, "us-east")[..1], &[0.0]);
    let drains: Vec<_> = decision.drains.iter().map(|d| d.region.as_str()).collect();
    assert_eq!(drains, ["us-east"], "none of a region that is gone");
    let drain = soon("readers see it", async || {
        replica.service("pay").await.drains.first().cloned()
    })
    .await;
    assert_eq!(
        (drain.actor.as_str(), drain.reason.as_str()),
        ("ada", "the cable is cut")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_that_leaves_the_configuration_leaves_the_plan_and_its_drain() {
    let replica = Replica::alone(STEERED).await;
    let _crew = Crew::of(&replica).await;
    let drain = v1::DrainRegionRequest {
        region: "us-west".into(),
        reason: "it goes away".into(),
        expires_in: Some(prost_types::Duration {
            seconds: 600,
            nanos: 0,
        }),
        ..Default::default()
    };
    let mut operator = replica.operator().await;
    operator.drain_region(drain).await.expect("valid");
    let west = "      us-west: {endpoints: [\"http://127.0.0.1:8081\"], capacity_rps: 4000}\n";
    let yaml = STEERED.replace(west, "");
    let apply = v1::ApplyConfigRequest {
        yaml,
        ..Default::default()
    };
    operator.apply_config(apply).await.expect("valid");
    soon("nothing is left of it", async || {
        let shown = replica.service("pay").await;
        let gone = shown.drains.is_empty() && shown.plan?.regions.len() == 1;
        gone.then_some(())
    })
    .await;
}

/// Has agents of the given version report 3,000 requests/s for an endpoint that can serve 2,000.
/// Waits until the control plane asks for more endpoints, and the plan's shed rate is in `shed`.
async fn outgrow_one_endpoint(version: &str, shed: std::ops::Range<f64>) {
    let file = "
pops: {fra1: {region_order: [us-east]}}
services:
  pay:
    routes: [{path_prefix: /}]
    backends: {us-east: {endpoints: ['http://127.0.0.1:8080'], capacity_rps_per_endpoint: 2000}}";
    let replica = Replica::alone(file).await;
    let mut agents = Vec::new();
    for name in ["f1", "f2"] {
        let hello = v1::Hello {
            version: version.to_owned(),
            ..crate::harness::hello(name, "fra1")
        };
        let connect = async || replica.try_agent(hello.clone()).await.ok();
        agents.push(soon("the agent connects", connect).await);
    }
    let _wanting = Vec::from_iter(
        agents
            .iter()
            .map(|agent| agent.wants("pay", normal(1500.0))),
    );
    soon("the plan covers the demand", async || {
        let page = crate::ports::get(replica.http, "/metrics").await;
        let value = |name: &str| -> Option<f64> {
            let start = format!("rampmeter_control_{name}{{");
            let line = page.lines().find(|line| line.starts_with(&start))?;
            line.rsplit(' ').next()?.parse().ok()
        };
        let shed_rate = value("plan_shed_per_second")?;
        let is_planned = value("plan_backend_per_second")? + shed_rate > 2800.0;
        let needs_two = (1.7..2.1).contains(&value("backend_endpoints_needed")?);
        let capacity = replica.backend(EAST).await.capacity_per_second;
        (is_planned && needs_two && capacity == Some(2000.0) && shed.contains(&shed_rate))
            .then_some(())
    })
    .await;
}

#[tokio::test]
async fn an_autoscaled_region_gets_the_demand_above_its_capacity() {
    outgrow_one_endpoint("0.3.0+features.8", 0.0..1.0).await;
}

#[tokio::test]
async fn the_capacity_stays_strict_for_agents_without_a_learned_limit() {
    outgrow_one_endpoint("envoy", 800.0..1800.0).await;
}
