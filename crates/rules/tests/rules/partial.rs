//! Tests when a backend that fails some of its requests counts as failing.

use fleet_rules::{
    BreakerPolicy, Counts, Timestamp, TripReason, Window,
    evidence::{Baseline, score},
};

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
