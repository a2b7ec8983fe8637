use std::collections::BTreeMap;

use fleet_rules::{Circuit, Mix, Mode, Timestamp, Version, breaker::Override, steering::Drain};

use super::*;

const FAR: Timestamp = Timestamp::from_millis(9_000_000);

fn decision(revision: u64, operator: Option<&str>) -> Decision {
    let over = operator.map(|actor| Override {
        mode: Mode::ForcedOpen,
        actor: actor.to_owned(),
        reason: "because".to_owned(),
        created: Timestamp::default(),
        expires: FAR,
    });
    Decision {
        backend: BackendName::parse("pay/east").expect("a valid name"),
        version: Version { epoch: 5, revision },
        mode: Mode::Enforce,
        fleet: Circuit::Closed {
            since: Timestamp::default(),
            ramp: None,
            trips: 0,
            last_open: std::time::Duration::ZERO,
            served: std::time::Duration::ZERO,
            served_at: Timestamp::default(),
        },
        pops: BTreeMap::new(),
        ramp_duration: std::time::Duration::ZERO,
        over,
        throttle: None,
        mix: Mix::default(),
    }
}

fn drained(revision: u64, by: &str) -> (ServiceName, Steering) {
    let drain = Drain {
        actor: by.to_owned(),
        reason: "because".to_owned(),
        created: Timestamp::default(),
        expires: FAR,
        break_glass: false,
    };
    let region = fleet_rules::ids::RegionName::new("east").expect("a valid name");
    let steering = Steering {
        version: Version { epoch: 5, revision },
        drains: [(region, drain)].into(),
        ..Steering::default()
    };
    (ServiceName::new("pay").expect("a valid name"), steering)
}

fn come(gathering: &Gathering, name: &str, fleet: &str, held: Decision) {
    let by = held.over.as_ref().map(|over| over.actor.clone());
    let brought = AgentDecisions {
        fleet: fleet.to_owned(),
        services: by.iter().map(|by| drained(1, by)).collect(),
        backends: vec![held],
    };
    gathering.add(&AgentId::new(name).expect("a valid name"), brought);
}

/// Returns the gathered decision's revision, the actor of its override, and the number of drains.
fn taken(gathering: &Gathering, fleet: &str) -> (u64, Option<String>, usize) {
    let (brought, _) = gathering.take(fleet);
    let decision = brought.backends.first().expect("an agent held one");
    let over = decision.over.as_ref().map(|over| over.actor.clone());
    let drains = brought.services.iter().map(|(_, s)| s.drains.len());
    (decision.version.revision, over, drains.sum())
}

#[test]
fn a_single_agent_of_another_fleet_does_not_win_against_those_that_come_back() {
    let gathering = Gathering::default();
    come(&gathering, "mover", "staging", decision(90, Some("intern")));
    come(&gathering, "a1", "production", decision(7, Some("ada")));
    come(&gathering, "a2", "production", decision(7, Some("ada")));
    let votes = gathering.votes();
    assert_eq!((votes["staging"], votes["production"]), (1, 2));
    assert_eq!(
        taken(&gathering, "production"),
        (7, Some("ada".to_owned()), 1)
    );
    assert!(gathering.votes().is_empty(), "the rest is forgotten");
}

#[test]
fn an_operators_order_that_only_one_of_several_agents_holds_is_left_out() {
    let gathering = Gathering::default();
    come(&gathering, "a1", "", decision(7, None));
    come(&gathering, "a2", "", decision(7, None));
    come(&gathering, "liar", "", decision(8, Some("liar")));
    assert_eq!(taken(&gathering, ""), (8, None, 0));
}

#[test]
fn agents_that_hold_nothing_need_not_confirm_an_operators_order() {
    let gathering = Gathering::default();
    let new = AgentId::new("new").expect("a valid name");
    let nothing = AgentDecisions {
        fleet: "production".to_owned(),
        ..AgentDecisions::default()
    };
    gathering.add(&new, nothing);
    come(&gathering, "a1", "production", decision(7, Some("ada")));
    assert_eq!(
        taken(&gathering, "production"),
        (7, Some("ada".to_owned()), 1)
    );
}

#[test]
fn the_only_agent_that_comes_is_believed_also_if_it_calls_twice() {
    let gathering = Gathering::default();
    for _ in 0..2 {
        come(&gathering, "a1", "production", decision(7, Some("ada")));
    }
    assert_eq!(gathering.votes()["production"], 1);
    assert_eq!(
        taken(&gathering, "production"),
        (7, Some("ada".to_owned()), 1)
    );
}

#[test]
fn agents_that_know_nothing_do_not_vote_and_many_fleets_cost_little() {
    let gathering = Gathering::default();
    let nobody = AgentId::new("new").expect("a valid name");
    gathering.add(&nobody, AgentDecisions::default());
    assert!(gathering.votes().is_empty());
    for n in 0..3 {
        come(
            &gathering,
            &format!("a{n}"),
            "production",
            decision(7, None),
        );
    }
    for n in 0..100 {
        come(
            &gathering,
            &format!("x{n}"),
            &format!("f{n}"),
            decision(9, None),
        );
    }
    assert!(gathering.0.lock().fleets.len() <= FLEETS_KEPT);
    assert_eq!(taken(&gathering, "production").0, 7);
}
