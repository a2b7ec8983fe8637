//! Tests quotas, fleet-wide concurrency limits and learned limits in a large fleet, during stalls,
//! and while the store is unreachable.

mod fleet;
mod store;

use fleet::{Fleet, Part, TROUBLE};

const QUOTA: &str = "quota: {rate: 50, key: 'header:x-key'}";

/// A fleet-wide limit of six concurrent requests. Each concurrency slot serves five requests per
/// second.
const SLOTS: &str = "limits: {fleet_concurrency: 6}";

#[test]
fn a_hundred_agents_serve_a_caller_below_its_quota_and_limit_one_above_it() {
    let fleet = Fleet {
        yaml: QUOTA,
        agents: [100, 0],
        seconds: 20.0,
        ..Fleet::default()
    };
    let [modest, greedy] = fleet.run([(40.0, 0..100), (150.0, 0..100)]);
    assert_eq!(modest.refused(), 0);
    // The first ten seconds include the quota's burst allowance.
    let first = greedy.served(0.0..10.0);
    let last = greedy.served(10.0..20.0);
    println!("above its quota: {first}, then {last}");
    assert!(first <= 605 && (350..=550).contains(&last));
}

#[test]
fn a_stall_refuses_no_caller_below_its_quota_and_frees_none_above_it() {
    for (part, lasts) in [
        (Part::Agents, 2.5),
        (Part::Streams, 2.5),
        (Part::Streams, 4.0),
        (Part::Store, 5.0),
        (Part::Machine, 1.5),
        (Part::Machine, 5.0),
    ] {
        let fleet = Fleet {
            yaml: QUOTA,
            agents: [8, 4],
            stall: Some((part, lasts)),
            seconds: TROUBLE + 12.0,
            ..Fleet::default()
        };
        let [modest, greedy] = fleet.run([(45.0, 0..8), (100.0, 0..12)]);
        assert_eq!(modest.refused(), 0, "{fleet:?}");
        let served = greedy.served(TROUBLE..TROUBLE + 10.0);
        assert!(served <= 605, "{served} in {fleet:?}");
    }
}

fn without_store(yaml: &'static str, agents: [usize; 2]) -> Fleet {
    Fleet {
        yaml,
        agents,
        stall: Some((Part::Store, f64::INFINITY)),
        moving: 0,
        workers: None,
        seconds: 30.0,
    }
}

#[test]
fn agents_that_change_replica_without_the_store_refuse_nobody_below_the_limits() {
    for yaml in [SLOTS, "quota: {rate: 20}"] {
        for moving in [1, 3] {
            let fleet = Fleet {
                moving,
                ..without_store(yaml, [3, 0])
            };
            let [caller] = fleet.run([(15.0, 0..3)]);
            assert_eq!(caller.refused(), 0, "{fleet:?}");
        }
    }
}

#[test]
fn a_quota_holds_without_the_store_and_a_caller_at_one_agent_has_all_of_it() {
    let [modest, greedy] = without_store(QUOTA, [3, 1]).run([(45.0, 3..4), (80.0, 0..4)]);
    assert_eq!(modest.refused(), 0);
    let served = greedy.served(20.0..30.0);
    assert!((450..=550).contains(&served), "{served}");
}

#[test]
fn the_limit_on_requests_in_flight_holds_in_a_long_absence_of_the_store_and_after_it() {
    let fleet = Fleet {
        stall: Some((Part::Store, 75.0)),
        seconds: 95.0,
        ..without_store(SLOTS, [2, 1])
    };
    let [caller] = fleet.run([(36.0, 0..3)]);
    // The queues are full by these times. In ten seconds, five concurrency slots would serve 250
    // requests, and seven would serve 350.
    for from in [20.0, 68.0, 82.0] {
        let served = caller.served(from..from + 10.0);
        assert!((260..=306).contains(&served), "{served} from {from} s");
    }
}

#[test]
fn critical_at_one_replica_goes_before_low_at_another() {
    let fleet = Fleet {
        yaml: "priority: {header: x-priority}",
        agents: [2, 2],
        workers: Some(8),
        seconds: 30.0,
        ..Fleet::default()
    };
    for (of_critical, of_low) in [(0..2, 2..4), (2..4, 0..2)] {
        let [critical, low] = fleet.run([(25.0, of_critical), (60.0, of_low)]);
        let critical = critical.served(15.0..25.0);
        let low = low.served(15.0..25.0);
        assert!(
            critical >= 245 && (100..=200).contains(&low),
            "{critical}, {low}"
        );
    }
}
