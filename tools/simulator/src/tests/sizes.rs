//! Tests that the number of agents and cores does not change what clients get.

use crate::{gateways::Side, scenario::Scenario, sizes::Harm};

const SMALL: &str = "2x1";
const LARGE: &str = "12x16";
const HUGE: &str = "100x16";

/// The settings of a large site. The rate gives each endpoint four requests per second.
const LARGE_SITE: &str = "endpoints=50 paths=3000 names=0.3 rate=200 warm=20 end=40";

const SLOW_REGION: &str = "on=region how=slow";

fn harm(words: &str, size: &str, seeds: u32) -> Harm {
    let scenario = |seed: u32| Scenario::parse_line(words, seed.into()).unwrap();
    let scenarios = Vec::from_iter((1..=seeds).map(scenario));
    Harm::of(&scenarios, size.parse().unwrap(), Side::Rampmeter).unwrap()
}

/// Asserts that with each fault, a fleet of the given size hurts about as few requests as a small
/// fleet that has been running for a while, and at most a tenth of them.
fn assert_like_a_small_fleet(names: &str, size: &str, settings: &str, faults: &[&str], seeds: u32) {
    let mut worse = Vec::new();
    for fault in faults {
        let small = harm(&format!("site {settings} {fault}"), SMALL, seeds);
        let words = format!("{names} {settings} {fault}");
        let large = harm(&words, size, seeds);
        if large.hurt > (small.hurt * 3 / 2 + 5 * seeds as usize).min(large.requests / 10) {
            worse.push(format!(
                "worlds sizes {words} --fleets {size} --seeds {seeds}: {} hurt, against {}",
                large.hurt, small.hurt
            ));
        }
    }
    assert!(worse.is_empty(), "{worse:#?}");
}

#[test]
fn a_bad_endpoint_hurts_a_larger_fleet_no_more() {
    let faults = ["how=errors", "how=hang"];
    assert_like_a_small_fleet("site", "8x4", "warm=10 end=20", &faults, 1);
}

#[test]
#[ignore = "slow: .ci/slow runs this test"]
fn no_fault_of_endpoints_hurts_a_large_fleet_more() {
    let faults = [
        "how=errors",
        "share=0.3",
        "how=hang",
        "how=slow",
        "how=stall",
        "on=zone",
        "on=zone how=hang",
        "on=zone how=slow",
    ];
    // These faults hurt only a few requests, so one run says little.
    assert_like_a_small_fleet("site", LARGE, "warm=45", &faults, 3);
}

#[test]
#[ignore = "slow: .ci/slow runs this test"]
fn no_fault_of_a_region_hurts_a_large_fleet_more() {
    let faults = [
        "how=errors",
        "how=hang",
        SLOW_REGION,
        // A stalled body counts only when its client leaves, so the timeout sets the harm.
        "how=stall deadline=3",
        "how=hang names=1",
        "urls=1",
        "writes=1",
        "writes=1 urls=8",
    ];
    assert_like_a_small_fleet("site", LARGE, "on=region", &faults, 1);
}

#[test]
#[ignore = "slow: .ci/slow runs this test"]
fn agents_that_have_just_started_know_what_the_fleet_knows() {
    let faults = ["how=hang", SLOW_REGION];
    assert_like_a_small_fleet("site+fresh", LARGE, "warm=45", &faults, 1);
}

#[test]
#[ignore = "slow: .ci/slow runs this test"]
fn a_hundred_agents_protect_a_site_with_thousands_of_paths_as_two_do() {
    let faults = ["how=hang", "on=zone"];
    assert_like_a_small_fleet("site", HUGE, LARGE_SITE, &faults, 1);
}

#[test]
#[ignore = "slow: .ci/slow runs this test"]
fn a_hundred_agents_eject_a_failing_endpoint_after_at_most_15_requests() {
    // Without an ejection, 150 requests would reach the endpoint.
    let harm = harm("site endpoints=50 rate=500 warm=10 end=25", HUGE, 1);
    assert!(harm.reached_dead <= 15 && harm.ejections == 1, "{harm:?}");
}

#[test]
#[ignore = "slow: .ci/slow runs this test"]
fn the_fleet_ejects_nothing_on_a_healthy_day_with_errors_and_deployments() {
    for words in ["day", "day endpoints=6"] {
        let harm = harm(words, LARGE, 1);
        assert_eq!(harm.ejections, 0, "{words}");
        assert!(harm.failed < harm.requests / 80, "{words}: {harm:?}");
    }
}
