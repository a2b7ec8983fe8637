//! Tests the failover plans of a service that has a write region.

use fleet_rules::{
    moves::Interchangeable::{self, ForRepeatable, Never, WhileDown},
    plan::whole::WriteRegions,
};

use crate::steer::{
    admits, at,
    service::{Service, dead, pair},
    takes,
};

/// Returns the write regions that send every POP's writes to `region`. A quarter of the requests are
/// writes.
fn writes_in(service: &Service, region: &str, interchangeable: Interchangeable) -> WriteRegions {
    let index = |order: &Vec<_>| {
        let mut names = order.iter().map(ToString::to_string);
        Some((order.clone(), names.position(|name| name == region)?))
    };
    WriteRegions {
        interchangeable,
        of: service.seen.demand.keys().filter_map(index).collect(),
        share: 0.25,
    }
}

fn with_writes(mut service: Service, region: &str, interchangeable: Interchangeable) -> Service {
    service.seen.writes = Some(writes_in(&service, region, interchangeable));
    service.tick(at(0));
    service
}

#[test]
fn demand_beyond_the_write_regions_capacity_leaves_only_if_the_service_allows_it() {
    for (setting, expected) in [
        (Never, "a b: 0.800 0.000, shed 0.200"),
        (WhileDown, "a b: 0.800 0.000, shed 0.200"),
        // The 250 writes leave room for 550 of the 750 reads.
        (ForRepeatable, "a b: 0.733 0.267"),
    ] {
        let service = Service::new(
            &[("a", takes(800.0)), ("b", takes(500.0))],
            &[("a b", 1000.0)],
        );
        assert_eq!(with_writes(service, "a", setting).active(), [expected]);
    }
}

#[test]
fn a_write_region_is_home_even_if_a_pop_prefers_another() {
    let service = Service::new(
        &[("a", takes(1000.0)), ("b", takes(1000.0))],
        &[("a b", 900.0), ("b a", 100.0)],
    );
    let mut service = with_writes(service, "b", WhileDown);
    assert_eq!(service.active(), ["a b: 0.000 1.000", "b a: 1.000 0.000"]);
    assert!(service.take_events().is_empty());
    assert!(service.steering.plan.unwrap().all_home());
}

#[test]
fn reads_leave_a_region_that_is_down_and_return_in_one_step() {
    let mut service = with_writes(pair(), "a", WhileDown);
    let origins = &service.steering.plan.as_ref().unwrap().origins;
    assert!(origins.values().all(|origin| origin.headrooms[1] == 1.0));
    service.set("a", dead());
    assert_eq!(service.run(1000, 5000), [(1000, 0.0)]);
    service.set("a", admits(0.1, takes(4000.0)));
    assert_eq!(service.run(5000, 9000), [(5000, 1.0)]);
}

#[test]
fn the_strictest_setting_offers_no_other_region() {
    let mut service = with_writes(pair(), "a", Never);
    service.set("a", dead());
    service.tick(at(1000));
    assert_eq!(service.active(), ["a b: 1.000 0.000"]);
    let origins = service.steering.plan.unwrap().origins;
    assert!(origins.values().all(|origin| origin.headrooms == [0.0; 2]));
}

#[test]
fn a_move_of_the_writes_is_proposed_once_and_withdrawn_when_it_is_made() {
    for setting in [Never, WhileDown, ForRepeatable] {
        let mut service = with_writes(pair(), "a", setting);
        service.seen.proposed_writes = Some(writes_in(&service, "b", Never));
        service.run(1000, 5000);
        assert_eq!(service.proposed(), ["a b: 0.000 1.000"]);
        assert_eq!(
            service.take_events(),
            ["failover plan awaiting approval: the writes of pay go to b"]
        );
        service.seen.proposed_writes = None;
        service.seen.writes = Some(writes_in(&service, "b", setting));
        service.tick(at(5000));
        assert!(service.proposed().is_empty());
        let follows = service.active() == ["a b: 0.000 1.000"];
        assert_eq!(follows, setting != ForRepeatable);
    }
}
