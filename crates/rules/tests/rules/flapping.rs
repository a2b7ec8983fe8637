//! Tests that a backend which repeatedly fails and recovers does not make the fleet flap with it.

use std::time::Duration;

use fleet_rules::{
    BreakerPolicy, Timestamp,
    breaker::{BreakerEvent, StateName},
};

use crate::sim::{Micros, Setup, World, secs};

const ONSET: Micros = secs(5);
const RATE: f64 = 200.0;

/// The backend alternates between one second of failing and one second of health.
fn is_failing(now: Micros) -> bool {
    now >= ONSET && (now - ONSET) % secs(2) < secs(1)
}

/// Returns the start and the end of each open period of the fleet's breaker.
fn open_periods(world: &World) -> Vec<(Timestamp, Timestamp)> {
    let mut periods = Vec::new();
    for (at, _, events) in &world.store.history {
        for event in events {
            if let BreakerEvent::Transition {
                pop: None,
                to: StateName::Open,
                next: Some(until),
                ..
            } = event
            {
                periods.push((*at, *until));
            }
        }
    }
    periods
}

#[test]
fn a_flapping_backend_fails_few_requests_and_is_left_alone_for_longer_each_time() {
    for seed in 1..=10 {
        let setup = Setup {
            policy: BreakerPolicy {
                open_duration: Duration::from_secs(2),
                ..BreakerPolicy::default().alone()
            },
            ..Setup::even(seed, 6, 3, RATE)
        };
        let fault = |_, now| if is_failing(now) { 1.0 } else { 0.0 };
        let mut world = World::new(setup, Box::new(fault));
        world.run_until(ONSET + secs(60));

        let failed = world.reached.iter().filter(|(at, _)| is_failing(*at));
        let failed = failed.count();
        let periods = open_periods(&world);
        let lengths = Vec::from_iter(periods.iter().map(|(at, until)| until.since(*at)));
        println!("seed {seed}: {failed} requests failed, open for {lengths:.1?}");
        assert!(failed as f64 <= 0.05 * 60.0 * RATE, "seed {seed}");
        // Without another region, only a relapse after closing lengthens the period.
        assert!(lengths[lengths.len() - 1] > 2 * lengths[0], "seed {seed}");
        for pair in periods.windows(2) {
            assert!(pair[1].0 >= pair[0].1, "seed {seed}: {pair:?}");
        }
    }
}
