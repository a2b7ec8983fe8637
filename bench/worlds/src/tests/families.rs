//! Tests that scores are no worse than the recorded ones, and rarely worse than behind a plain
//! proxy.

use super::output;
use crate::{
    compare::{self, Compared},
    families::{Family, RECORDED},
    gateways::Side::Rampmeter,
    score::mean,
    world::World,
};

/// Defines one test for each family. A family's name is its test's name with spaces in place of the
/// underscores.
macro_rules! families {
    ($($(#[$attribute:meta])* $test:ident,)*) => {
        const TESTS: &[&str] = &[$(stringify!($test)),*];

        $(
            #[test]
            $(#[$attribute])*
            fn $test() {
                assert_no_worse_than_recorded(&stringify!($test).replace('_', " "));
            }
        )*
    };
}

families! {
    crowds,
    lasting_overloads,
    slow_databases,
    restarts,
    no_control_plane,
    stalls,
    idle_workers,
    much_slower_with_idle_workers,
    bad_endpoints,
    errors,
    failover,
    #[ignore = "slow: .ci/slow runs this test"]
    large_fleets,
    unordered_backends,
    #[ignore = "slow: .ci/slow runs this test"]
    hangs_with_a_small_standby,
    streams_and_scaling,
    healthy_services,
    #[ignore = "slow: .ci/slow runs this test"]
    regions_lost_with_the_control_plane,
}

fn assert_no_worse_than_recorded(name: &str) {
    let recorded = Family::named(name).unwrap();
    let now = recorded.measure(Rampmeter).unwrap();
    let mut scenarios = now.worlds.iter().zip(&recorded.worlds);
    let is_worse = scenarios.any(|((now, _), (recorded, _))| *now < recorded - 12.0)
        || now.good < recorded.good - 2.5
        || now.critical < recorded.critical - 5.0
        || now.waited > 1.2 * recorded.waited + 0.1;
    assert!(!is_worse, "worse than in families.txt:\n{now}");
}

#[test]
fn every_recorded_family_has_a_test() {
    for family in Family::all(RECORDED).unwrap() {
        let test = family.name.replace(' ', "_");
        assert!(TESTS.contains(&test.as_str()), "add {test} to `families!`");
    }
}

#[test]
fn the_command_runs_only_the_named_families_and_rejects_an_unknown_name() {
    let text = output("families crowds --side plain");
    assert!(
        text.starts_with("crowds: ") && !text.contains("\n\n"),
        "{text}"
    );
    let error = Family::named("crowd").unwrap_err().to_string();
    assert!(
        error.starts_with("no family is named \"crowd\". The families are: crowds, "),
        "{error}"
    );
}

#[test]
#[ignore = "slow: .ci/slow runs this test"]
fn callers_of_drawn_worlds_seldom_fare_worse_than_behind_a_plain_proxy() {
    // Use only small scenarios, to keep the test short.
    let is_small = |world: &World| world.agents <= 3 && world.rate <= 12.0 && !world.tell;
    let worlds = (200_001..).map(World::draw).filter(is_small).take(30);
    let compared = compare::all(&Vec::from_iter(worlds), |_| {}).unwrap();
    let compared = Vec::from_iter(compared.into_iter().map(Compared::ignoring_moves));
    let behind = compared
        .iter()
        .filter(|run| run.lead() < -3.0 && !run.is_trade());
    let behind = Vec::from_iter(behind.map(|run| (run.world.seed, run.lead())));
    let lead = mean(compared.iter().map(|run| run.lead()));
    assert!(behind.len() <= 2 && lead >= 6.0, "{lead:.1}, {behind:.1?}");
}
