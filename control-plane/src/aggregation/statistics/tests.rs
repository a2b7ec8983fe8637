//! Tests the limits on agents' reports and the statistics computed from them.

use std::time::Duration;

use fleet_rules::{
    AgentId, BackendName, BreakerPolicy, Counts, PopId, PopView, Timestamp, Window,
    evidence::Baseline,
    window::{LONGEST_REACH, reach},
};
use rampmeter_api::{convert::duration, v1};

use super::{Intake, Reporter, Statistics, intake::BUDGET};
use crate::store::ReplicaView;

const NOW: Timestamp = Timestamp::from_millis(1_000_000);

fn backend() -> BackendName {
    BackendName::parse("pay/east").expect("a valid name")
}

fn report(slots: Vec<v1::Slot>) -> v1::BackendReport {
    v1::BackendReport {
        backend: "pay/east".to_owned(),
        slots,
        ..v1::BackendReport::default()
    }
}

fn slot(age_ms: u32, requests: u32, failures: u32) -> v1::Slot {
    v1::Slot {
        age_ms,
        requests,
        failures,
        ..v1::Slot::default()
    }
}

fn record(figures: &Statistics, agent: &str, wire: v1::BackendReport, now: Timestamp) -> Intake {
    let agent = AgentId::new(agent).expect("a valid name");
    let pop = PopId::new("fra1").expect("a valid name");
    let report = v1::Report {
        sequence: 1,
        backends: vec![wire],
        ..v1::Report::default()
    };
    let reporter = Reporter {
        agent: &agent,
        pop: &pop,
        round_trip: Duration::ZERO,
    };
    figures.record(reporter, &report, Some(&[]), |name| *name == backend(), now)
}

fn view(figures: &Statistics, now: Timestamp) -> Option<ReplicaView> {
    figures.view(
        &backend(),
        &BreakerPolicy::default(),
        BreakerPolicy::default().window,
        Baseline::default(),
        Timestamp::default(),
        now,
    )
}

fn requests(figures: &Statistics, now: Timestamp) -> (u64, u64) {
    let view = view(figures, now).expect("activity");
    let total = view.fleet.pops[0].total.total_since(Timestamp::default());
    (total.requests, total.failures)
}

#[test]
fn ages_become_slots_of_the_stores_clock() {
    let figures = Statistics::default();
    let slots = vec![slot(500, 3, 1), slot(0, 2, 0)];
    let intake = record(&figures, "a", report(slots), NOW);
    assert_eq!(intake.urgent, [backend()]);
    let view = self::view(&figures, NOW).expect("activity");
    let placed: Vec<_> = view.fleet.pops[0]
        .total
        .slots()
        .map(|(i, c)| (i * 20, c.requests))
        .collect();
    assert_eq!(placed, [(999_500, 3), (1_000_000, 2)]);
}

#[test]
fn success_is_not_urgent() {
    let figures = Statistics::default();
    let first = record(&figures, "a", report(vec![slot(0, 9, 0)]), NOW);
    assert_eq!((first.woken.len(), first.urgent.len()), (1, 0));
    let second = record(&figures, "b", report(vec![slot(0, 9, 0)]), NOW);
    assert_eq!(second, Intake::default());
}

#[test]
fn an_unknown_backend_is_counted_and_the_rest_is_kept() {
    let figures = Statistics::default();
    let strange = v1::BackendReport {
        backend: "no/where".to_owned(),
        ..report(vec![slot(0, 1, 1)])
    };
    let intake = record(&figures, "a", strange, NOW);
    assert_eq!(
        (intake.unknown.count, intake.unknown.first.as_str()),
        (1, "no/where")
    );
    assert!(intake.urgent.is_empty());
    record(&figures, "a", report(vec![slot(0, 4, 0)]), NOW);
    assert_eq!(requests(&figures, NOW), (4, 0));
}

#[test]
fn failures_are_never_more_than_requests() {
    let figures = Statistics::default();
    let intake = record(&figures, "a", report(vec![slot(0, 2, 7)]), NOW);
    assert_eq!(intake.cut.count, 1);
    assert_eq!(requests(&figures, NOW), (2, 2));
}

#[test]
fn an_absurd_count_is_cut_however_often_it_is_claimed() {
    let figures = Statistics::default();
    for _ in 0..10 {
        let slots = (0..=500)
            .map(|age| slot(age * 20, u32::MAX, u32::MAX))
            .collect();
        let intake = record(&figures, "a", report(slots), NOW);
        assert!(intake.cut.count > 0);
    }
    let (requests, failures) = requests(&figures, NOW);
    assert!(
        requests <= BUDGET && failures <= requests,
        "{requests} {failures}"
    );
}

#[test]
fn a_slot_older_than_the_window_is_cut() {
    let figures = Statistics::default();
    let intake = record(
        &figures,
        "a",
        report(vec![slot(10_001, 5, 5), slot(10_000, 1, 0)]),
        NOW,
    );
    assert_eq!(intake.cut.count, 1);
    assert!(
        intake.cut.first.contains("age_ms 10001"),
        "{}",
        intake.cut.first
    );
    assert_eq!(requests(&figures, NOW).0, 1);
}

#[test]
fn an_agent_that_left_is_forgotten_with_its_evidence() {
    for (requests, kept) in [(40, Duration::from_secs(10)), (1, LONGEST_REACH)] {
        let figures = Statistics::default();
        record(&figures, "a", report(vec![slot(0, requests + 1, 1)]), NOW);
        assert!(view(&figures, NOW + kept).is_some());
        assert_eq!(view(&figures, NOW + kept + Duration::from_secs(1)), None);
    }
}

#[test]
fn demand_makes_candidates_the_busiest_first_and_fades() {
    let figures = Statistics::default();
    for (agent, demand) in [("a", 2), ("b", 9), ("idle", 0)] {
        let wire = v1::BackendReport {
            demand,
            idempotent_demand: demand,
            ..report(Vec::new())
        };
        record(&figures, agent, wire, NOW);
    }
    let names = |now| {
        let candidates = figures.candidates(&backend(), now);
        candidates
            .iter()
            .map(|c| c.agent.as_str().to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(names(NOW), ["b", "a"]);
    assert!(names(NOW + Duration::from_secs(3)).is_empty());
    let quiet = |s| {
        figures
            .quiet_candidates(&backend(), NOW + Duration::from_secs(s))
            .len()
    };
    assert_eq!([0, 3, 11].map(quiet), [0, 2, 0]);
}

#[test]
fn the_longest_retry_after_of_late_counts_up_to_its_cap() {
    let figures = Statistics::default();
    for seconds in [7, 100_000, 3] {
        let wire = v1::BackendReport {
            max_retry_after: Some(duration(Duration::from_secs(seconds))),
            ..report(vec![slot(0, 1, 0)])
        };
        record(&figures, "a", wire, NOW);
    }
    let held = view(&figures, NOW).expect("activity").max_retry_after;
    assert_eq!(held, Some(Duration::from_secs(300)));
}

fn rejections(throttle: u64, ramp: u64, limit: u64) -> Option<v1::Rejections> {
    Some(v1::Rejections {
        throttle,
        ramp,
        limit,
        open: 7,
        ..v1::Rejections::default()
    })
}

#[test]
fn demand_by_priority_is_shown_per_second_and_an_old_agents_is_normal() {
    let figures = Statistics::default();
    let directed = v1::ByPriority {
        critical: 90.0,
        low: 10.0,
        ..v1::ByPriority::default()
    };
    let wire = v1::BackendReport {
        demand: 100,
        directed: Some(directed),
        ..report(Vec::new())
    };
    record(&figures, "new", wire, NOW);
    let old = v1::BackendReport {
        demand: 50,
        ..report(Vec::new())
    };
    let intake = record(&figures, "old", old, NOW);
    assert_eq!(intake.cut.count, 0);
    // On an exact second boundary, the buckets hold nine full seconds and none of the tenth.
    let directed = view(&figures, NOW).expect("activity").directed;
    assert_eq!(directed.0.map(|rate| rate * 9.0), [90.0, 0.0, 50.0, 10.0]);
}

#[test]
fn what_was_taken_is_what_completed_without_overload() {
    let figures = Statistics::default();
    let overloaded = v1::Slot {
        overloads: 40,
        ..slot(0, 100, 10)
    };
    record(&figures, "a", report(vec![overloaded]), NOW);
    assert_eq!(view(&figures, NOW).expect("activity").accepted, 6.0);
}

#[test]
fn only_what_the_throttle_the_ramp_and_limits_refused_is_metered() {
    let figures = Statistics::default();
    for (agent, limit) in [("a", 4), ("b", 9)] {
        let wire = v1::BackendReport {
            demand: 100,
            rejections: rejections(20, 10, limit),
            ..report(Vec::new())
        };
        let intake = record(&figures, agent, wire, NOW);
        assert_eq!(intake.cut.count, 0);
    }
    let throttled = view(&figures, NOW).expect("activity").throttled;
    let total = throttled.total_since(Timestamp::default());
    assert_eq!(
        (total.requests, total.overloads),
        (64, 4),
        "and no limit of the busiest agent"
    );
}

#[test]
fn absurd_claims_of_demand_and_refusals_are_cut() {
    let figures = Statistics::default();
    let many = v1::ByPriority {
        critical: 3e18,
        high: 1e18,
        ..v1::ByPriority::default()
    };
    let negative = v1::ByPriority {
        low: -1.0,
        ..v1::ByPriority::default()
    };
    for directed in [many, negative] {
        let wire = v1::BackendReport {
            demand: 100,
            directed: Some(directed),
            rejections: rejections(u64::MAX, u64::MAX, u64::MAX),
            ..report(Vec::new())
        };
        let intake = record(&figures, "a", wire, NOW);
        assert!(intake.cut.count >= 2, "{intake:?}");
    }
    let view = self::view(&figures, NOW).expect("activity");
    assert_eq!(
        view.directed.0.map(|r| (r * 9.0).round()),
        [75.0, 25.0, 0.0, 0.0]
    );
    let throttled = view.throttled.total_since(Timestamp::default());
    assert_eq!(throttled.requests, 200, "no more than was wanted");
    for _ in 0..10 {
        let wire = v1::BackendReport {
            demand: u64::MAX,
            rejections: rejections(u64::MAX, 0, 0),
            ..report(Vec::new())
        };
        record(&figures, "a", wire, NOW);
    }
    let view = self::view(&figures, NOW).expect("activity");
    let throttled = view.throttled.total_since(Timestamp::default());
    assert!(throttled.requests <= BUDGET, "{}", throttled.requests);
}

#[test]
fn what_gateways_do_about_a_backend_by_themselves_adds_up() {
    let figures = Statistics::default();
    for (agent, queue_depth, local_state) in [
        ("a", 3, v1::BreakerState::Open),
        ("b", 4, v1::BreakerState::Closed),
    ] {
        let wire = v1::BackendReport {
            retries: 10,
            client_gone: 20,
            queue_depth,
            local_state: local_state.into(),
            ..report(vec![slot(0, 100, 0)])
        };
        record(&figures, agent, wire, NOW);
    }
    let view = self::view(&figures, NOW).expect("activity");
    assert_eq!((view.queued, view.open_locally), (7, 1));
    // The rates are in thousandths of a request per second, averaged over ten seconds.
    assert_eq!((view.retries_milli, view.client_gone_milli), (2_000, 4_000));
}

/// An agent's index, the pause before its report and the report's age in milliseconds, and a number
/// that selects whether the agent leaves, fails or succeeds.
type RandomStep = (usize, u64, u32, u32);

fn random_steps() -> impl proptest::strategy::Strategy<Value = Vec<RandomStep>> {
    proptest::collection::vec((0..4_usize, 100..3000_u64, 0..2500_u32, 0..12_u32), 1..60)
}

/// Checks two optimisations against a full recomputation: lazy compaction of windows without
/// failures, and incremental per-POP totals.
fn compare_with_recomputation(steps: Vec<RandomStep>) {
    let agents = ["a", "b", "c", "d"].map(|name| AgentId::new(name).expect("a name"));
    let figures = Statistics::default();
    let policy = BreakerPolicy::default();
    let mut windows: [Window; 4] = Default::default();
    let mut now = NOW;
    for (agent, pause, age, kind) in steps {
        // Advance in whole tenths of a second, so that an agent and its last time slot expire
        // together.
        now = now + Duration::from_millis(pause / 100 * 100);
        if kind == 0 {
            figures.forget(&agents[agent]);
            windows[agent] = Window::default();
        } else {
            let failures = u32::from(kind < 3);
            record(
                &figures,
                agents[agent].as_str(),
                report(vec![slot(age, 2, failures)]),
                now,
            );
            let counts = Counts {
                requests: 2,
                failures: failures.into(),
                ..Counts::default()
            };
            windows[agent].record(now - Duration::from_millis(age.into()), counts);
        }
        let kept = reach(windows.iter(), policy.window, now);
        for window in &mut windows {
            window.compact(now, kept);
        }
        let Some(pop) = view(&figures, now).and_then(|mut view| view.fleet.pops.pop()) else {
            assert!(windows.iter().all(Window::is_empty));
            continue;
        };
        let all = agents.iter().zip(&windows);
        let since = Timestamp::default();
        let anew = PopView::of_agents(pop.pop, all, &policy, Baseline::default(), since);
        assert_eq!(
            (pop.agents, pop.total, pop.worst),
            (anew.agents, anew.total, anew.worst)
        );
    }
}

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config::with_cases(32))]

    #[test]
    fn a_view_is_the_same_as_one_of_all_windows_summed_anew(steps in random_steps()) {
        compare_with_recomputation(steps);
    }
}

proptest::proptest! {
    #[test]
    #[ignore = "slow: .ci/slow runs this test"]
    fn a_view_is_the_same_as_one_of_all_windows_summed_anew_in_many_cases(steps in random_steps()) {
        compare_with_recomputation(steps);
    }
}
