//! Drives a replica in virtual time with agents that report steady demand.

use rampmeter_api::v1::{self, fleet_service_server::FleetService};

use super::*;
use crate::{
    agent_streams::grpc,
    api::services::fleet::Reader,
    decisions::config_changes::{self, ApplyError},
    housekeeping,
    plane::Plane,
    state::{
        events::Caller,
        journal::{self, AnyTable},
        sessions::{AgentIdentity, DeliveryStatus, Session},
    },
    store::{Presence, ReplicaId, memory::MemoryStore},
};

/// One endpoint serves one request per second at the target utilization.
const FLEET: &str = "
pops: {fra1: {region_order: [east]}}
services:
  other: {routes: [{path_prefix: /other}], backends: {east: {endpoints: ['http://b']}}}
  pay: {routes: [{path_prefix: /}], backends: {east: {endpoints: ['http://a'], capacity_rps_per_endpoint: 1.25}}}
";

struct Rig {
    store: Arc<MemoryStore>,
    plane: Arc<Plane>,
    sampler: Sampler,
    /// The reporting agents, each with its requests per second.
    agents: BTreeMap<&'static str, (Arc<Session>, f64)>,
}

impl Rig {
    async fn on(store: Arc<MemoryStore>) -> Self {
        let name = ReplicaId::new("one");
        let plane = Plane::new(name.clone(), Arc::new(store.join(name)), String::new());
        let applied = config_changes::apply(&plane, FLEET, "test", "", 0, false).await;
        applied.expect("a valid file");
        Self {
            store,
            plane: Arc::new(plane),
            sampler: Sampler::default(),
            agents: BTreeMap::new(),
        }
    }

    /// Starts a fleet in which the agent `big` has 80 requests/s, and `small` has 20.
    async fn steady() -> Self {
        let mut rig = Self::on(Arc::new(MemoryStore::new(ReplicaId::new("store")))).await;
        rig.connect("big", 80.0);
        rig.connect("small", 20.0);
        rig.run(30).await;
        let mut peak = rampmeter_api::store::Peak {
            service: "pay".to_owned(),
            ..Default::default()
        };
        peak.origins.push(Default::default());
        peak.origins[0].demand = vec![100.0];
        rig.plane.journal.lock().peaks.put(peak);
        assert_eq!(rig.run(2).await, [Some(100); 2]);
        rig
    }

    async fn restart(self) -> Self {
        let rig = Self::on(self.store.clone()).await;
        rig.plane.clock.set(self.plane.clock.now(), Duration::ZERO);
        rig
    }

    fn connect(&mut self, name: &'static str, rate: f64) {
        let who = AgentIdentity {
            agent: AgentId::new(name).expect("a name"),
            instance: "1".to_owned(),
            pop: PopId::new("fra1").expect("a name"),
            version: String::new(),
            address: String::new(),
        };
        let now = self.plane.clock.now();
        let joined = self
            .plane
            .sessions
            .join(who, DeliveryStatus::default(), now);
        self.agents.insert(name, (joined.expect("unique").0, rate));
    }

    fn set_rate(&mut self, name: &str, rate: f64) {
        self.agents.get_mut(name).expect("connected").1 = rate;
    }

    fn disconnect(&mut self, name: &str, goodbye: bool) {
        let (session, _) = self.agents.remove(name).expect("connected");
        grpc::forget(&self.plane, &session, goodbye);
    }

    fn need(&self) -> Need {
        let needs = self.plane.endpoints_needed.all();
        needs.into_values().next().expect("a backend")
    }

    /// Returns the rounded result after each of the next `seconds`.
    async fn run(&mut self, seconds: usize) -> Vec<Option<u32>> {
        let mut results = Vec::new();
        for _ in 0..seconds {
            tokio::time::advance(EVERY).await;
            self.report();
            housekeeping::heartbeat(&self.plane).await;
            self.sampler.sample(&self.plane);
            journal::catch_up(&self.plane).await;
            results.push(self.need().endpoints.map(|n| n.round() as u32));
        }
        results
    }

    async fn settled(&mut self) -> Option<u32> {
        self.run(40).await.pop().flatten()
    }

    fn report(&self) {
        let now = self.plane.clock.now();
        let services = &self.plane.statistics.services;
        for (session, rate) in self.agents.values() {
            session.hear(now);
            let report = v1::Report {
                services: vec![v1::ServiceReport {
                    service: "pay".to_owned(),
                    demand: Some(ByPriority([0.0, 0.0, *rate, 0.0]).into()),
                    ..v1::ServiceReport::default()
                }],
                ..v1::Report::default()
            };
            services.record(
                &session.who.agent,
                &session.who.pop,
                &report,
                |_| true,
                |_| None,
                now,
            );
        }
        let fleet = self.plane.config().expect("a configuration");
        let name = ServiceName::new("pay").expect("a name");
        let view = services.view(&name, |pop| fleet.order(pop, &name), None, now);
        let snapshots = &self.plane.snapshots.services;
        snapshots.show_figures(&name, view.unwrap_or_default());
    }

    async fn remove_service(&self) -> Result<(), ApplyError> {
        let (without, _) = FLEET.split_once("  pay:").expect("a service");
        let caller = Caller {
            actor: "ada".to_owned(),
            ..Caller::default()
        };
        let applied = config_changes::apply(&self.plane, without, "test", caller, 0, false).await;
        applied.map(drop)
    }
}

#[tokio::test(start_paused = true)]
async fn the_value_is_held_while_all_agents_are_missing_and_absent_after_a_restart() {
    let mut rig = Rig::steady().await;
    rig.disconnect("big", false);
    rig.disconnect("small", false);
    assert_eq!(rig.run(100).await, [Some(100); 100]);
    let problem = rig.plane.endpoints_needed.problem().unwrap();
    assert!(problem.ends_with("agents are missing"), "{problem}");

    let mut rig = rig.restart().await;
    assert_eq!(rig.run(20).await, [None; 20]);
    rig.connect("small", 20.0);
    assert_eq!(rig.settled().await, Some(100));
    rig.connect("big", 10.0);
    assert_eq!(rig.settled().await, Some(30));
    assert_eq!(rig.need().doubt, None);
}

#[tokio::test(start_paused = true)]
async fn a_silent_agent_counts_with_its_last_demand_for_a_day() {
    let mut rig = Rig::steady().await;
    let (big, _) = rig.agents.remove("big").unwrap();
    assert_eq!(rig.run(5).await, [Some(100); 5]);
    grpc::forget(&rig.plane, &big, false);
    assert_eq!(rig.run(40).await, [Some(100); 40]);
    for (rate, expected) in [(5.0, 85), (100.0, 100), (150.0, 150), (20.0, 100)] {
        rig.set_rate("small", rate);
        assert_eq!(rig.settled().await, Some(expected), "at {rate} requests/s");
    }
    for (hours, expected) in [(23, 100), (2, 20)] {
        tokio::time::advance(Duration::from_hours(hours)).await;
        rig.run(2).await;
        let now = rig.plane.clock.now();
        rig.plane.journal.lock().roster.sweep(now);
        assert_eq!(rig.settled().await, Some(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn an_agent_that_does_not_return_after_a_restart_leaves_the_value_unknown() {
    let mut rig = Rig::steady().await.restart().await;
    rig.connect("small", 20.0);
    assert_eq!(rig.run(40).await, [None; 40]);
    assert_eq!(rig.need().doubt, Some(Doubt::MissingAgents));
    let reader = Reader::new(rig.plane.clone());
    let status = reader
        .get_fleet(tonic::Request::new(Default::default()))
        .await;
    let problems = status.unwrap().into_inner().problems.join("; ");
    assert!(problems.contains("from this view: 1 (big)"), "{problems}");
    rig.connect("replacement", 30.0);
    assert_eq!(rig.settled().await, Some(50));
}

#[tokio::test(start_paused = true)]
async fn the_value_falls_with_the_traffic_and_when_agents_are_scaled_in() {
    let mut rig = Rig::steady().await;
    rig.disconnect("big", true);
    assert_eq!(rig.settled().await, Some(20));
    // Envoy and HAProxy never say goodbye, but are drained before they stop.
    rig.connect("envoy", 50.0);
    assert_eq!(rig.settled().await, Some(70));
    rig.set_rate("envoy", 0.0);
    rig.run(25).await;
    rig.disconnect("envoy", false);
    rig.set_rate("small", 4.0);
    assert_eq!(rig.settled().await, Some(4));
    assert_eq!(rig.need().doubt, None);
}

#[tokio::test(start_paused = true)]
async fn the_value_is_held_for_an_hour_when_all_requests_bypass_the_agents() {
    let mut rig = Rig::steady().await;
    rig.set_rate("big", 0.0);
    rig.set_rate("small", 0.0);
    assert_eq!(rig.run(40).await, [Some(100); 40]);
    assert_eq!(rig.need().doubt, Some(Doubt::NoRequests));
    tokio::time::advance(BYPASS_SUSPECTED_FOR).await;
    assert_eq!(rig.settled().await, Some(0));
}

#[tokio::test(start_paused = true)]
async fn the_value_can_rise_but_not_fall_while_a_lost_replicas_agents_are_missing() {
    let mut rig = Rig::steady().await;
    // The agent moves to a replica that then dies. Its statistics are lost with it.
    let other = rig.store.join(ReplicaId::new("other"));
    let mut agents = rig.plane.sessions.presence(rig.plane.clock.now());
    agents.truncate(1);
    let presence = Presence {
        agents,
        ..Presence::default()
    };
    crate::store::Store::heartbeat(&other, presence)
        .await
        .unwrap();
    let (big, _) = rig.agents.remove("big").unwrap();
    rig.plane.sessions.leave(&big, true);
    assert_eq!(rig.run(40).await, [Some(100); 40]);
    for (rate, expected) in [(150.0, 150), (1.0, 100)] {
        rig.set_rate("small", rate);
        assert_eq!(rig.settled().await, Some(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn a_service_is_not_removed_as_unused_while_its_agents_are_missing() {
    let mut rig = Rig::steady().await;
    rig.set_rate("small", 0.0);
    rig.disconnect("big", false);
    rig.run(20).await;
    let error = rig.remove_service().await.unwrap_err().to_string();
    assert!(error.contains("pay (its traffic is unknown"), "{error}");

    let mut rig = rig.restart().await;
    for seconds in [0, 1, 20] {
        rig.run(seconds).await;
        assert!(rig.remove_service().await.is_err(), "after {seconds} s");
    }
    rig.connect("big", 0.0);
    rig.connect("small", 0.0);
    rig.run(10).await;
    rig.remove_service().await.unwrap();
}
