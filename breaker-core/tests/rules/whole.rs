//! Tests the failover plans of a service whose regions are not interchangeable.

use breaker_core::{moves::Interchangeable, steering::SteeringInput};

use crate::steer::{
    admits, at,
    service::{Service, dead, pair},
    takes, unknown,
};

fn whole(mut service: Service) -> Service {
    service.interchangeable = Interchangeable::Never;
    service.tick(at(0));
    service
}

#[test]
fn excess_demand_is_shed_and_no_region_offers_headroom() {
    let regions = [("a", takes(800.0)), ("b", takes(500.0)), ("c", unknown())];
    let mut service = whole(Service::new(&regions, &[("a b c", 1000.0)]));
    assert_eq!(service.in_force(), ["a b c: 0.800 0.000 0.000, shed 0.200"]);
    service.set("a", dead());
    service.tick(at(1000));
    assert_eq!(service.in_force(), ["a b c: 0.000 0.400 0.000, shed 0.600"]);
    let origins = service.steering.plan.unwrap().origins;
    assert!(origins.values().all(|origin| origin.headrooms == [0.0; 3]));
}

#[test]
fn traffic_leaves_and_returns_in_one_step() {
    let mut service = whole(pair());
    service.set("a", dead());
    assert_eq!(service.run(1000, 5000), [(1000, 0.0)]);
    service.set("a", admits(0.1, takes(4000.0)));
    assert_eq!(service.run(5000, 9000), [(5000, 1.0)]);
}

#[test]
fn traffic_stays_where_it_is_while_every_region_is_down() {
    let mut service = whole(pair());
    for (region, now) in [("a", 1000), ("b", 2000)] {
        service.set(region, dead());
        service.tick(at(now));
        assert_eq!(service.in_force(), ["a b: 0.000 1.000"]);
    }
}

#[test]
fn an_approved_plan_moves_everything_at_once() {
    let mut service = whole(pair().manual());
    for (home, now, before, after) in [
        (dead(), 1000, "a b: 1.000 0.000", "a b: 0.000 1.000"),
        (takes(4000.0), 5000, "a b: 0.000 1.000", "a b: 1.000 0.000"),
    ] {
        service.set("a", home);
        service.tick(at(now));
        assert_eq!(service.in_force(), [before]);
        service.act(SteeringInput::Approve, at(now + 1000));
        assert_eq!(service.in_force(), [after]);
    }
}
