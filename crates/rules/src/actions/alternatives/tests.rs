//! Tests which share of a backend's demand other regions could take.

use super::*;
use crate::{
    Breaker, BreakerPolicy, controller::Controller, health::Availability, queue::QueueState,
};

const UNKNOWN: f64 = f64::INFINITY;
const UP: Availability = Availability::admitting(1.0);

fn region(availability: Availability, capacity: f64) -> Standby {
    let mut standby = Standby::new(availability, QueueState::default());
    standby.capacity = capacity;
    standby
}

/// Builds a service whose regions are named `a`, `b` and so on. The order "ab" prefers `a` to `b`.
fn service(regions: &[Standby], demand: &[(&str, f64)]) -> ServiceRegions {
    let name = |letter: char| RegionName::new(&letter.to_string()).expect("a valid name");
    let regions = ('a'..).map(name).zip(regions.iter().copied());
    let demand = demand
        .iter()
        .map(|(order, rate)| (order.chars().map(name).collect(), *rate));
    ServiceRegions::new(regions.collect(), demand, 0.8)
}

/// Returns the alternatives of region `a`, which has no known capacity.
fn of_a(from: &Leaving, others: &[Standby], demand: &[(&str, f64)]) -> Alternatives {
    let regions = [&[region(UP, UNKNOWN)], others].concat();
    alternatives("a", from, &service(&regions, demand))
}

fn percent(others: &[Standby], demand: &[(&str, f64)]) -> f64 {
    (100.0 * of_a(&Leaving::default(), others, demand).absorbed).round()
}

fn slow() -> Leaving {
    let mut from = Leaving::default();
    from.queue.excess = 2.0;
    from.queue.wanted = 100.0;
    from
}

#[test]
fn a_region_that_cannot_serve_absorbs_nothing_whether_or_not_the_service_is_idle() {
    for rate in [0.0, 100.0] {
        let demand = [("ab", rate)];
        assert_eq!(percent(&[region(UP, UNKNOWN)], &demand), 100.0);
        assert_eq!(percent(&[region(UP, 0.0)], &demand), 0.0, "no endpoints");
        assert_eq!(percent(&[], &[("a", rate)]), 0.0, "no other region");
        let open = Availability::admitting(0.0);
        for unable in [open, UP.drained(true), UP.unhealthy(true), UP.failing(true)] {
            let found = of_a(&Leaving::default(), &[region(unable, UNKNOWN)], &demand);
            assert_eq!(
                (found.absorbed, found.has_standby),
                (0.0, false),
                "{unable:?}"
            );
        }
    }
}

#[test]
fn a_region_absorbs_only_the_demand_of_pops_that_list_it() {
    let b = [region(UP, UNKNOWN)];
    assert_eq!(percent(&b, &[("a", 100.0), ("b", 100.0)]), 0.0);
    assert_eq!(percent(&b, &[("a", 25.0), ("ab", 75.0)]), 75.0);
    assert_eq!(percent(&b, &[("a", 0.0), ("ab", 75.0)]), 100.0);
}

#[test]
fn a_region_absorbs_what_its_target_utilization_and_its_ramp_leave_beside_its_own_demand() {
    let demand = [("ab", 100.0), ("ba", 100.0)];
    assert_eq!(percent(&[region(UP, 250.0)], &demand), 100.0);
    assert_eq!(percent(&[region(UP, 200.0)], &demand), 60.0);
    assert_eq!(percent(&[region(UP, 110.0)], &demand), 0.0);
    let ramping = Availability::admitting(0.5);
    assert_eq!(percent(&[region(ramping, 400.0)], &demand), 60.0);
    assert_eq!(percent(&[region(ramping, UNKNOWN)], &[("ab", 100.0)]), 50.0);
    let halves = [region(UP, 62.5), region(UP, 62.5)];
    assert_eq!(percent(&halves, &[("abc", 100.0)]), 100.0);
}

#[test]
fn a_standby_is_alone_only_while_the_preferred_region_cannot_take_its_requests() {
    let is_alone = |a: Standby| {
        let service = service(&[a, region(UP, UNKNOWN)], &[("ab", 90.0)]);
        alternatives("b", &Leaving::default(), &service).is_alone()
    };
    assert!(!is_alone(region(UP, 100.0)));
    assert!(is_alone(region(UP, 50.0)));
    let mut throttled = region(UP, UNKNOWN);
    throttled.is_throttled = true;
    assert!(is_alone(throttled));
}

#[test]
fn a_full_region_counts_until_the_traffic_has_moved_there() {
    let b = [region(UP.full(true), UNKNOWN)];
    let mut from = Leaving::default();
    let before = of_a(&from, &b, &[("ab", 100.0)]);
    assert!(!before.is_alone() && !before.replace_if_slow, "{before:?}");
    from.has_moved = true;
    assert!(of_a(&from, &b, &[("ab", 100.0)]).is_alone());
}

#[test]
fn a_slow_backend_overflows_only_to_regions_that_all_of_its_pops_can_use() {
    let room = |from: &Leaving, b: Standby, demand: &[(&str, f64)]| {
        of_a(from, &[b], demand).elsewhere.room.round()
    };
    let b = region(UP, 50.0);
    assert_eq!(room(&slow(), b, &[("ab", 100.0)]), 40.0);
    assert_eq!(room(&slow(), b, &[("ab", 90.0), ("a", 10.0)]), 0.0);
    assert_eq!(room(&Leaving::default(), b, &[("ab", 100.0)]), 0.0);
    let ramping = region(Availability::admitting(0.5), UNKNOWN);
    assert_eq!(room(&slow(), ramping, &[("ab", 100.0)]), 0.0);
}

#[test]
fn a_hung_backend_opens_beside_a_small_standby_but_not_without_one() {
    let policy = BreakerPolicy::default();
    let now = Timestamp::from_millis(1_000_000);
    let opens_readily = |is_hung: bool, b: Availability| {
        let mut from = slow();
        from.queue.is_hung = is_hung;
        let others = of_a(&from, &[region(b, 10.0)], &[("ab", 100.0)]);
        assert!(others.is_alone());
        let configured = &policy;
        let breaker = Breaker::new(1, now);
        let mut controller = Controller::default();
        !controller
            .policy_for(configured, &others, &from.queue, &breaker, now)
            .is_alone
    };
    assert!(opens_readily(true, UP));
    assert!(!opens_readily(false, UP));
    assert!(!opens_readily(true, UP.drained(true)));
}
