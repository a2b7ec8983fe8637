//! Tests how requests without a baseline of their own are judged.

use fleet_rules::{
    latency::{Learner, Response},
    traffic::{End, Method},
};

use super::*;
use crate::admit::latency::request_class::RequestClass;

fn kind(path: &str) -> RequestClass {
    RequestClass::of("GET", path, Some(0))
}

fn get(rig: &mut Rig, path: &str) -> Permit {
    rig.pass(millis(200));
    let info = RequestInfo {
        kind: kind(path),
        ..RequestInfo::default()
    };
    rig.info(&info).expect("admitted")
}

fn respond(rig: &mut Rig, path: &str, took: Duration) {
    let mut permit = get(rig, path);
    permit.answered(took);
    permit.finish(OutcomeClass::Success, None);
}

fn name(nth: u8) -> String {
    format!(
        "{}{}",
        char::from(b'a' + nth / 26),
        char::from(b'a' + nth % 26)
    )
}

/// Returns an agent that has served 30 different pages in 20 ms each.
fn with_pages() -> Rig {
    let mut rig = Rig::new();
    for nth in 0..30 {
        respond(&mut rig, &format!("/wiki/{}", name(nth)), millis(20));
    }
    rig
}

fn overdue(rig: &Rig) -> u64 {
    let shard = &rig.backend_state().backend.shards[0];
    shard.recorder.read().get(Tally::Overdue)
}

#[test]
fn new_paths_are_overdue_once_three_of_them_wait_and_nothing_is_served() {
    let mut rig = with_pages();
    let paths = ["/wiki/Paris", "/wiki/Rome", "/news/today"];
    let waiting = paths.map(|path| get(&mut rig, path));
    for permit in &waiting[..2] {
        assert_eq!(permit.owed_for(secs(1)), Some(millis(1250)));
        assert_eq!(permit.hangs(secs(1)), None);
    }
    assert_eq!(overdue(&rig), 0);
    for permit in waiting.iter().rev() {
        assert_eq!(permit.owed_for(millis(1250)), None);
        assert_eq!(permit.hangs(millis(1250)), Some(true));
    }
    assert_eq!(overdue(&rig), 3);
}

#[test]
fn one_new_path_that_waits_counts_once_against_its_endpoint_but_not_against_the_backend() {
    let mut rig = with_pages();
    let mut permit = get(&mut rig, "/wiki/Paris");
    let backend = rig.backend_state().backend.clone();
    let target = &backend.shared.addresses.targets()[0];
    permit.sending(target, 0, Method::Get, permit.started);
    for waited in [1000, 1250] {
        permit.owed_for(millis(waited));
    }
    let mut samples = Vec::new();
    backend.shards[0].samples.take(&mut samples);
    let ends = samples.iter().map(|sample| Some(sample.attempt?.end));
    assert_eq!(Vec::from_iter(ends), [Some(End::Overdue)]);
    assert_eq!(overdue(&rig), 0);
}

#[test]
fn long_polls_and_exports_are_not_overdue() {
    let wait_for = |rig: &mut Rig, paths: [&str; 3], is_busy| {
        let waiting = paths.map(|path| get(rig, path));
        if is_busy {
            respond(rig, "/wiki/Oslo", millis(20));
        }
        for permit in &waiting {
            permit.owed_for(secs(2));
        }
        assert_eq!(overdue(rig), 0, "{paths:?}");
    };
    let exports = ["/wiki/export", "/reports/sales", "/backup"];
    wait_for(&mut with_pages(), exports, true);
    wait_for(&mut with_pages(), ["/poll/a", "/poll/b", "/poll/c"], false);
    wait_for(&mut with_pages(), ["/a/poll", "/b/poll", "/c/poll"], false);
    // An export that has taken long before is not overdue even at an idle backend.
    let mut rig = with_pages();
    for path in exports {
        respond(&mut rig, path, secs(1));
        rig.pass(secs(60));
    }
    wait_for(&mut rig, exports, false);
}

#[test]
fn a_slowdown_does_not_become_the_baseline_of_a_new_path() {
    let mut rig = with_pages();
    for nth in 0..100 {
        respond(
            &mut rig,
            &format!("/wiki/New{}", name(nth % 8)),
            millis(150),
        );
    }
    rig.pass(millis(20));
    assert!(rig.count(Tally::Slow) > 70, "{}", rig.count(Tally::Slow));
}

#[test]
fn with_the_fleets_baselines_the_first_request_is_overdue() {
    let mut fleet = Learner::default();
    let response = Response::new(kind("/pay").keys(0, Method::default()), millis(20), false);
    for _ in 0..30 {
        fleet.add_from(&identity().pop, &response, 3.0, Timestamp::default());
    }
    let mut baselines = v1::Baselines::of(&fleet.baselines());
    baselines.backend = BACKEND.to_owned();
    baselines.version = 1;
    let mut rig = Rig::new();
    let first = get(&mut rig, "/pay");
    let now = rig.now();
    rig.control.take_baselines(&[baselines], now);
    assert_eq!(first.owed_for(secs(1)), None);
    assert_eq!(overdue(&rig), 1);
}
