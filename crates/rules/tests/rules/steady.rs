//! Tests failover plans over long periods: plans do not follow noise, nothing moves without
//! approval in mode `manual`, and traffic fails back no faster than configured.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{
    BackendName, ByPriority, Plan,
    ids::RegionName,
    plan::{RegionInput, RegionOrder},
    steering::{
        AbortConditions, ClientOutcomes, Drill, DrillObservation, DrillReport, DrillState, Fault,
        SteeringInput,
    },
};
use proptest::prelude::*;

use crate::steer::{
    admits,
    any::{orders, regions},
    at, normal, order,
    service::{Service, dead, pair},
    takes,
};

/// A deterministic source of uniform numbers in [-1, 1), based on SplitMix64.
struct Noise(u64);

impl Noise {
    fn next(&mut self) -> f64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (x >> 11) as f64 / (1_u64 << 52) as f64 - 1.0
    }

    /// Varies each POP group's demand by ±10 %, and each priority within it by a further ±2 %.
    fn on(
        &mut self,
        means: &BTreeMap<RegionOrder, ByPriority>,
    ) -> BTreeMap<RegionOrder, ByPriority> {
        let of_origin = |(order, mean): (&RegionOrder, &ByPriority)| {
            let all = 1.0 + 0.1 * self.next();
            let rates = mean.0.map(|rate| rate * all * (1.0 + 0.02 * self.next()));
            (order.clone(), ByPriority(rates))
        };
        means.iter().map(of_origin).collect()
    }
}

fn planned(service: &Service) -> Plan {
    service.steering.plan.clone().expect("a plan")
}

/// Applies noisy demand for `seconds`, and counts the plans that move more than a thousandth of a
/// POP group's traffic.
fn moves(service: &mut Service, noise: &mut Noise, from: u64, seconds: u64) -> usize {
    let means = service.seen.demand.clone();
    let mut moves = 0;
    for tick in 0..seconds * 5 {
        service.seen.demand = noise.on(&means);
        let before = planned(service);
        service.tick(at(from + tick * 200));
        let after = planned(service);
        let moved = before.origins.iter().any(|(order, old)| {
            let new = &after.origins[order];
            let shares = old.shares.iter().zip(&new.shares);
            shares.clone().any(|(old, new)| (old - new).abs() > 1e-3)
        });
        moves += usize::from(moved);
    }
    service.seen.demand = means;
    moves
}

/// Returns a service with two regions and demand at every priority. Region b can serve `capacity`
/// requests per second.
fn mixed_pair(capacity: f64) -> Service {
    let mut service = Service::new(&[("a", takes(4000.0)), ("b", takes(capacity))], &[]);
    for (names, rates) in [
        ("a b", [300.0, 600.0, 1500.0, 600.0]),
        ("b a", [100.0, 200.0, 500.0, 200.0]),
    ] {
        service.seen.demand.insert(order(names), ByPriority(rates));
    }
    service
}

#[test]
fn noise_moves_nothing_for_a_minute() {
    // The cases are: no failure; the surviving region has enough capacity; it has too little; its
    // own traffic is displaced.
    for (fails, capacity) in [
        (false, 4000.0),
        (true, 8000.0),
        (true, 4000.0),
        (true, 1500.0),
    ] {
        for seed in 0..20 {
            let mut noise = Noise(seed);
            let mut service = mixed_pair(capacity);
            service.tick(at(0));
            if fails {
                service.set("a", dead());
            }
            // Let the plan settle. Once it has seen roughly the peak demand, it keeps planning for
            // that value.
            moves(&mut service, &mut noise, 200, 20);
            let settled = planned(&service).created.as_millis() - at(0).as_millis();
            let held = (settled + 60_000 - 20_200) / 1000;
            let moved = moves(&mut service, &mut noise, 20_200, held);
            assert!(moved <= 1, "{moved} moves with {capacity} and seed {seed}");
            // Over a longer period, the planned demand is refreshed a few times per minute.
            let moved = moves(&mut service, &mut noise, 20_200 + held * 1000, 600);
            assert!(moved <= 40, "{moved} moves in ten minutes with {capacity}");
            if !fails {
                assert_eq!(moved, 0);
            }
        }
    }
}

#[test]
fn the_home_share_rises_by_a_tenth_a_second_and_by_what_was_shed() {
    let mut service = pair();
    service.seen.demand.insert(order("b a"), normal(800.0));
    service.tick(at(0));
    service.set("a", dead());
    service.tick(at(1000));
    let shares = |service: &Service| {
        let plan = planned(service);
        let shares = &plan.origins[&order("a b")].shares;
        (shares[0], 1.0 - shares.iter().sum::<f64>())
    };
    // Run a five-second recovery ramp, followed by ten more seconds.
    let mut seen = vec![shares(&service)];
    for tick in 1..=150_u32 {
        let admission = (f64::from(tick) / 50.0).min(1.0);
        service.set("a", admits(admission, takes(4000.0)));
        service.tick(at(2000 + u64::from(tick) * 100));
        seen.push(shares(&service));
    }
    assert!(
        seen[0].0 == 0.0 && (seen[0].1 - 0.2).abs() < 1e-6,
        "{seen:?}"
    );
    assert_eq!(seen.last().map(|(home, _)| *home), Some(1.0), "{seen:?}");
    for second in seen.windows(11) {
        let (home, shed) = second[0];
        let (later, still) = second[10];
        // Allow for one failback step of 2 % that may already have been due.
        let most = 0.1 + 0.02 + (shed - still).max(0.0);
        assert!(later - home <= most + 1e-9, "{home} {later}: {seen:?}");
        assert!(still <= shed + 1e-9);
    }
}

/// Returns, for each region in `order`, whether the plan sends traffic there.
fn used(plan: &Plan, order: &RegionOrder) -> Vec<bool> {
    plan.origins[order]
        .shares
        .iter()
        .map(|share| *share > 1e-6)
        .collect()
}

fn rates() -> impl Strategy<Value = ByPriority> {
    let rate = || prop_oneof![1 => Just(0.0), 3 => 0.0..800.0];
    [rate(), rate(), rate(), rate()].prop_map(ByPriority)
}

type Moment = (BTreeMap<RegionName, RegionInput>, Vec<ByPriority>, u64);

fn moments() -> impl Strategy<Value = Vec<Moment>> {
    let demand = prop::collection::vec(rates(), 4);
    prop::collection::vec((regions(), demand, 50..20_000_u64), 1..20)
}

proptest! {
    #[test]
    fn in_mode_manual_nothing_ever_moves_by_itself(
        orders in prop::collection::btree_set(orders(), 1..4),
        moments in moments(),
    ) {
        let mut service = Service::new(&[], &[]).manual();
        let mut now = 0;
        for (regions, demand, wait) in moments {
            service.seen.regions = regions;
            service.seen.demand = orders.iter().cloned().zip(demand).collect();
            let before = service.steering.plan.clone();
            service.tick(at(now));
            now += wait;
            let after = planned(&service);
            for order in &orders {
                let home = |_| (0..order.len()).map(|at| at == 0).collect();
                let before = before.as_ref().map_or_else(|| home(()), |plan| used(plan, order));
                let after_used = used(&after, order);
                let outside = before.iter().zip(&after_used).any(|(old, new)| *new && !old);
                prop_assert!(!outside, "{order:?}: {before:?} {after_used:?} {after:?}");
                prop_assert!(after_used.contains(&true), "{after:?}");
                prop_assert!(after.origins[order].headrooms.iter().all(|h| *h == 0.0));
            }
        }
    }

    #[test]
    fn a_guard_ends_a_drill_at_once_and_for_nothing_else(
        seen in prop::collection::vec(
            (0.0..50.0_f64, 0.0..20.0_f64, 0.0..20.0_f64, prop::option::of(0..2000_u64)),
            1..40,
        ),
        least in 0.0..1.0_f64,
        slowest in prop::option::of(100..1500_u64),
    ) {
        let guard = AbortConditions {
            min_success_rate: least,
            max_latency_p99: slowest.map(Duration::from_millis),
            grace: Duration::from_secs(3),
        };
        let mut service = pair();
        service.tick(at(0));
        service.act(SteeringInput::StartDrill(Box::new(drill(guard))), at(0));
        for (second, (succeeded, failed, refused, p99)) in (1..).zip(seen) {
            let recent = ClientOutcomes { succeeded, failed, refused };
            service.seen.drill = Some(DrillObservation {
                recent,
                latency_p99: p99.map(Duration::from_millis),
                ..DrillObservation::default()
            });
            service.tick(at(second * 1000));
            let slow = slowest.zip(p99).is_some_and(|(most, p99)| p99 > most);
            let poor = recent.success_rate().is_some_and(|rate| rate < least);
            let trips = second >= 3 && recent.requests() >= 5.0 && (poor || slow);
            let state = service.steering.drill.as_ref().map(|drill| drill.state);
            if trips {
                prop_assert_eq!(state, Some(DrillState::GuardTripped));
                break;
            }
            prop_assert_eq!(state, Some(DrillState::Running));
        }
    }
}

fn drill(guard: AbortConditions) -> Drill {
    Drill {
        id: "d1".to_owned(),
        backend: BackendName::parse("pay/a").expect("a valid name"),
        fault: Fault::Error,
        share: 1.0,
        pops: std::collections::BTreeSet::new(),
        guard,
        success_rate: 0.99,
        state: DrillState::Running,
        actor: "ann".to_owned(),
        reason: "game day".to_owned(),
        started: at(0),
        ends: at(3_600_000),
        report: DrillReport::default(),
    }
}
