//! Tests a backend that fails some of its requests, and measures how many more the breaker rejects.

use fleet_rules::{
    BreakerPolicy, Counts, Timestamp, TripReason, Window,
    breaker::BreakerEvent,
    evidence::{Baseline, score},
};

use crate::sim::{Setup, World, ms, secs};

/// Simulates a backend that fails `share` of its requests from the tenth second on. Returns the
/// share of requests that clients lose over a minute, and how often a breaker opened.
fn lost(share: f64, seed: u64, policy: &BreakerPolicy) -> (f64, usize) {
    let mut setup = Setup::even(seed, 4, 2, 45.0);
    setup.policy = policy.clone();
    let rate = setup.rate;
    let fault = move |_, now| if now >= secs(10) { share } else { 0.0 };
    let mut world = World::new(setup, Box::new(fault));
    world.run_until(secs(70));
    let reached = world.reached.iter().filter(|(at, _)| *at >= secs(10));
    let served = reached.count() as f64 * (1.0 - share);
    let opened = world.transitions().into_iter().filter(|h| {
        matches!(
            h,
            BreakerEvent::Transition {
                evidence: Some(_),
                ..
            }
        )
    });
    (1.0 - served / (rate * 60.0), opened.count())
}

#[test]
fn a_backend_without_another_region_serves_all_that_it_can() {
    let policy = BreakerPolicy::default().alone();
    for share in [0.1, 0.2, 0.3, 0.4] {
        let runs: Vec<_> = crate::seeds::up_to(20)
            .map(|seed| lost(share, seed, &policy))
            .collect();
        let opened: usize = runs.iter().map(|(_, opened)| opened).sum();
        println!("{share}: opened {opened} times in {} minutes", runs.len());
        assert_eq!(opened, 0, "{share}: {runs:?}");
    }
}

#[test]
#[ignore = "slow: .ci/slow runs this test"]
fn with_another_region_a_steady_part_below_the_threshold_seldom_opens_it() {
    let policy = BreakerPolicy::default();
    // Allow a few trips at 30 %, because the first few requests may all fail by chance.
    for (share, most) in [(0.1, 0), (0.2, 0), (0.3, 5)] {
        let runs: Vec<_> = (1..=20).map(|seed| lost(share, seed, &policy)).collect();
        let opened: usize = runs.iter().map(|(_, opened)| opened).sum();
        println!("{share}: opened {opened} times in 20 minutes");
        assert!(opened <= most, "{share}: {runs:?}");
    }
}

/// One instance of twenty dies. Its failures are reported before the successes of the others.
#[test]
fn a_small_part_that_begins_to_fail_opens_nothing_in_a_large_fleet() {
    for (agents, pops, rate) in [(200, 2, 2000.0), (300, 20, 2000.0), (1000, 20, 10_000.0)] {
        for seed in crate::seeds::up_to(4) {
            let onset = secs(3) + ms(seed * 213);
            let fault = move |_, now| if now >= onset { 0.05 } else { 0.0 };
            let mut world = World::new(Setup::even(seed, agents, pops, rate), Box::new(fault));
            world.run_until(onset + secs(2));
            let opened = world.transitions().len();
            assert_eq!(opened, 0, "{agents} agents, seed {seed}");
        }
    }
}

/// Returns whether a backend with no other region is ever found to be failing, after 200 successes
/// followed by `outcomes` (`x` fails, `.` succeeds).
fn is_convicted(outcomes: &str, apart_ms: u64) -> bool {
    let policy = &BreakerPolicy::default().alone();
    let mut window = Window::default();
    let outcomes = ".".repeat(200) + outcomes;
    outcomes.bytes().zip(1..).any(|(outcome, nth)| {
        let counts = Counts {
            requests: 1,
            failures: u64::from(outcome == b'x'),
            ..Counts::default()
        };
        window.record(Timestamp::from_millis(nth * apart_ms), counts);
        score(
            &window,
            TripReason::FailureRate,
            policy,
            Baseline::default(),
        )
        .failing
    })
}

#[test]
fn a_run_of_failures_soon_after_a_partial_onset_does_not_open_a_backend_that_is_alone() {
    let partial = "x..xxx..xx.x.xx.x..xxx.";
    assert!(!is_convicted(&format!("{partial}{}", "x".repeat(13)), 33));
    assert!(is_convicted(&format!("{partial}{}", "x".repeat(32)), 33));
    assert!(is_convicted("xxxxxx", 33), "a dead one opens at once");
}

#[test]
fn late_answers_of_a_dead_backend_that_is_alone_do_not_delay_its_opening() {
    assert!(is_convicted("x.x..x.xxxxxxx", 5));
}
