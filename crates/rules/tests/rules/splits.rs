//! Tests when a traffic split's target is rolled back, using seeded traffic from twenty agents.

use fleet_rules::{
    AgentId, Timestamp,
    split::{Outcomes, OutcomesByAgent, USER_GROUPS, UserGroups},
};

/// The total requests per second, of which the split target gets 5 %.
const RATE: u64 = 400;

/// Simulates a split for `seconds`. `fails` returns the failure rates of the original service and
/// the target, by agent and second. Returns the second of the rollback, and the target's failures
/// since it became worse.
fn rollback(seed: u64, seconds: u64, fails: impl Fn(usize, u64) -> [f64; 2]) -> Option<(f64, u32)> {
    rollback_beside(0.0, seed, seconds, fails)
}

/// Simulates a split like `rollback`, but one user sends the share `one_user` of the target's
/// requests, and all of those fail.
fn rollback_beside(
    one_user: f64,
    seed: u64,
    seconds: u64,
    fails: impl Fn(usize, u64) -> [f64; 2],
) -> Option<(f64, u32)> {
    let mut users = UserGroups::default();
    let mut dice = fastrand::Rng::with_seed(seed);
    let agents =
        Vec::from_iter((0..20).map(|nth| AgentId::new(&format!("a{nth}")).expect("a name")));
    let mut reporters = OutcomesByAgent::default();
    let mut failures = 0;
    for nth in 0..seconds * RATE {
        let agent = dice.usize(..20);
        let version = usize::from(dice.f64() < 0.05);
        let is_that_user = version == 1 && dice.f64() < one_user;
        let group = if is_that_user {
            3
        } else {
            dice.usize(..USER_GROUPS)
        };
        let shares = fails(agent, nth / RATE);
        let has_failed = is_that_user || dice.f64() < shares[version];
        failures += u32::from(has_failed && version == 1 && shares[1] > shares[0]);
        let mut new = [Outcomes::default(); 2];
        new[version] = Outcomes::new([1.0, f64::from(u8::from(has_failed)), 0.0]);
        let now = Timestamp::from_millis(nth * 1000 / RATE);
        reporters.add(&agents[agent], new, now);
        users.add(
            std::iter::repeat_n(Outcomes::default(), group).chain([new[1]]),
            now,
        );
        if has_failed
            && reporters
                .all()
                .verdict_without(&users.worst(now), &reporters.worst(), now)
                .is_some()
        {
            return Some((nth as f64 / RATE as f64, failures));
        }
    }
    None
}

#[test]
fn a_target_that_breaks_is_rolled_back_within_two_seconds_and_twenty_failures() {
    for seed in 0..50 {
        for (onset, usual) in [(0, 0.0), (20, 0.0), (20, 0.01)] {
            let fails = |_, second| [usual, if second < onset { usual } else { 1.0 }];
            let (at, failures) = rollback(seed, 30, fails).expect("it is rolled back");
            assert!(
                at < onset as f64 + 2.0 && failures <= 20,
                "seed {seed}: {at} s, {failures}"
            );
        }
    }
}

#[test]
fn a_target_that_fails_a_tenth_is_rolled_back_in_minutes() {
    for seed in 0..20 {
        assert!(
            rollback(seed, 180, |_, _| [0.01, 0.1]).is_some(),
            "seed {seed}"
        );
    }
}

#[test]
fn a_target_that_fails_like_its_sibling_stays_for_an_hour() {
    for seed in 0..2 {
        assert_eq!(rollback(seed, 3600, |_, _| [0.01; 2]), None, "seed {seed}");
        let shared_outages = |_, second| [if second % 60 < 5 { 0.9 } else { 0.01 }; 2];
        assert_eq!(rollback(seed, 600, shared_outages), None, "seed {seed}");
    }
}

#[test]
fn one_agent_with_a_broken_path_to_the_target_rolls_nothing_back() {
    for seed in 0..3 {
        let fails = |agent, _| [0.0, if agent == 0 { 1.0 } else { 0.0 }];
        assert_eq!(rollback(seed, 600, fails), None, "seed {seed}");
    }
}

#[test]
fn one_user_at_all_agents_neither_causes_a_rollback_nor_prevents_one() {
    for (seed, share) in (0..).zip([0.1, 0.5, 0.9]) {
        assert_eq!(
            rollback_beside(share, seed, 600, |_, _| [0.01; 2]),
            None,
            "{share}"
        );
        assert!(
            rollback_beside(share, seed, 20, |_, _| [0.01, 1.0]).is_some(),
            "{share}"
        );
    }
}
