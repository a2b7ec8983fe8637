//! Tests that the queue limiter rejects only requests that would be served too late.

use std::time::Duration;

use fleet_rules::{ByPriority, explain};

use super::loaded::Loaded;

#[test]
fn a_crowd_is_served_at_the_backends_capacity_and_all_are_admitted_when_it_has_left() {
    let mut backend = Loaded::new();
    backend.rate = 300.0;
    // Let the first clients give up, and the backend work through the requests sent until then.
    backend.run(18);
    let got = backend.run(20);
    assert!(got.served >= 1950 && got.late == 0, "{got:?}");
    let said = explain::queue(&backend.controller.queue());
    assert!(
        said.contains("clients give up after 2.9 s; the backend serves "),
        "{said}"
    );
    backend.rate = 50.0;
    backend.run(2);
    assert_eq!(backend.breaker.throttle, None);
}

#[test]
fn a_second_crowd_makes_hardly_anybody_late_as_callers_patience_is_known() {
    let mut backend = Loaded::new();
    for (rate, seconds) in [(300.0, 20), (50.0, 30)] {
        backend.rate = rate;
        backend.run(seconds);
    }
    backend.rate = 200.0;
    let got = backend.run(20);
    assert!(got.served >= 1850, "{got:?}");
}

#[test]
fn a_queue_that_callers_wait_out_refuses_nobody() {
    let mut backend = Loaded::new();
    backend.rate = 200.0;
    backend.patience = 60_000;
    assert_eq!(backend.run(20).refused, 0);
}

#[test]
fn callers_that_never_leave_wait_about_a_minute() {
    let mut backend = Loaded::new();
    backend.rate = 200.0;
    backend.patience = u64::MAX;
    backend.run(180);
    let got = backend.run(10);
    assert!(
        got.served >= 990 && (50_000..65_000).contains(&got.longest_ms),
        "{got:?}"
    );
}

#[test]
fn a_latency_target_keeps_the_queue_short_and_the_backend_busy() {
    let mut backend = Loaded::new();
    backend.rate = 200.0;
    backend.latency_target = Some(Duration::from_millis(500));
    backend.run(5);
    let got = backend.run(20);
    assert!(got.served >= 1950 && got.longest_ms <= 650, "{got:?}");
}

#[test]
fn a_latency_target_that_less_load_cannot_meet_is_given_up() {
    let mut backend = Loaded::new();
    backend.workers = usize::MAX;
    backend.takes = 1000;
    backend.latency_target = Some(Duration::from_millis(300));
    backend.run(10);
    assert_eq!(backend.run(30).refused, 0);
}

#[test]
fn idle_workers_are_never_metered_however_slow_or_bursty() {
    for (takes, rate) in [(2500, 50.0), (100, 2000.0), (2000, 500.0)] {
        let mut backend = Loaded::new();
        backend.workers = usize::MAX;
        backend.takes = takes;
        backend.rate = rate;
        assert_eq!(backend.run(20).refused, 0, "{takes} ms, {rate} a second");
    }
}

#[test]
fn requests_that_hang_beside_quick_ones_are_no_queue() {
    let mut backend = Loaded::new();
    backend.hanging = 100_000;
    backend.rate = 90.0;
    assert_eq!(backend.run(20).refused, 0);
}

#[test]
fn a_stall_that_callers_outlast_refuses_nobody_and_a_long_one_leaves_no_backlog() {
    let mut backend = Loaded::new();
    backend.stands_still = true;
    assert_eq!(backend.run(5).refused, 0);
    backend.run(55);
    backend.stands_still = false;
    // Without the throttle, the backlog from a one-minute stall would take another minute to clear.
    backend.run(8);
    let got = backend.run(5);
    assert_eq!((got.refused, got.late), (0, 0), "{got:?}");
}

#[test]
fn low_priority_is_refused_at_a_shorter_queue() {
    let longest = |directed| {
        let mut backend = Loaded::new();
        backend.rate = 150.0;
        backend.directed = ByPriority(directed);
        backend.run(30);
        backend.run(10).longest_ms
    };
    let alike = longest([0.0, 0.0, 150.0, 0.0]);
    let with_low = longest([0.0, 0.0, 50.0, 100.0]);
    assert!(with_low + 300 < alike, "{with_low} ms against {alike} ms");
}

#[test]
fn another_region_gets_what_would_wait_and_no_more_than_its_room() {
    for (room, moved) in [(f64::INFINITY, 950..1050), (30.0, 250..320)] {
        let mut backend = Loaded::new();
        backend.rate = 200.0;
        backend.patience = 60_000;
        backend.elsewhere.room = room;
        backend.run(5);
        let got = backend.run(10);
        assert!(
            moved.contains(&got.refused) && got.served >= 990,
            "{room}: {got:?}"
        );
    }
}
