//! Tests that scores are no worse than the recorded ones, and rarely worse than behind a plain
//! proxy.

use crate::{
    compare,
    families::{Family, RECORDED},
    gateways::Side::Rampmeter,
    score::mean,
    world::World,
};

#[test]
fn no_family_does_worse_than_recorded() {
    let worse = Family::all(RECORDED)
        .unwrap()
        .into_iter()
        .filter_map(|recorded| {
            let now = recorded.measure(Rampmeter).unwrap();
            let mut scenarios = now.worlds.iter().zip(&recorded.worlds);
            let is_worse = scenarios.any(|((now, _), (recorded, _))| *now < recorded - 12.0)
                || now.good < recorded.good - 2.5
                || now.critical < recorded.critical - 5.0
                || now.waited > 1.2 * recorded.waited + 0.1;
            is_worse.then(|| now.to_string())
        });
    let worse = String::from_iter(worse);
    assert!(worse.is_empty(), "worse than in families.txt:\n{worse}");
}

#[test]
fn callers_of_drawn_worlds_seldom_fare_worse_than_behind_a_plain_proxy() {
    // Use only small scenarios, to keep the test short.
    let is_small = |world: &World| world.agents <= 3 && world.rate <= 12.0 && !world.tell;
    let worlds = (200_001..).map(World::draw).filter(is_small).take(30);
    let compared = compare::all(&Vec::from_iter(worlds), |_| {}).unwrap();
    let behind = compared
        .iter()
        .filter(|run| run.lead() < -3.0 && !run.is_trade());
    let behind = Vec::from_iter(behind.map(|run| (run.world.seed, run.lead())));
    let lead = mean(compared.iter().map(|run| run.lead()));
    assert!(behind.len() <= 2 && lead >= 6.0, "{lead:.1}, {behind:.1?}");
}
