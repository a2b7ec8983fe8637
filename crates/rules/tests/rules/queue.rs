//! Tests `QueueMonitor` and `Limiter` with scripted request latencies.

use std::time::Duration;

use fleet_rules::{
    Timestamp,
    queue::{Limiter, LimiterInputs, QueueMonitor, QueueState},
    waits::Waits,
};

/// A simulated backend with a demand of ten requests per second.
struct Backend {
    monitor: QueueMonitor,
    limiter: Limiter,
    now: Timestamp,
    share: f64,
}

impl Backend {
    /// Creates a backend that has responded with a latency of `seconds` for a minute.
    fn usually(seconds: f64) -> Self {
        let now = Timestamp::from_millis(1000);
        let mut backend = Self {
            monitor: QueueMonitor::new(now),
            limiter: Limiter::default(),
            now,
            share: 1.0,
        };
        backend.answers(seconds, 60);
        backend
    }

    fn answers(&mut self, after: f64, lasts: u32) -> QueueState {
        self.run(after, lasts, |waits, wait| waits.answered.add(wait, 1))
    }

    fn is_left(&mut self, after: f64, lasts: u32) -> QueueState {
        self.run(after, lasts, |waits, wait| waits.left.add(wait, 1))
    }

    fn run(&mut self, after: f64, lasts: u32, end: impl Fn(&mut Waits, Duration)) -> QueueState {
        let wait = Duration::from_secs_f64(after);
        for _ in 0..10 * lasts {
            self.now = self.now + Duration::from_millis(100);
            let mut waits = Waits {
                wanted: 1,
                in_flight: (10.0 * after) as u64,
                confirmed: wait,
                ..Default::default()
            };
            end(&mut waits, wait);
            self.monitor.observe(&waits, self.now);
            let monitor = &mut self.monitor;
            let terms = LimiterInputs::default();
            self.share = self.limiter.share(monitor, &waits, &terms, self.now);
        }
        self.monitor.state()
    }
}

#[test]
fn a_backend_that_all_callers_leave_is_slow_though_they_wait_little_longer_than_usual() {
    let mut backend = Backend::usually(1.0);
    assert!(backend.is_left(2.9, 10).is_slow());
    assert!(backend.share < 0.5, "{}", backend.share);
}

#[test]
fn a_limit_ends_when_a_silent_backend_answers_all_with_errors_unless_requests_still_wait() {
    for still_wait in [0, 1] {
        let mut backend = Backend::usually(0.1);
        backend.is_left(2.9, 10);
        backend.run(0.1, 3, |waits, wait| {
            waits.failed.add(wait, 1);
            waits.waiting.add(Duration::from_secs(2), still_wait);
        });
        assert_eq!(backend.share < 1.0, still_wait > 0, "{}", backend.share);
    }
}

#[test]
fn a_backend_that_is_as_quick_as_before_its_stall_is_not_slow() {
    let mut backend = Backend::usually(1.0);
    backend.is_left(2.9, 10);
    let queue = backend.answers(1.0, 5);
    assert!(!queue.is_slow(), "{queue:?}");
}

#[test]
fn a_backend_keeps_its_share_after_a_stall_until_its_answers_are_overdue() {
    let mut backend = Backend::usually(1.0);
    backend.is_left(2.9, 10);
    let first = backend.now + Duration::from_millis(100);
    let mut waits = Waits::default();
    waits.answered.add(Duration::from_secs(1), 1);
    let monitor = &mut backend.monitor;
    let terms = LimiterInputs::default();
    monitor.observe(&waits, first);
    backend.limiter.share(monitor, &waits, &terms, first);
    backend.now = first;
    backend.run(1.0, 1, |_, _| {});
    assert_eq!(backend.share, 1.0);
    backend.is_left(2.9, 5);
    assert!(backend.share < 0.5, "{}", backend.share);
}

#[test]
fn long_polls_that_end_without_an_answer_are_not_slow() {
    let mut backend = Backend::usually(12.0);
    assert!(!backend.is_left(30.0, 20).is_slow());
    assert_eq!(backend.share, 1.0);
}

#[test]
fn a_region_loses_callers_if_a_tenth_leave_but_not_if_two_do() {
    let home = Backend::usually(0.1).monitor.state();
    let after_leavers = |leavers: u32| {
        let mut far = Backend::usually(0.4);
        for _ in 0..leavers {
            let mut waits = Waits::default();
            waits.left.add(Duration::from_millis(300), 1);
            far.monitor.observe(&waits, far.now);
            far.answers(0.4, 1);
        }
        far.monitor.state()
    };
    assert!(!after_leavers(2).loses_callers_of(&home));
    assert!(after_leavers(20).loses_callers_of(&home));
    assert!(!after_leavers(20).loses_callers_of(&after_leavers(20)));
}

#[test]
fn a_long_queue_hardly_changes_the_usual_latency() {
    let queue = Backend::usually(0.2).answers(20.0, 60);
    assert!(queue.is_slow() && queue.usual < 0.35, "{queue:?}");
}

#[test]
fn a_region_that_has_been_idle_for_a_while_is_not_judged_by_its_last_queue() {
    let home = Backend::usually(0.1).answers(1.0, 5);
    let mut standby = Backend::usually(0.1);
    let mut queue = standby.answers(5.0, 5);
    assert!(!queue.can_replace(&home, true));
    for second in 1..=90 {
        let now = standby.now + Duration::from_secs(second);
        queue = standby.monitor.observe(&Waits::default(), now);
    }
    assert!(queue.can_replace(&home, true), "{queue:?}");
}

#[test]
fn a_standby_is_loaded_if_it_is_clearly_slower_than_other_regions_or_callers_leave() {
    for (elsewhere, here, is_loaded) in [(0.02, 0.2, false), (2.0, 2.0, false), (0.5, 1.0, true)] {
        let mut backend = Backend::usually(here);
        backend.monitor.expect(elsewhere);
        assert_eq!(backend.monitor.is_loaded(), is_loaded, "{here}");
        assert!(!backend.is_left(1.5 * here, 1).was_full, "{here}");
        assert!(backend.monitor.is_loaded(), "{here}");
    }
}

#[test]
fn the_silence_of_an_idle_backend_begins_with_its_next_request() {
    let mut backend = Backend::usually(0.02);
    let waits = Waits {
        in_flight: 1,
        confirmed: Duration::MAX,
        ..Default::default()
    };
    let mut is_slow_after = |millis| {
        let now = backend.now + Duration::from_millis(millis);
        backend.monitor.note_oldest(now - Duration::from_millis(10));
        backend.monitor.observe(&waits, now).is_slow()
    };
    assert!(!is_slow_after(1000));
    assert!(is_slow_after(2000), "the same request still waits");
}
