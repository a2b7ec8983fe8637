//! Tests that a backend returning 503s is throttled only if reducing the load reduces the 503s.

use fleet_rules::{OutlierCandidate, OutlierKind, Window, breaker::StateName, outliers::group};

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
fn refusals_of_one_method_or_path_prefix_cost_others_nothing() {
    // A group that had nearly all of the traffic stands for the whole backend.
    for (level, share, is_tested) in [(0, 0.5, false), (1, 0.0, false), (1, 0.9, true)] {
        let mut backend = Loaded::new();
        backend.sheds_every = 2;
        backend.accused = Some(OutlierCandidate {
            kind: OutlierKind::Url,
            hash: group::hash(level, 7),
            window: Window::default(),
            share,
            share_of: 128,
        });
        let got = backend.run(10);
        assert_eq!(got.refused > 0, is_tested, "{level} {share}: {got:?}");
    }
}

#[test]
fn refusals_that_a_backend_only_passes_on_cost_others_nothing() {
    for every in [1, 2] {
        let mut backend = Loaded::new();
        backend.sheds_every = every;
        backend.fails_for_callee = true;
        assert_eq!(backend.run(10).refused, 0, "every {every}");
        assert!(backend.breaker.is_unrestricted(), "every {every}");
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

#[test]
fn a_backend_that_fails_its_excess_is_throttled_and_stays_in_use() {
    let mut backend = Loaded::new();
    (backend.sheds_with_errors, backend.has_standby) = (true, true);
    (backend.queue, backend.rate) = (1, 300.0);
    backend.run(3);
    // The higher demand lasts long enough to become the normal one.
    let got = backend.run(100);
    assert_eq!(backend.breaker.fleet.trips(), 0);
    assert!(got.served >= 9000 && got.shed <= 2000, "{got:?}");
}

#[test]
fn errors_that_do_not_fall_with_load_open_the_breaker_during_a_spike_too() {
    for (every, seconds) in [(1, 1), (2, 5)] {
        let mut backend = Loaded::new();
        (backend.sheds_with_errors, backend.has_standby) = (true, true);
        (backend.sheds_every, backend.rate) = (every, 150.0);
        backend.run(seconds);
        assert_eq!(
            backend.breaker.fleet.state(),
            StateName::Open,
            "every {every}"
        );
    }
}

#[test]
fn a_backend_that_dies_under_high_demand_opens_at_once() {
    let mut backend = Loaded::new();
    (backend.sheds_with_errors, backend.has_standby) = (true, true);
    (backend.rate, backend.takes) = (150.0, 10);
    backend.run(2);
    backend.sheds_every = 1;
    backend.run_ms(500);
    assert_eq!(backend.breaker.fleet.state(), StateName::Open);
}
