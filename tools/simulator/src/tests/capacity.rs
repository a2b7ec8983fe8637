//! Tests that a sustained overload fails fast, and that the next overload starts from the measured capacity.

use super::*;

/// Sixteen workers need 100 ms for a request. They can serve 160 requests per second, and normally get half.
const FLEET: &str = "requests=even scale=1 endpoints=4 agents=4 pops=4 far=0 cap=160 rate=80 deadline=10 priorities=1";

#[test]
fn a_sustained_overload_rejects_at_once_and_keeps_the_workers_busy() {
    let stage = stage(&format!("flash {FLEET} peak=320 warm=10 lasts=20 end=30"));
    let score = Score::during(
        &stage,
        &Rampmeter.simulate(&stage, None).unwrap(),
        20.0..30.0,
    );
    assert!(
        score.refused_after < 100.0 && score.p99 < 550.0,
        "{score:?}"
    );
    assert!(
        score.good > 47.0 && score.by_priority[0] > 99.5,
        "{score:?}"
    );
}

#[test]
fn a_slow_backend_with_idle_workers_keeps_its_clients_although_they_retry_at_once() {
    let scenario =
        "cold times=7 lasts=16 requests=completions deadline=5.6 retries=3 rate=15 end=40 agents=2";
    let good = score(Rampmeter, scenario).good;
    assert!(good > 80.0, "{good}");
}

#[test]
fn the_endpoints_of_a_full_backend_are_not_ejected_in_turn() {
    let scenario = "over agents=16 cores=1 endpoints=2 cap=12 rate=7 peak=24 scale=5 requests=even deadline=5 \
                 priorities=1 warm=28 end=98";
    let good = score(Rampmeter, scenario).good;
    assert!(good > 46.0, "{good}");
}

/// Returns the scores of `scenario` with and without the remembered capacity.
fn with_and_without_memory(scenario: &str) -> [Score; 2] {
    ["", " off=limit.remembered"].map(|off| score(Rampmeter, &format!("{scenario}{off}")))
}

#[test]
fn critical_requests_wait_less_in_the_second_overload() {
    let scenario = format!("cold+again {FLEET} peak=320 times=4 1.lasts=8 end=53");
    let [with, without] = with_and_without_memory(&scenario);
    assert!(
        with.critical_p99 < 0.75 * without.critical_p99,
        "{with:?} {without:?}"
    );
}

#[test]
fn a_backend_that_has_grown_is_not_held_back() {
    let [with, without] = with_and_without_memory(
        "flash+again+resize scale=1 cap=60 rate=30 peak=100 1.lasts=10 end=55",
    );
    assert!(
        with.refused == 0.0 && with.p99 <= 1.1 * without.p99,
        "{with:?} {without:?}"
    );
}

#[test]
fn the_capacity_is_explained_and_outlasts_all_replicas() {
    let log = Log::default();
    Rampmeter
        .simulate(&stage("again+down 2.after=0 agents=3 end=75"), Some(&log))
        .unwrap();
    let lines = log.lines();
    let last = lines
        .iter()
        .rfind(|line| line.message.starts_with("explain: shop/east"))
        .unwrap();
    assert!(
        last.message
            .contains("Its capacity was measured in an overload on "),
        "{last:?}"
    );
}
