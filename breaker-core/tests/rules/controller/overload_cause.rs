//! Tests that a backend returning 503s is throttled only if reducing the load reduces the 503s.

use super::loaded::Loaded;

#[test]
fn a_backend_that_sheds_because_of_load_is_metered_and_let_go_within_two_seconds() {
    let mut backend = Loaded::new();
    backend.queue = 5;
    backend.rate = 300.0;
    backend.run(3);
    let got = backend.run(20);
    assert!(got.served >= 1950 && got.shed <= 300, "{got:?}");
    backend.workers = 40;
    backend.run(2);
    assert_eq!(backend.breaker.throttle, None);
}

#[test]
fn refusals_that_do_not_fall_with_load_cost_others_a_moment_at_most() {
    for every in [2, 3, 4, 10] {
        let mut backend = Loaded::new();
        backend.sheds_every = every;
        let got = backend.run(25);
        // Allow for two trial periods of the throttle, each rejecting 35 requests.
        assert!(got.refused <= 70, "every {every}: {got:?}");
        assert_eq!(backend.breaker.throttle, None);
    }
}

#[test]
fn a_crowd_is_metered_also_after_refusals_that_load_did_not_cause() {
    let mut backend = Loaded::new();
    backend.queue = 5;
    backend.sheds_every = 3;
    backend.run(10);
    backend.sheds_every = u64::MAX;
    backend.rate = 300.0;
    backend.run(4);
    assert!(backend.breaker.throttle.is_some());
}
