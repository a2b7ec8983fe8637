use std::assert_matches;

use super::{
    fleet::{Change, Context, Kinds, turn},
    *,
};
use crate::BreakerPolicy;

const READS: u32 = 1001;
const WRITES: u32 = 1002;

fn at(nth: u64) -> Timestamp {
    Timestamp::from_millis(1_000_000 + 20 * nth)
}

/// Returns a request of a site with 40 URLs, of which 1 to 10 are writes, 7 endpoints and 13 agents.
fn request(nth: u64, fails: impl Fn(&Outcome) -> bool) -> Outcome {
    let url = 1 + nth * 17 % 40;
    let mut outcome = Outcome {
        url,
        group: if url <= 10 { WRITES } else { READS },
        endpoint: 1 + nth % 7,
        agent: 1 + nth % 13,
        client: nth,
        end: End::Served,
    };
    if fails(&outcome) {
        outcome.end = End::Failed;
    }
    outcome
}

/// Runs the rule for 2,000 requests. Returns the kinds that moved, and the number of failures.
fn moved(is_fleet: bool, elsewhere: &[u64], of: impl Fn(u64) -> Outcome) -> (Vec<u64>, usize) {
    let (mut evidence, mut moved, mut failures) = (Evidence::default(), Vec::new(), 0);
    for (nth, outcome) in (0..2000).map(|nth| (nth, of(nth))) {
        if outcome.kinds().iter().any(|kind| moved.contains(kind)) {
            continue;
        }
        evidence.add(&outcome, at(nth));
        if outcome.end.is_failure() && failures < 200 {
            failures += 1;
            let rule = Rule {
                policy: &BreakerPolicy::default(),
                elsewhere,
                fleet: is_fleet.then_some(at(nth)),
            };
            moved.extend(evidence.take_failing(&rule).iter().map(|one| one.kind));
        }
    }
    assert!(evidence.kinds.len() <= 2 * evidence.failures.len());
    moved.sort_unstable();
    (moved, failures)
}

#[test]
fn failing_urls_do_not_shield_each_other() {
    for is_fleet in [false, true] {
        let of = |nth| request(nth, |one| (11..=18).contains(&one.url));
        assert_eq!(moved(is_fleet, &[], of), (Vec::from_iter(11..=18), 40));
    }
}

#[test]
fn failing_writes_move_together_even_if_no_path_repeats() {
    let of = |nth| Outcome {
        url: 10_000 + nth,
        ..request(nth, |one| one.group == WRITES)
    };
    assert_eq!(moved(true, &[], of), (vec![WRITES.into()], 10));
}

#[test]
fn failures_of_the_whole_backend_or_of_one_endpoint_move_nothing() {
    let faults: [fn(&Outcome) -> bool; 6] = [
        |_| true,
        |one| one.client % 11 < 9,
        |one| one.client % 11 < 6,
        |one| one.client % 11 < 3,
        |one| one.client < 170 || one.client == 190,
        |one| one.endpoint == 1,
    ];
    for (nth, fails) in faults.into_iter().enumerate() {
        assert_eq!(moved(false, &[], |n| request(n, fails)).0, [0; 0], "{nth}");
    }
}

#[test]
fn one_agent_client_or_endpoint_does_not_move_a_url_for_the_fleet() {
    let sources: [fn(&mut Outcome); 3] = [
        |one| one.agent = 1,
        |one| one.client = 1,
        |one| one.endpoint = 1,
    ];
    for only in sources {
        let of = |nth| {
            let mut outcome = request(nth, |one| one.url == 11);
            if outcome.end.is_failure() {
                only(&mut outcome);
            }
            outcome
        };
        assert_eq!(moved(true, &[], of).0, [0; 0]);
    }
    let behind_one_proxy = |nth| Outcome {
        client: 1,
        endpoint: 1,
        ..request(nth, |one| one.url == 11)
    };
    assert_eq!(moved(true, &[], behind_one_proxy).0, [11]);
}

#[test]
fn a_standby_without_other_requests_gives_back_a_kind_that_fails_there_too() {
    let of = |nth| Outcome {
        url: 11,
        ..request(nth, |_| true)
    };
    assert_eq!(moved(true, &[], of).0, [0; 0]);
    assert_eq!(moved(true, &[11], of), (vec![11], 3));
}

fn update(kinds: &mut Kinds, nth: u64, failures: u32, outcomes: &[Outcome]) -> Vec<Change> {
    let context = Context {
        policy: &BreakerPolicy::default(),
        elsewhere: &[],
        agents: 13,
        delay: Duration::from_millis(300),
        now: at(nth),
    };
    kinds.update(failures, outcomes, &context)
}

#[test]
fn the_fleet_moves_a_url_tests_it_after_each_pause_and_lets_it_return() {
    let (mut kinds, mut failures, mut changes) = (Kinds::default(), 0, Vec::new());
    for nth in 0..4000 {
        let outcome = request(nth, |one| one.url == 11 && nth < 2500);
        if kinds
            .moves()
            .iter()
            .any(|one| one.kind == outcome.url && at(nth) < one.test_at)
        {
            continue;
        }
        let failed = u32::from(outcome.end.is_failure());
        failures += failed;
        let traced = kinds.is_traced().then_some(outcome);
        changes.extend(update(&mut kinds, nth, failed, traced.as_slice()));
    }
    assert_matches!(changes[..], [Change::Moved(_), Change::Served(_)]);
    assert_eq!(failures, 3 + 5 + 1);
    assert!(!kinds.is_traced());
}

#[test]
fn the_fleet_adopts_the_move_of_two_agents_unless_the_others_are_served() {
    for (served, moves) in [(0, 1), (20, 0)] {
        let of = |nth, end| Outcome {
            url: 11,
            agent: nth % 2,
            end,
            ..request(nth, |_| false)
        };
        let mut kinds = Kinds::default();
        let moved = Vec::from_iter((0..10).map(|nth| of(nth, End::MovedUrl)));
        assert_eq!(update(&mut kinds, 0, 10, &moved), []);
        let served = Vec::from_iter((0..served).map(|nth| of(nth, End::Served)));
        assert_eq!(update(&mut kinds, 20, 0, &served).len(), moves);
        assert_eq!(
            update(&mut kinds, 4000, 0, &[]).len(),
            moves,
            "it is unused"
        );
    }
}

#[test]
fn steady_errors_are_rarely_traced() {
    let mut kinds = Kinds::default();
    let traced = (0..3000).filter(|step| {
        update(&mut kinds, 5 * step, u32::from(step % 20 == 0), &[]);
        kinds.is_traced()
    });
    assert!(traced.count() <= 300);
}

#[test]
fn the_first_turn_to_test_goes_to_about_one_agent() {
    for agents in [2, 2000] {
        let turns = (0..agents).map(|nth| turn((f64::from(nth) + 0.5) / f64::from(agents), agents));
        assert_eq!(turns.filter(Duration::is_zero).count(), 1);
    }
}
