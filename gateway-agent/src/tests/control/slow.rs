//! Tests that slow requests, and requests whose client gave up, are counted immediately and exactly
//! once.

use std::assert_matches;
use std::rc::Rc;

use agent_core::admit::latency::request_class::RequestClass;
use tokio::time::Instant as Tick;

use super::*;
use crate::backend::{
    exchange::SendingPermit,
    header_timeout::{Alarm, Wait},
    upload::Progress,
};

/// Returns an agent whose backend has served 50 requests in 100 ms each, which establishes its
/// baseline latency.
fn known() -> Rig {
    let mut rig = Rig::connected();
    for _ in 0..50 {
        take(&mut rig, millis(100));
    }
    reported(&mut rig);
    rig
}

/// Returns the number of slow requests, including those not reported yet.
fn slow_by_now(rig: &Rig) -> u64 {
    let shards = rig.backend_state().backend.shards.iter();
    let counts = shards.map(|shard| shard.recorder.read().slow());
    counts.sum()
}

/// Simulates one successful request with the latency `took`.
fn take(rig: &mut Rig, took: Duration) {
    let mut permit = rig.ask(true).expect("admitted");
    permit.answered(took);
    permit.finish(OutcomeClass::Success, None);
    rig.pass(millis(20));
}

/// Returns the reported numbers of requests, failures and slow requests, counting each request
/// once.
fn reported(rig: &mut Rig) -> (u32, u32, u32) {
    rig.pass(secs(1));
    let reports = rig.reports();
    let slots = reports.iter().flat_map(|report| &report.slots);
    slots.fold((0, 0, 0), |(requests, failures, slow), slot| {
        let once = |ended: u32| ended + slot.overdue - slot.late;
        (
            requests + once(slot.requests),
            failures + slot.failures,
            slow + once(slot.slow_calls),
        )
    })
}

#[test]
fn a_call_is_slow_that_takes_much_longer_than_usual() {
    let mut rig = known();
    for (took, slow) in [(100, 0), (250, 0), (500, 1), (2000, 1)] {
        take(&mut rig, millis(took));
        assert_eq!(reported(&mut rig), (1, 0, slow), "{took} ms");
    }
    let mut never = Rig::with(", slow_call_factor: 0");
    let mut typed = Rig::with(", slow_call_duration: 1s");
    for rig in [&mut never, &mut typed] {
        rig.connect();
        for _ in 0..50 {
            take(rig, millis(100));
        }
        take(rig, millis(900));
        assert_eq!(rig.count(Tally::Slow), 0);
        take(rig, millis(1900));
    }
    assert_eq!((never.count(Tally::Slow), typed.count(Tally::Slow)), (0, 1));
}

#[test]
fn usual_latencies_are_forgotten_with_the_backend() {
    let mut rig = known();
    let backend = rig.backend_state().backend.clone();
    let usual = || backend.shards[0].usual(&RequestClass::default());
    assert!(usual().is_some());
    let text = FleetText::read(2, fleet("").replace("us-east", "us-west"));
    let now = rig.now();
    let installed = rig
        .control
        .install_text(ConfigSource::ControlPlane, text, now);
    installed.expect("a good configuration");
    assert!(usual().is_none());
}

#[test]
fn how_long_requests_took_and_usually_take_is_reported() {
    let mut rig = known();
    take(&mut rig, millis(100));
    take(&mut rig, millis(700));
    rig.pass(secs(1));
    let reports = rig.reports();
    let took: u64 = reports.iter().map(|report| report.took_us).sum();
    let usual: u64 = reports.iter().map(|report| report.usual_us).sum();
    assert_eq!(took, 800_000);
    assert!((180_000..220_000).contains(&usual), "{usual}");
}

#[test]
fn an_overdue_call_counts_at_once_and_not_again_at_its_end() {
    for (class, reported_at_its_end) in [
        (OutcomeClass::Success, (0, 0, 0)),
        (FAILED, (0, 1, 0)),
        (OutcomeClass::ClientGone, (0, 0, 0)),
    ] {
        let mut rig = known();
        let permit = rig.ask(true).expect("admitted");
        assert_eq!(permit.owed_for(secs(1)), None);
        assert_eq!(reported(&mut rig), (1, 0, 1), "{class:?}");
        assert_eq!(permit.owed_for(secs(2)), None);
        permit.finish(class, None);
        assert_eq!(reported(&mut rig), reported_at_its_end, "{class:?}");
        assert_eq!(slow_by_now(&rig), 1);
    }
}

#[test]
fn a_url_that_always_takes_seconds_is_overdue_only_after_more() {
    let mut rig = Rig::connected();
    for _ in 0..50 {
        take(&mut rig, secs(2));
    }
    let permit = rig.ask(true).expect("admitted");
    let next = permit.owed_for(secs(1)).expect("it is known when to ask");
    assert!((millis(5300)..millis(6700)).contains(&next), "{next:?}");
    assert_eq!(slow_by_now(&rig), 0);
    assert_eq!(permit.owed_for(next), None);
    assert_eq!(slow_by_now(&rig), 1);
}

#[test]
fn a_browser_that_cancels_quickly_is_no_evidence() {
    for mut rig in [known(), Rig::connected()] {
        for _ in 0..20 {
            drop(rig.ask(true));
        }
        assert_eq!(reported(&mut rig), (0, 0, 0));
        assert_eq!(rig.count(Tally::ClientGone), 20);
    }
}

#[test]
fn callers_that_give_up_on_a_backend_without_any_answers_are_evidence() {
    let mut rig = Rig::connected();
    let one = rig.ask(true).expect("admitted");
    assert_eq!(one.owed_for(secs(1)), None);
    rig.pass(secs(3));
    drop(one);
    assert_eq!(reported(&mut rig), (1, 0, 1));
    assert_eq!(rig.count(Tally::Abandoned), 1);
    assert_eq!(rig.count(Tally::ClientGone), 0);
    // The backend responds to another request in the meantime, so this request is just expensive
    // and the backend is not at fault.
    let one = rig.ask(true).expect("admitted");
    one.owed_for(secs(1));
    rig.pass(secs(1));
    take(&mut rig, millis(5));
    rig.pass(secs(1));
    drop(one);
    assert_eq!(reported(&mut rig), (1, 0, 0));
    assert_eq!(rig.count(Tally::ClientGone), 1);
    let reports = rig.reports();
    assert!(reports.iter().all(|report| report.failures.is_none()));
}

#[test]
fn a_slow_trial_says_so_and_an_abandoned_one_failed() {
    use v1::TrialOutcome::{Failed, Returned, Succeeded};
    for (waits, class, outcome, slow) in [
        (millis(100), OutcomeClass::Success, Succeeded, false),
        (secs(2), OutcomeClass::Success, Succeeded, true),
        (secs(2), OutcomeClass::ClientGone, Failed, false),
        (millis(100), OutcomeClass::ClientGone, Returned, false),
    ] {
        let mut rig = known();
        rig.decide(half_open());
        rig.grant("l1");
        let mut permit = rig.ask(true).expect("a trial");
        if waits >= secs(1) {
            permit.owed_for(secs(1));
        }
        if class == OutcomeClass::Success {
            permit.answered(waits);
        }
        permit.finish(class, None);
        rig.pass(millis(20));
        let results = rig.sent().into_iter().filter_map(|message| match message {
            Up::TrialResult(result) => Some((result.outcome(), result.slow)),
            _ => None,
        });
        let results: Vec<_> = results.collect();
        assert_eq!(results, [(outcome, slow)], "{waits:?} {class:?}");
    }
}

fn wait(sending: &SendingPermit) -> Wait<'_> {
    Wait {
        limit: secs(10),
        since: Tick::now(),
        progress: Rc::new(Progress::new(true)),
        alarm: Alarm::default(),
        sending: Some(sending),
        lookout: None,
    }
}

#[tokio::test(start_paused = true)]
async fn a_region_that_hangs_is_found_out_a_second_later_and_its_caller_waits_on() {
    let rig = known();
    let sending = SendingPermit::whole(rig.ask(true).expect("admitted"));
    let started = Tick::now();
    let hanging = wait(&sending).header(std::future::pending::<()>());
    let watching = async {
        while slow_by_now(&rig) == 0 {
            tokio::time::sleep(millis(10)).await;
        }
        started.elapsed()
    };
    let ((answered, _), noticed) = tokio::join!(hanging, watching);
    assert!(
        (millis(1000)..millis(1050)).contains(&noticed),
        "{noticed:?}"
    );
    assert_eq!((answered, started.elapsed().as_secs()), (None, 10));
}

#[tokio::test(start_paused = true)]
async fn an_answer_that_came_while_the_agent_was_stopped_is_no_time_out() {
    let rig = known();
    let sending = SendingPermit::whole(rig.ask(true).expect("admitted"));
    let (answer, answered) = tokio::sync::oneshot::channel();
    let mut waiting = std::pin::pin!(wait(&sending).header(answered));
    let begun = tokio::time::timeout(millis(100), waiting.as_mut()).await;
    assert!(begun.is_err());
    // Simulate the agent being paused for 40 s. The timer then fires before the task that reads the
    // connection runs.
    tokio::time::advance(secs(40)).await;
    assert!(futures_util::poll!(waiting.as_mut()).is_pending());
    answer.send(()).expect("it is waited for");
    let (answered, alarm) = waiting.await;
    assert_matches!(answered, Some(Ok(())));
    assert!(
        alarm.overslept(Tick::now()),
        "its 40 s are not the backend's"
    );
    assert_eq!(slow_by_now(&rig), 0);
}

fn of_url(path: &str) -> RequestInfo {
    RequestInfo {
        kind: RequestClass::of("GET", path, Some(0)),
        client: path.len() as u64,
        ..RequestInfo::default()
    }
}

/// Sends a request for `path` and returns the region that it went to. The request fails if it is
/// `/broken` in us-east.
fn ask(rig: &mut Rig, path: &str) -> String {
    let permit = rig.info(&of_url(path)).expect("admitted");
    let region = rig
        .control
        .table
        .load()
        .backend(permit.backend())
        .name
        .clone();
    let broken = path == "/broken" && region.region() == "us-east";
    permit.finish(
        if broken {
            FAILED
        } else {
            OutcomeClass::Success
        },
        None,
    );
    rig.pass(millis(20));
    region.region().to_owned()
}

#[test]
fn one_bad_url_goes_elsewhere_and_takes_nobody_along() {
    let mut rig = Rig::of(two_regions());
    for _ in 0..5 {
        for path in ["/a", "/broken", "/b", "/c"] {
            assert_eq!(ask(&mut rig, path), "us-east", "{path}");
        }
    }
    ask(&mut rig, "/a");
    for _ in 0..20 {
        assert_eq!(ask(&mut rig, "/broken"), "us-west");
        assert_eq!(ask(&mut rig, "/a"), "us-east");
    }
    assert_eq!(rig.state(), StateName::Closed);
    // After the open period, one request tries the first region again.
    rig.pass(secs(10));
    assert_eq!(ask(&mut rig, "/broken"), "us-east");
    assert_eq!(ask(&mut rig, "/broken"), "us-west");
}

#[test]
fn without_another_region_a_bad_url_is_not_refused() {
    let mut rig = Rig::new();
    for _ in 0..20 {
        for path in ["/a", "/broken", "/b", "/c"] {
            assert_eq!(ask(&mut rig, path), "us-east", "{path}");
        }
    }
}

#[test]
fn a_failing_url_is_reported_with_its_failures() {
    let mut rig = Rig::connected();
    ask(&mut rig, "/a");
    for _ in 0..3 {
        ask(&mut rig, "/broken");
        ask(&mut rig, "/a");
    }
    rig.pass(secs(1));
    let reports = rig.reports();
    let accused = reports.iter().flat_map(|report| &report.accused);
    let urls = accused.filter(|accused| accused.kind() == v1::AccusedKind::Url);
    let broken = of_url("/broken").kind.url;
    let slots = urls.flat_map(|accused| {
        assert_eq!(accused.hash, broken);
        &accused.slots
    });
    let sum = slots.fold((0, 0), |sum, slot| {
        (sum.0 + slot.requests, sum.1 + slot.failures)
    });
    assert_eq!(sum, (3, 3));
}
