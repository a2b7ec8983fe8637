//! Tests which priorities displace which when the regions cannot serve all demand.

use fleet_rules::{
    Plan, Priority,
    ids::RegionName,
    plan::{OriginPlan, PlanInput, RegionInput, RegionOrder, plan},
};
use proptest::prelude::*;

use crate::steer::{admits, any::inputs, at, mixed, shares, takes};

fn check(input: &PlanInput, expected: &[&str]) {
    assert_eq!(shares(&plan(input, None, at(0))), expected);
}

#[test]
fn low_requests_give_way_to_critical_ones_from_elsewhere_and_no_further() {
    let regions = [("a", admits(0.0, takes(1000.0))), ("b", takes(1000.0))];
    let with = |critical, low| {
        let origins = [
            ("a b", [critical, 0.0, 0.0, 0.0]),
            ("b a", [0.0, 0.0, 0.0, low]),
        ];
        mixed(&regions, &origins)
    };
    // Region b is filled only up to its target of 800 requests/s.
    check(
        &with(50.0, 800.0),
        &["a b: 0.000 1.000", "b a: 0.938 0.000, shed 0.062"],
    );
    check(
        &with(200.0, 700.0),
        &["a b: 0.000 1.000", "b a: 0.857 0.000, shed 0.143"],
    );
    // Above the target, requests are displaced one for one, so region b's load does not grow.
    check(
        &with(90.0, 900.0),
        &["a b: 0.000 1.000", "b a: 0.900 0.000, shed 0.100"],
    );
    check(
        &with(1000.0, 900.0),
        &[
            "a b: 0.000 0.800, shed 0.200",
            "b a: 0.111 0.000, shed 0.889",
        ],
    );
}

#[test]
fn where_everything_fits_nobody_gives_way() {
    let dead = admits(0.0, takes(1000.0));
    let regions = [("a", dead), ("b", takes(1000.0)), ("c", takes(1000.0))];
    let origins = [
        ("a b c", [50.0, 0.0, 0.0, 0.0]),
        ("b c a", [0.0, 0.0, 0.0, 800.0]),
    ];
    check(
        &mixed(&regions, &origins),
        &["a b c: 0.000 0.000 1.000", "b c a: 1.000 0.000 0.000"],
    );
}

#[test]
fn displaced_requests_look_for_another_region() {
    let dead = admits(0.0, takes(1000.0));
    let regions = [("a", dead), ("b", takes(1000.0)), ("c", takes(50.0))];
    let origins = [
        ("a b", [100.0, 0.0, 0.0, 0.0]),
        ("b c", [0.0, 0.0, 0.0, 800.0]),
    ];
    check(
        &mixed(&regions, &origins),
        &["a b: 0.000 1.000", "b c: 0.875 0.050, shed 0.075"],
    );
}

#[test]
fn the_least_important_give_way_first_wherever_they_are() {
    // Region b has 300 CRITICAL and 500 NORMAL requests/s, and c has 800 LOW. The LOW requests give
    // way to those that region a cannot serve.
    let dead = admits(0.0, takes(1000.0));
    let regions = [("a", dead), ("b", takes(1000.0)), ("c", takes(1000.0))];
    let origins = [
        ("a b c", [0.0, 200.0, 0.0, 100.0]),
        ("b c a", [300.0, 0.0, 500.0, 0.0]),
        ("c b a", [0.0, 0.0, 0.0, 800.0]),
    ];
    check(
        &mixed(&regions, &origins),
        &[
            "a b c: 0.000 0.000 0.667, shed 0.333",
            "b c a: 1.000 0.000 0.000",
            "c b a: 0.750 0.000 0.000, shed 0.250",
        ],
    );
}

#[test]
fn equals_stay_where_they_are() {
    let regions = [("a", admits(0.0, takes(1000.0))), ("b", takes(1000.0))];
    let origins = [
        ("a b", [100.0, 0.0, 0.0, 100.0]),
        ("b a", [800.0, 0.0, 0.0, 0.0]),
    ];
    check(
        &mixed(&regions, &origins),
        &["a b: 0.000 0.000, shed 1.000", "b a: 1.000 0.000"],
    );
}

#[test]
fn displaced_requests_do_not_return_in_haste() {
    let dead = admits(0.0, takes(1000.0));
    let after = |[a, b]: [RegionInput; 2], previous: Option<&Plan>, now| {
        let regions = [("a", a), ("b", b), ("c", takes(1000.0)), ("d", dead)];
        let origins = [
            ("a b c", [0.0, 0.0, 400.0, 0.0]),
            ("d b", [80.0, 0.0, 0.0, 0.0]),
        ];
        plan(&mixed(&regions, &origins), previous, at(now))
    };
    let away = after([dead, dead], None, 0);
    // Both regions are back. Some of the traffic returning to b is displaced there, and region a
    // still shows signs of failure.
    let restless = RegionInput {
        calm: false,
        ..takes(1000.0)
    };
    let back = after([restless, takes(100.0)], Some(&away), 200);
    assert_eq!(
        shares(&back),
        ["a b c: 0.000 0.000 1.000", "d b: 0.000 1.000"]
    );
}

/// Returns the requests per second of a POP group that the plan assigns to any region.
fn placed(origin: &OriginPlan) -> f64 {
    origin.shares.iter().sum::<f64>() * origin.demand
}

/// Returns a POP group's demand at `priority` or higher, in requests per second.
fn up_to(origin: &OriginPlan, priority: Priority) -> f64 {
    origin.mix.position(priority, 1.0) * origin.demand
}

/// Returns a POP group's load in a region, and how much of that load is less important than
/// `priority`. The most preferred region has the most important requests.
fn load(
    order: &RegionOrder,
    origin: &OriginPlan,
    name: &RegionName,
    priority: Priority,
) -> (f64, f64) {
    let Some(at) = order.iter().position(|n| n == name) else {
        return (0.0, 0.0);
    };
    let nearer: f64 = origin.shares[..at].iter().sum::<f64>() * origin.demand;
    let load = origin.shares[at] * origin.demand;
    let important = (up_to(origin, priority) - nearer).clamp(0.0, load);
    (load, load - important)
}

/// Checks that no request is shed while a region that it could use serves a less important one. The
/// exception is a region that equally or more important requests already fill to the limit for
/// failover traffic.
fn priorities_hold(input: &PlanInput, made: &Plan) -> Result<(), String> {
    for (order, origin) in &made.origins {
        for priority in Priority::ALL {
            let lacks = up_to(origin, priority) - placed(origin);
            if lacks <= 1e-6 * origin.demand.max(1.0) {
                continue;
            }
            for (at, name) in order.iter().enumerate() {
                let region = &input.regions[name];
                let Some(capacity) = region.capacity.filter(|_| region.configured) else {
                    continue;
                };
                if region.drained || region.admission <= 0.0 {
                    continue;
                }
                let loads = made.origins.iter().map(|(o, p)| load(o, p, name, priority));
                let (all, below) = loads.fold((0.0, 0.0), |(a, b), (x, y)| (a + x, b + y));
                let whole = region.admission * capacity;
                let limit = match at {
                    0 => whole.min(all),
                    _ => input.target_utilization * whole,
                };
                let full = all - below >= limit - 1e-6 * limit.max(1.0);
                if below > 1e-6 * all.max(1.0) && !full {
                    return Err(format!(
                        "{order:?} sheds {lacks} of {priority:?} and {name} holds {below} below it: {made:?}"
                    ));
                }
            }
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn no_request_is_shed_while_a_less_important_one_has_its_place(
        before in inputs(), input in inputs(), later in 0..5000_u64,
    ) {
        let first = plan(&input, None, at(0));
        prop_assert_eq!(priorities_hold(&input, &first), Ok(()));
        let first = plan(&before, None, at(0));
        let made = plan(&input, Some(&first), at(later));
        prop_assert_eq!(priorities_hold(&input, &made), Ok(()));
    }
}

/// Finds by brute force the most CRITICAL requests, and then the most LOW requests, from two POP
/// groups that fit into two regions.
fn best(rooms: [u32; 2], critical: [u32; 2], low: [u32; 2]) -> (u32, u32) {
    let mut best = (0, 0);
    let all = |[one, two]: [u32; 2]| {
        (0..=one).flat_map(move |a| {
            (0..=one - a).flat_map(move |b| {
                (0..=two).flat_map(move |c| (0..=two - c).map(move |d| [a + c, b + d]))
            })
        })
    };
    for c in all(critical) {
        for l in all(low) {
            if c[0] + l[0] <= rooms[0] && c[1] + l[1] <= rooms[1] {
                best = best.max((c[0] + c[1], l[0] + l[1]));
            }
        }
    }
    best
}

#[test]
fn no_placement_gets_more_of_what_is_important_into_two_regions() {
    let digits = |mut case: u32| {
        std::iter::repeat_with(move || {
            let digit = case % 3;
            case /= 3;
            digit
        })
    };
    for case in 0..3_u32.pow(6) {
        let d: Vec<u32> = digits(case).take(6).collect();
        let rooms = [d[0], d[1]];
        let critical = [d[2], d[3]];
        let low = [d[4], d[5]];
        let f = f64::from;
        let regions = [("a", takes(f(rooms[0]))), ("b", takes(f(rooms[1])))];
        let origins = [
            ("a b", [f(critical[0]), 0.0, 0.0, f(low[0])]),
            ("b a", [f(critical[1]), 0.0, 0.0, f(low[1])]),
        ];
        let input = PlanInput {
            target_utilization: 1.0,
            ..mixed(&regions, &origins)
        };
        let made = plan(&input, None, at(0));
        let got = made.origins.values().fold((0.0, 0.0), |(c, l), origin| {
            let critical = placed(origin).min(up_to(origin, Priority::Critical));
            (c + critical, l + placed(origin) - critical)
        });
        let (c, l) = best(rooms, critical, low);
        assert!(
            (got.0 - f(c)).abs() < 1e-6 && (got.1 - f(l)).abs() < 1e-6,
            "{got:?} instead of {c} and {l}: {made:?}"
        );
    }
}
