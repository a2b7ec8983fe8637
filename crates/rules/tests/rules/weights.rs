//! Tests how decisions become weights for Envoy and HAProxy: which traffic moves, and what those
//! proxies may reject.

use std::time::Duration;

use fleet_rules::{
    Breaker, BreakerPolicy, Circuit, Mode, PopId, Ramp, Timestamp,
    plan::{bands::Bands, strategy::Strategy},
    weights::{ProxyOutcomes, Recent, Region, Weights},
};
use proptest::prelude::*;

const NOW: Timestamp = Timestamp::from_millis(100_000);

fn region(circuit: Circuit, policy: &BreakerPolicy, recent: Recent) -> Region {
    let mut breaker = Breaker::new(1, NOW);
    breaker.fleet = circuit;
    Region::of(
        &breaker,
        policy,
        &PopId::new("p").expect("a name"),
        recent,
        NOW,
    )
}

fn open() -> Circuit {
    Circuit::Open {
        since: NOW,
        until: NOW + Duration::from_secs(30),
        trips: 1,
    }
}

fn ramp(admission: f64) -> Circuit {
    let mut circuit = Breaker::new(1, NOW).fleet;
    if let Circuit::Closed { ramp, .. } = &mut circuit {
        *ramp = Some(Ramp {
            from: admission,
            from_at: NOW,
            duration: Duration::from_secs(30),
        });
    }
    circuit
}

fn replaceable(circuit: Circuit) -> Region {
    region(circuit, &BreakerPolicy::default(), down())
}

fn alone(circuit: Circuit, recent: Recent) -> Region {
    region(circuit, &BreakerPolicy::default().alone(), recent)
}

/// Builds a report from the counts of served, failed and abandoned requests, each taking `millis`
/// milliseconds.
fn ends(counts: [u64; 3], millis: u64) -> ProxyOutcomes {
    let mut ends = ProxyOutcomes::default();
    [ends.served, ends.failed, ends.gone] = counts;
    ends.waited = Duration::from_millis(millis * counts.iter().sum::<u64>());
    ends
}

fn down() -> Recent {
    let mut recent = Recent::default();
    recent.record(ends([0, 10, 0], 0), NOW - Duration::from_secs(1));
    recent.record(ends([0, 10, 0], 0), NOW);
    recent
}

fn in_order(regions: &[Region]) -> Option<Weights> {
    Weights::of(
        &Strategy::InOrder((0..regions.len()).collect()),
        regions,
        NOW,
    )
}

fn planned(bands: &[(f64, f64)], regions: &[Region]) -> Option<Weights> {
    Weights::of(
        &Strategy::Planned(Bands::new(bands.iter().copied())),
        regions,
        NOW,
    )
}

/// Returns each region's share of traffic and share of rejections, in percent.
fn percents(weights: Option<Weights>) -> Vec<(u32, u32)> {
    let percent = |share: f64| (share * 100.0).round() as u32;
    let weights = weights.expect("weights");
    weights
        .regions()
        .iter()
        .map(|weight| (percent(weight.share), percent(weight.refused)))
        .collect()
}

#[test]
fn a_throttle_moves_a_proxys_traffic_only_if_its_writes_may_move() {
    for (is_slow, is_confined, expected) in [
        (true, false, [(60, 0), (40, 0)]),
        (false, false, [(60, 0), (40, 0)]),
        (true, true, [(100, 0), (0, 0)]),
        (false, true, [(100, 40), (0, 0)]),
    ] {
        let mut breaker = Breaker::new(1, NOW);
        breaker.slow = is_slow;
        breaker.throttle = Some(fleet_rules::throttle::Throttle {
            admission: 0.6,
            since: NOW,
            changed: NOW,
            told: 0.6,
        });
        let (policy, pop) = (BreakerPolicy::default(), PopId::new("p").expect("a name"));
        let home = Region::of(&breaker, &policy, &pop, Recent::default(), NOW);
        let regions = [home, Region::default()];
        let plan = Strategy::Planned(Bands::new([(1.0, 0.0), (0.0, 1.0)]));
        for strategy in [Strategy::InOrder((0..2).collect()), plan] {
            let weights = if is_confined {
                Some(Weights::confined(None, &regions, Some(0), NOW))
            } else {
                Weights::of(&strategy, &regions, NOW)
            };
            assert_eq!(percents(weights), expected);
        }
    }
}

#[test]
fn no_breaker_drain_or_plan_moves_requests_out_of_the_write_region() {
    let with = |change: fn(&mut Region)| {
        let mut region = Region::default();
        change(&mut region);
        region
    };
    let with_room_for = |share| Strategy::Planned(Bands::new([(share, 0.0)]));
    let well = [Region::default(), Region::default()];
    let full = Weights::confined(Some(&with_room_for(0.6)), &well, Some(1), NOW);
    assert_eq!(percents(Some(full)), [(0, 0), (100, 40)]);
    for plan in [None, Some(&with_room_for(1.0))] {
        for (region, expected) in [
            (Region::default(), [(0, 0), (100, 0)]),
            (with(|it| it.is_drained = true), [(0, 0), (100, 0)]),
            (alone(ramp(0.3), down()), [(0, 0), (100, 0)]),
            (alone(open(), down()), [(0, 0), (100, 100)]),
            (with(|it| it.is_missing = true), [(0, 100), (0, 100)]),
        ] {
            let mut weights = Weights::confined(plan, &[Region::default(), region], Some(1), NOW);
            assert_eq!(percents(Some(weights.clone())), expected);
            weights.bar(|at| at == 0);
            weights.lift_refusals();
            assert_eq!(percents(Some(weights))[0], (0, 100));
        }
    }
}

#[test]
fn a_proxy_is_told_nothing_while_all_is_well_or_in_shadow() {
    let well = [Region::default(), Region::default()];
    assert_eq!(in_order(&well), None);
    assert_eq!(planned(&[(1.0, 0.0), (0.0, 0.5)], &well), None);
    let shadow = BreakerPolicy {
        mode: Mode::Shadow,
        ..BreakerPolicy::default()
    };
    assert_eq!(
        in_order(&[region(open(), &shadow, down()), Region::default()]),
        None
    );
}

#[test]
fn a_region_that_another_replaces_loses_its_weight_and_refuses_nobody() {
    assert_eq!(
        percents(in_order(&[replaceable(open()), Region::default()])),
        [(0, 0), (100, 0)]
    );
    assert_eq!(
        percents(in_order(&[replaceable(ramp(0.3)), Region::default()])),
        [(30, 0), (70, 0)]
    );
    assert_eq!(
        percents(in_order(&[Region::default(), replaceable(open())])),
        [(100, 0), (0, 0)]
    );
}

#[test]
fn a_proxy_that_lacks_the_other_region_keeps_sending() {
    let mut missing = Region::default();
    missing.is_missing = true;
    for first in [open(), ramp(0.3)] {
        let regions = [replaceable(first), missing.clone()];
        assert_eq!(percents(in_order(&regions)), [(100, 0), (0, 0)]);
    }
    assert_eq!(
        percents(planned(
            &[(0.0, 0.0), (1.0, 0.0)],
            &[replaceable(open()), missing]
        )),
        [(100, 0), (0, 0)]
    );
}

#[test]
fn the_only_region_refuses_once_it_has_served_nobody_for_a_second() {
    let mut brief = Recent::default();
    let mut serving = down();
    brief.record(ends([0, 1000, 0], 0), NOW);
    serving.record(ends([1, 99, 0], 0), NOW);
    for recent in [brief, serving] {
        assert_eq!(percents(in_order(&[alone(open(), recent)])), [(100, 0)]);
    }
    assert_eq!(percents(in_order(&[alone(open(), down())])), [(100, 100)]);
    assert_eq!(percents(in_order(&[alone(ramp(0.3), down())])), [(100, 0)]);
}

#[test]
fn a_survivor_gets_no_more_than_the_plan_has_room_for() {
    let regions = [alone(open(), down()), Region::default()];
    assert_eq!(
        percents(planned(&[(0.0, 0.0), (0.4, 0.0)], &regions)),
        [(60, 100), (40, 0)]
    );
    // The plan is slightly out of date, and still sends all traffic to the open region.
    assert_eq!(
        percents(planned(&[(1.0, 0.0), (0.0, 0.4)], &regions)),
        [(60, 100), (40, 0)]
    );
    // Demand exceeds the combined `capacity_rps` of both regions.
    let well = [Region::default(), Region::default()];
    assert_eq!(
        percents(planned(&[(0.6, 0.0), (0.2, 0.0)], &well)),
        [(80, 25), (20, 0)]
    );
}

#[test]
fn a_trial_gets_two_requests_a_second_and_lifts_a_refusal_for_one_at_a_time() {
    let mut moved = in_order(&[replaceable(open()), Region::default()]).unwrap();
    moved.offer_trial(0, 10.0);
    assert!(!moved.regions()[0].is_one_at_a_time);
    assert_eq!(percents(Some(moved)), [(20, 0), (80, 0)]);

    let mut refused = in_order(&[alone(open(), down())]).unwrap();
    refused.offer_trial(0, 0.0);
    assert!(refused.regions()[0].is_one_at_a_time);
    assert_eq!(percents(Some(refused)), [(100, 0)]);
}

/// Returns one second of the given outcomes, ending `ago` seconds ago.
fn sample(counts: [u64; 3], ago: u64) -> Recent {
    let mut recent = Recent::default();
    for ago in [ago + 1, ago] {
        recent.record(ends(counts, 100), NOW - Duration::from_secs(ago));
    }
    recent
}

fn closed(recent: Recent) -> Region {
    region(
        Breaker::new(1, NOW).fleet,
        &BreakerPolicy::default(),
        recent,
    )
}

#[test]
fn a_region_that_most_callers_leave_takes_half_as_much_and_regains_its_room() {
    let shares = |standby| percents(in_order(&[replaceable(open()), closed(standby)]));
    assert_eq!(shares(sample([5, 0, 5], 0)), [(0, 0), (100, 0)]);
    assert_eq!(shares(sample([4, 0, 6], 0)), [(50, 0), (50, 0)]);
    assert_eq!(shares(sample([4, 0, 6], 4)), [(30, 0), (70, 0)]);
    assert_eq!(shares(sample([4, 0, 6], 10)), [(0, 0), (100, 0)]);
}

#[test]
fn the_excess_of_an_overrun_region_goes_to_the_next_one() {
    let regions = [
        replaceable(open()),
        closed(sample([0, 0, 9], 0)),
        Region::default(),
    ];
    assert_eq!(percents(in_order(&regions)), [(0, 0), (50, 0), (50, 0)]);
}

#[test]
fn requests_leave_an_overrun_region_for_their_first_if_that_serves_them_and_is_not_drained() {
    let mut home = region(open(), &BreakerPolicy::default(), sample([9, 1, 0], 0));
    let shares =
        |home: &Region, ago| percents(in_order(&[home.clone(), closed(sample([0, 0, 9], ago))]));
    assert_eq!(shares(&home, 29), [(100, 0), (0, 0)]);
    assert_eq!(shares(&home, 30), [(0, 0), (100, 0)]);
    home.is_drained = true;
    assert_eq!(shares(&home, 0), [(0, 0), (100, 0)]);
}

#[test]
fn a_trial_that_has_to_wait_ends_the_refusals_until_the_next_outage() {
    let mut recent = down();
    recent.record_waiting_trial();
    recent.record(ends([0, 50, 0], 0), NOW);
    assert_eq!(percents(in_order(&[alone(open(), recent)])), [(100, 0)]);
    recent.record(ends([1, 0, 0], 0), NOW);
    for seconds in [1, 2] {
        recent.record(ends([0, 10, 0], 0), NOW + Duration::from_secs(seconds));
    }
    assert_eq!(percents(in_order(&[alone(open(), recent)])), [(100, 100)]);
}

#[test]
fn a_region_is_full_for_half_a_minute_once_requests_take_over_twice_as_long_as_usual() {
    for (millis, is_full) in [(240, false), (260, true)] {
        let mut recent = sample([10, 0, 0], 2);
        for ago in [1, 0] {
            recent.record(ends([10, 0, 0], millis), NOW - Duration::from_secs(ago));
        }
        assert_eq!(recent.is_full(NOW + Duration::from_secs(29)), is_full);
        assert!(!recent.is_full(NOW + Duration::from_secs(30)));
    }
}

proptest! {
    #[test]
    fn all_requests_go_to_regions_that_the_proxy_has(
        drawn in prop::collection::vec((0..3, any::<[bool; 3]>(), 0.0..0.33, 0.0..1.0), 1..4),
        has_plan: bool,
    ) {
        let regions = Vec::from_iter(drawn.iter().map(|(state, [is_alone, is_missing, is_drained], ..)| {
            let circuit = [open(), ramp(0.5), ramp(1.0)][*state as usize].clone();
            let mut region = if *is_alone { alone(circuit, down()) } else { replaceable(circuit) };
            region.is_missing = *is_missing;
region.is_drained = *is_drained;
            region
        }));
        let bands = Vec::from_iter(drawn.iter().map(|(.., share, headroom)| (*share, *headroom)));
        if let Some(weights) = if has_plan { planned(&bands, &regions) } else { in_order(&regions) } {
            let present = weights.regions().iter().zip(&regions).filter(|(_, region)| !region.is_missing);
            prop_assert!((present.map(|(weight, _)| weight.share).sum::<f64>() - 1.0).abs() < 1e-9);
            prop_assert!(weights.regions().iter().all(|weight| (0.0..=1.0).contains(&weight.refused)));
        }
    }
}
