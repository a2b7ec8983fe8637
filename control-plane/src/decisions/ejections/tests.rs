use fleet_rules::{
    AgentId, PopId,
    endpoints::{
        fleet::{Scope, Trial},
        outliers::Outlier,
    },
};
use rampmeter_api::store::UsageSnapshot;

use super::{evaluate::fit_one_machine, *};

const NOW: Timestamp = Timestamp::from_millis(100_000);

fn name() -> BackendName {
    BackendName::parse("pay/east").expect("a name")
}

fn agent(agent: &str, pop: &str) -> AgentIdentity {
    AgentIdentity {
        agent: AgentId::new(agent).expect("a name"),
        instance: String::new(),
        pop: PopId::new(pop).expect("a name"),
        version: String::new(),
        address: String::new(),
    }
}

/// Returns a replica that has ejected an endpoint at the POP `ams`, where `a` has the trial.
fn with_ejection() -> FleetEjections {
    let tester = agent("a", "ams");
    let mut scope = Scope::default();
    scope.pops.insert(tester.pop.clone());
    let mut one = Ejected::new(Outlier::dead(7, NOW), scope);
    one.trials.running = Some(Trial::new(tester.agent, tester.pop, NOW));
    let mut decided = Decided {
        changed: NOW,
        ..Decided::default()
    };
    decided.ejections.endpoints.insert(7, one);
    decided.addresses.insert(7, "10.0.0.7:80".to_owned());
    let all = FleetEjections::default();
    all.publish(&mut all.state.lock(), name(), decided, NOW);
    all
}

fn shared_by(replica: &str, copy: Vec<u8>) -> [(ReplicaId, UsageSnapshot); 1] {
    let usage = UsageSnapshot {
        ejections: copy,
        ..Default::default()
    };
    [(ReplicaId::new(replica), usage)]
}

#[test]
fn an_agent_gets_the_ejections_of_its_pop_and_only_its_own_trial() {
    let all = with_ejection();
    let trials = |who: AgentIdentity| {
        let mut message = all.news(&who, &mut 0, NOW).expect("news");
        let endpoints = message.backends.remove(0).endpoints;
        Vec::from_iter(endpoints.iter().map(|one| one.trial))
    };
    assert_eq!(trials(agent("a", "ams")), [NOW.as_millis()]);
    assert_eq!(trials(agent("b", "ams")), [0]);
    assert_eq!(trials(agent("c", "sfo")), [0; 0]);
    assert!(
        all.explain(&name(), NOW)
            .contains("10.0.0.7:80 has been ejected at ams")
    );
}

#[test]
fn an_ejection_is_sent_again_before_it_expires() {
    let (all, who, mut sent) = (with_ejection(), agent("b", "ams"), 0);
    let mut has_news = |now| {
        all.confirm(|_| true, now);
        all.news(&who, &mut sent, now).is_some()
    };
    assert!(has_news(NOW));
    assert!(!has_news(NOW + CONFIRMED_EVERY / 2));
    assert!(has_news(NOW + CONFIRMED_EVERY));
}

#[test]
fn a_restarted_leader_continues_from_the_copy_of_another_replica() {
    let (other, restarted) = (with_ejection(), FleetEjections::default());
    let me = ReplicaId::new("r1");
    restarted.learn(&me, true, &shared_by("r2", other.snapshot(true)), NOW);
    let state = restarted.state.lock();
    assert_eq!(state.backends, other.state.lock().backends);
    assert_eq!(state.follows_until, NOW);
}

#[test]
fn the_first_replica_with_agents_decides_unless_it_is_too_old() {
    let follows = |has_agents, replica, copy| {
        let all = FleetEjections::default();
        let me = ReplicaId::new("r2");
        all.learn(&me, has_agents, &shared_by(replica, copy), NOW);
        all.state.lock().follows_until > NOW
    };
    let copy = |has_agents| FleetEjections::default().snapshot(has_agents);
    assert!(follows(true, "r1", copy(true)));
    assert!(follows(false, "r3", copy(true)));
    assert!(!follows(true, "r3", copy(true)));
    assert!(!follows(true, "r1", copy(false)));
    assert!(!follows(true, "r1", Vec::new()));
}

#[test]
fn agents_share_a_machine_only_if_their_addresses_fit_on_one() {
    let fit = |both: [&str; 2]| fit_one_machine(&both.map(|one| one.parse().expect("an address")));
    assert!(fit(["127.0.0.1:81", "127.0.0.1:82"]));
    assert!(fit(["0.0.0.0:81", "10.0.0.1:82"]));
    assert!(!fit(["0.0.0.0:80", "0.0.0.0:80"]));
    assert!(!fit(["127.0.0.1:80", "127.0.0.1:80"]));
    assert!(!fit(["10.0.0.1:81", "10.0.0.2:82"]));
}
