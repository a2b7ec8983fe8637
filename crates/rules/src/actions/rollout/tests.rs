//! Tests rollouts in randomly generated fleets, whose agents differ in load, traffic mix, error
//! rate and distance, and whose reports arrive late.

mod flow;
mod mix;
mod scenario;

use std::time::Duration;

use self::{
    flow::Harm,
    mix::Sort,
    scenario::{COMMIT, HARMS, QUIET, STAGE, START, Scenario},
};
use super::*;
use crate::Timestamp;

#[test]
fn at_most_two_of_200_harmless_changes_are_taken_back_although_half_meet_an_outage() {
    let first = std::env::var("FIRST_SEED").map_or(0, |seed| seed.parse().unwrap());
    let wrongly = Vec::from_iter((first..first + 200).filter_map(|seed| {
        let scenario = Scenario::harmless(seed);
        let (step, why) = scenario.rollback(seed)?;
        Some(format!("seed {seed}, step {step}: {why}: {scenario:?}"))
    }));
    println!("{} of 200 are rolled back: {wrongly:#?}", wrongly.len());
    assert!(wrongly.len() <= 2);
}

/// Returns a change that does `harm` to only one sort of request, at 100 requests/s in all.
fn selective(harm: Harm, only: Sort) -> Scenario {
    Scenario {
        harm: Some((harm, START)),
        only: Some(only),
        has_routes: true,
        timeout: matches!(harm, Harm::Own(Effect::Timeout)).then_some(Duration::from_secs(1)),
        ..Scenario::default()
    }
}

#[test]
fn the_loss_of_all_writes_exports_or_websockets_is_found() {
    for (harm, only) in [
        (Harm::Answers(ResponseClass::ClientError), Sort::Write),
        (Harm::Answers(ResponseClass::ClientError), Sort::WebSocket),
        (Harm::Answers(ResponseClass::ClientError), Sort::Export),
        (Harm::FailsInTrailers, Sort::Export),
        (Harm::Redirects, Sort::Write),
        (Harm::Own(Effect::Timeout), Sort::Export),
        (Harm::Own(Effect::TooLarge), Sort::Write),
        (Harm::Own(Effect::Respond), Sort::WebSocket),
    ] {
        let found = Vec::from_iter((0..20).map(|seed| {
            let rollback = selective(harm, only).rollback(seed);
            rollback.map(|(step, _)| (step - START) / 2)
        }));
        println!("{harm:?} for {only:?} is found after {found:?} s");
        assert!(found.iter().flatten().count() >= 18, "{harm:?} {only:?}");
    }
}

#[test]
fn a_quiet_services_failing_writes_do_not_pass_for_an_outage() {
    let found = (0..20).filter(|seed| {
        let scenario = Scenario {
            load: 0.1,
            ..selective(Harm::Answers(ResponseClass::Failed), Sort::Write)
        };
        scenario.rollback(*seed).is_some()
    });
    let found = found.count();
    assert!(found >= 18, "{found}");
}

#[test]
fn the_agents_own_responses_are_found_after_the_commit_although_the_routes_changed() {
    for seed in 0..6 {
        let scenario = Scenario {
            harm: Some((Harm::Own(Effect::Respond), COMMIT)),
            has_other_routes: true,
            ..selective(Harm::Own(Effect::Respond), Sort::Export)
        };
        let (_, why) = scenario.rollback(seed).unwrap();
        assert!(why.contains("a fixed response from the agent"), "{why}");
    }
}

#[test]
fn denying_one_small_client_causes_a_rollback_only_if_it_was_served_before() {
    for (seed, served_before) in (0..10).zip([true, false].into_iter().cycle()) {
        let scenario = Scenario {
            denied_client: Some(served_before),
            predicted: Some((Effect::Deny, false)),
            has_routes: true,
            load: 3.0,
            ..Scenario::default()
        };
        let rollback = scenario.rollback(seed);
        assert_eq!(rollback.is_some(), served_before, "{seed}: {rollback:?}");
    }
}

#[test]
fn the_agents_own_responses_cause_a_rollback_unless_they_are_confirmed() {
    for effect in Effect::ALL.into_iter().filter(|one| *one != Effect::Move) {
        for (seed, is_confirmed) in (0..6).zip([false, true].into_iter().cycle()) {
            let scenario = Scenario {
                only: (effect == Effect::Timeout).then_some(Sort::Export),
                predicted: Some((effect, is_confirmed)),
                ..selective(Harm::Own(effect), Sort::Read)
            };
            let rollback = scenario.rollback(seed);
            assert_eq!(
                rollback.is_none(),
                is_confirmed,
                "{seed}, {effect:?}: {rollback:?}"
            );
        }
    }
}

#[test]
fn a_new_client_that_the_agent_rejects_causes_no_rollback() {
    for (seed, effect) in (0..).zip([Effect::TooLarge, Effect::Quota, Effect::Unrouted]) {
        let scenario = Scenario {
            noisy_client: Some(Harm::Own(effect)),
            has_routes: true,
            ..Scenario::default()
        };
        assert_eq!(scenario.rollback(seed), None, "{effect:?}");
    }
}

#[test]
fn each_harm_is_found_within_seconds_also_by_a_fleet_of_one() {
    for (harm, words) in HARMS {
        for (seed, agents) in (0..10).zip([20, 1].into_iter().cycle()) {
            let scenario = Scenario {
                agents,
                harm: Some((harm, START)),
                ..Scenario::default()
            };
            let (step, why) = scenario.rollback(seed).unwrap();
            let seconds = (step - START) / 2;
            assert!(
                seconds <= 6 && why.contains("for s0") && why.contains(words),
                "{harm:?} after {seconds} s: {why}"
            );
        }
    }
}

#[test]
fn harm_to_a_quiet_service_is_found_once_all_agents_have_the_file() {
    let missed = Vec::from_iter((0..40).filter(|seed| {
        let scenario = Scenario {
            changed: QUIET..QUIET + 1,
            harm: Some((HARMS[*seed as usize % 3].0, START)),
            ..Scenario::default()
        };
        scenario
            .rollback(*seed)
            .is_none_or(|(step, _)| step > COMMIT + 2 * STAGE)
    }));
    assert!(missed.len() <= 2, "{missed:?}");
}

#[test]
fn rejections_after_the_commit_are_blamed_only_on_a_limit_that_was_not_meant_to_reject() {
    for (lowers_quota, allows_rejections, is_rolled_back) in [
        (true, false, true),
        (true, true, false),
        (false, false, false),
    ] {
        for seed in 0..10 {
            let scenario = Scenario {
                harm: Some((Harm::Answers(ResponseClass::Refused), COMMIT + 10)),
                lowers_quota,
                allows_rejections,
                ..Scenario::default()
            };
            assert_eq!(
                scenario.rollback(seed).is_some(),
                is_rolled_back,
                "{seed}: {scenario:?}"
            );
        }
    }
}

#[test]
fn one_client_causes_no_rollback_unless_it_is_the_only_one() {
    for (seed, (harm, _)) in (0..).zip(HARMS) {
        for clients in [1, 3, CLIENT_GROUPS] {
            let scenario = Scenario {
                clients,
                noisy_client: Some(harm),
                lowers_quota: true,
                ..Scenario::default()
            };
            let rollback = scenario.rollback(seed);
            assert_eq!(
                rollback.is_some(),
                clients == 1,
                "{scenario:?}: {rollback:?}"
            );
        }
    }
}

#[test]
fn a_failing_health_check_is_blamed_only_if_the_endpoints_serve_requests() {
    for (failing, is_rolled_back) in [(0.0, true), (1.0, false)] {
        let mut evaluator = StageEvaluator::default();
        let verdict = (0..10_u32).find_map(|second| {
            let mut evidence = Evidence::default();
            let service = evidence.services.entry("pay".to_owned()).or_default();
            service.criteria.fails_health_checks = true;
            service.staged.requests = 100.0 + f64::from(second);
            service.staged.failed = failing * f64::from(second);
            evaluator.verdict(&evidence, Timestamp::from_millis((1000 * second).into()))
        });
        assert_eq!(verdict.is_some(), is_rolled_back);
    }
}

#[test]
fn agents_that_vanish_condemn_a_file_unless_others_vanish_too() {
    for (vanished, expected) in [
        ([0, 1], true),
        ([1, 1], true),
        ([15, 1], false),
        ([3, 0], false),
    ] {
        let evidence = Evidence {
            agents: [19, 1],
            vanished,
            ..Evidence::default()
        };
        let mut judge = StageEvaluator::default();
        let verdicts = [0, 2000].map(|at| {
            judge
                .verdict(&evidence, Timestamp::from_millis(at))
                .is_some()
        });
        assert_eq!(verdicts, [false, expected], "{vanished:?}");
    }
}

#[test]
fn the_first_stage_has_the_least_busy_agent_that_the_change_is_about() {
    let agents = [
        ("idle", "a", 1.0, 0.0),
        ("busy", "b", 900.0, 90.0),
        ("fit", "c", 100.0, 20.0),
        ("other", "c", 120.0, 20.0),
    ];
    let agents = agents.map(|(name, pop, requests, affected)| Candidate {
        name: name.to_owned(),
        pop: pop.to_owned(),
        requests,
        affected,
    });
    assert_eq!(
        Stages::choose(&agents),
        Stages {
            agents: vec!["fit".to_owned()],
            pop: Some("c".to_owned())
        }
    );
    assert_eq!(Stages::choose(&agents[2..]).pop, None);
}

#[test]
fn a_latency_lies_in_its_bucket() {
    for took in [128, 191, 192, 1000, 77_777, 60_000_000].map(Duration::from_micros) {
        assert!(
            (bucket_start(bucket_of(took))..bucket_start(bucket_of(took) + 1)).contains(&took),
            "{took:?}"
        );
    }
}
