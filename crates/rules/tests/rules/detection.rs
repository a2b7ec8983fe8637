//! Measures how many requests reach a dead backend before the whole fleet stops sending, and tests
//! that broken agents do not open a healthy backend's breaker. Run with `--nocapture` to see the
//! measurements.

use fleet_rules::{
    PopId, Timestamp,
    breaker::{BreakerEvent, StateName},
    verdict::judge,
};

use crate::sim::{Fault, Micros, Setup, World, agent_id, ms, pop_id, secs};

const ONSET: Micros = secs(10);

fn dead_from(onset: Micros) -> Fault {
    Box::new(move |_, now| if now >= onset { 1.0 } else { 0.0 })
}

/// Returns the number of requests that reach a dead backend before all agents reject, and the
/// milliseconds from the first failure until then.
fn outage(setup: Setup) -> (usize, u64) {
    requests_reached(World::new(setup, dead_from(ONSET)))
}

fn requests_reached(mut world: World) -> (usize, u64) {
    world.run_until(ONSET);
    world.run_while(ONSET + secs(20), |w| !w.all_refuse());
    assert!(
        world.all_refuse(),
        "seed {}: never opened",
        world.setup.seed
    );
    let late = world
        .reached
        .iter()
        .map(|(at, _)| *at)
        .filter(|at| *at >= ONSET);
    let late: Vec<Micros> = late.collect();
    (late.len(), (world.now - late[0]) / 1000)
}

/// Returns the median and worst case over 101 seeds, for the requests that reached a dead backend
/// and for the milliseconds until all agents rejected.
fn figures(name: &str, setup: impl Fn(u64) -> Setup) -> [(usize, usize); 2] {
    let mut runs: Vec<(usize, u64)> = (1..=101).map(|seed| outage(setup(seed))).collect();
    runs.sort_unstable();
    let requests = (runs[50].0, runs[100].0);
    runs.sort_unstable_by_key(|(_, span)| *span);
    let span = (runs[50].1 as usize, runs[100].1 as usize);
    println!("{name}: {requests:?} requests, {span:?} ms (median, worst of 101)");
    [requests, span]
}

#[test]
fn a_dead_backend_gets_about_a_dozen_requests_from_the_whole_fleet() {
    let setup = |seed| Setup::even(seed, 20, 4, 200.0);
    let [(median, worst), (_, slowest)] = figures("20 agents, 4 POPs, 500s", setup);
    assert!(median <= 12, "median {median}");
    assert!(worst <= 25, "worst {worst}");
    assert!(slowest <= 250, "slowest {slowest} ms");
}

#[test]
fn where_nothing_is_metered_one_that_answers_503_to_everyone_gets_as_few() {
    let setup = |seed| {
        let mut setup = Setup::even(seed, 20, 4, 200.0);
        setup.overloads = true;
        setup.policy.overload_throttle = false;
        setup
    };
    let [(median, worst), (_, slowest)] = figures("20 agents, 4 POPs, 503s", setup);
    assert!(median <= 13, "median {median}");
    assert!(worst <= 25, "worst {worst}");
    assert!(slowest <= 250, "slowest {slowest} ms");
}

#[test]
fn where_overload_is_metered_it_is_opened_once_all_agents_have_reported() {
    let setup = |seed| Setup {
        overloads: true,
        ..Setup::even(seed, 20, 4, 200.0)
    };
    let [(median, worst), (_, slowest)] = figures("20 agents, 4 POPs, 503s, metered", setup);
    assert!(median <= 18, "median {median}");
    assert!(worst <= 40, "worst {worst}");
    assert!(slowest <= 300, "slowest {slowest} ms");
}

/// Before the outage, the backend rejects one request in a hundred as normal background noise.
#[test]
fn everyday_503s_do_not_put_off_the_decision_about_one_that_refuses_everything() {
    for (agents, pops, rate, most) in [(20, 4, 200.0, 30), (300, 20, 2000.0, 140)] {
        let everyday = |seed| {
            let mut setup = Setup::even(seed, agents, pops, rate);
            setup.overloads = true;
            let fault = |_, now| if now >= ONSET { 1.0 } else { 0.01 };
            requests_reached(World::new(setup, Box::new(fault))).0
        };
        let mut runs: Vec<_> = (1..=15).map(everyday).collect();
        runs.sort_unstable();
        println!(
            "{agents} agents, everyday 503s: {} and {} requests",
            runs[7], runs[14]
        );
        assert!(runs[7] <= most, "{agents} agents: median {}", runs[7]);
    }
}

/// The backend accepts a fixed number of requests each second and rejects the rest: only a few at
/// first, and eventually one in twenty.
#[test]
fn a_backend_with_a_quota_for_each_second_is_metered_and_not_opened() {
    for (seed, pops) in (1..=8).map(|seed| (seed, [4, 1][seed as usize % 2])) {
        let mut setup = Setup::even(seed, 20, pops, 1000.0);
        setup.overloads = true;
        let fault = |_, now: Micros| {
            let refuses_for = (now / secs(1) * ms(3)).min(ms(45));
            let refuses = now % secs(1) >= secs(1) - refuses_for;
            if refuses { 1.0 } else { 0.0 }
        };
        let opened = scopes_opened(&run(setup, secs(20), fault));
        assert!(opened.is_empty(), "seed {seed}: {opened:?}");
    }
}

/// Two agents' reports about the same moment arrive up to 60 ms apart.
#[test]
fn where_overload_is_metered_reports_that_take_their_time_do_not_put_it_off() {
    let setup = |seed| {
        let mut setup = Setup::even(seed, 20, 4, 200.0);
        setup.overloads = true;
        setup.network.delay_ms = (5, 65);
        setup
    };
    let [(median, worst), (_, slowest)] = figures("503s, metered, late reports", setup);
    assert!(median <= 40, "median {median}");
    assert!(worst <= 65, "worst {worst}");
    assert!(slowest <= 400, "slowest {slowest} ms");
}

#[test]
#[ignore = "slow: .ci/slow runs this test"]
fn small_and_large_fleets_decide_as_well() {
    for (agents, pops, rate, most) in [
        (1, 1, 200.0, 11),
        (5, 1, 200.0, 14),
        (6, 3, 200.0, 14),
        (300, 20, 200.0, 25),
        (300, 20, 2000.0, 90),
    ] {
        let name = format!("{agents} agents, {pops} POPs");
        let [(median, _), _] = figures(&name, |seed| Setup::even(seed, agents, pops, rate));
        assert!(median <= most, "{name}: median {median}");
    }
}

/// A canary version on one host per POP fails every request, while other hosts see 1 % of requests
/// fail.
#[test]
fn one_broken_agent_in_every_pop_convicts_nobody_else() {
    for seed in crate::seeds::up_to(5) {
        let fault = |agent, now| match agent {
            0..20 if now >= ONSET => 1.0,
            _ => 0.01,
        };
        let even = Setup::even(seed, 60, 20, 500.0);
        let mut some_alone = even.clone();
        // Five POPs have only one active host, so no other agent there can contradict its failures.
        let alone = |agent: &usize| *agent >= 20 && agent % 20 < 5;
        for agent in (0..60).filter(alone) {
            some_alone.weights[agent] = 0.0;
        }
        let opened = scopes_opened(&run(even, secs(25), fault));
        assert!(opened.is_empty(), "seed {seed}: {opened:?}");
        let opened = scopes_opened(&run(some_alone, secs(25), fault));
        assert!(
            opened.iter().all(Option::is_some),
            "seed {seed}: {opened:?}"
        );
    }
}

#[test]
fn less_than_half_of_the_pops_open_it_for_themselves_alone() {
    for seed in crate::seeds::up_to(10) {
        let fault = |agent: usize, now| match agent % 20 {
            0..8 if now >= ONSET => 1.0,
            _ => 0.01,
        };
        let world = run(Setup::even(seed, 100, 20, 1000.0), secs(30), fault);
        let opened = scopes_opened(&world);
        assert!(
            opened.iter().all(Option::is_some),
            "seed {seed}: {opened:?}"
        );
        assert_eq!(opened.len(), 8, "seed {seed}");
    }
}

fn run(setup: Setup, until: Micros, fault: impl Fn(usize, Micros) -> f64 + 'static) -> World {
    let mut world = World::new(setup, Box::new(fault));
    world.run_until(until);
    world
}

fn scopes_opened(world: &World) -> Vec<Option<PopId>> {
    let mut scopes: Vec<Option<PopId>> = world
        .transitions()
        .into_iter()
        .filter_map(|happening| match happening {
            BreakerEvent::Transition {
                pop,
                to: StateName::Open,
                ..
            } => Some(pop.clone()),
            _ => None,
        })
        .collect();
    scopes.sort();
    scopes.dedup();
    scopes
}

/// Returns a setup in which the `heavy` agents evenly split `share` of the traffic, and the other
/// agents split the rest.
fn skewed(seed: u64, heavy: &[usize], share: f64) -> Setup {
    let mut setup = Setup::even(seed, 20, 4, 200.0);
    let rest = (1.0 - share) / (20 - heavy.len()) as f64;
    setup.weights = vec![rest; 20];
    for agent in heavy {
        setup.weights[*agent] = share / heavy.len() as f64;
    }
    setup
}

#[test]
fn one_broken_agent_with_most_of_the_traffic_convicts_nobody_else() {
    for seed in crate::seeds::up_to(40) {
        let fault = |agent, now| match agent {
            7 if now >= ONSET => 1.0,
            _ => 0.01,
        };
        let world = run(skewed(seed, &[7], 0.6), secs(60), fault);
        assert!(
            scopes_opened(&world).is_empty(),
            "seed {seed}: {:#?}",
            world.transitions()
        );

        let verdict = judge(
            &world.view(),
            &world.setup.policy,
            Timestamp::default(),
            world.time(),
            Default::default(),
        )
        .0;
        let suspects: Vec<_> = verdict.evidence.suspects.iter().map(|s| &s.agent).collect();
        let confirmed = verdict
            .evidence
            .pops
            .iter()
            .any(|p| p.pop == pop_id(3) && p.votes_failing);
        assert!(
            suspects == [&agent_id(7)] || confirmed,
            "seed {seed}: {suspects:?}"
        );
    }
}

#[test]
fn two_broken_agents_in_different_pops_convict_nobody_else() {
    for seed in crate::seeds::up_to(40) {
        let fault = |agent, now| match agent {
            6 | 7 if now >= ONSET => 1.0,
            _ => 0.01,
        };
        let world = run(skewed(seed, &[6, 7], 0.8), secs(60), fault);
        assert!(
            scopes_opened(&world).is_empty(),
            "seed {seed}: {:#?}",
            world.transitions()
        );
    }
}

#[test]
fn a_broken_pop_is_opened_for_itself_alone() {
    for seed in crate::seeds::up_to(40) {
        let fault = |agent: usize, now| match agent % 4 {
            2 if now >= ONSET => 1.0,
            _ => 0.01,
        };
        let world = run(Setup::even(seed, 20, 4, 200.0), secs(30), fault);
        assert_eq!(scopes_opened(&world), [Some(pop_id(2))], "seed {seed}");
    }
}

/// Asserts that random failures at `rate` cause no state change in two minutes at 500 requests/s.
/// (This also holds for 100 seeds, or six million requests.)
fn noise_is_tolerated(rate: f64, seeds: u64) {
    for seed in crate::seeds::up_to(seeds) {
        let world = run(Setup::even(seed, 20, 4, 500.0), secs(120), move |_, _| rate);
        assert!(
            world.store.history.is_empty(),
            "seed {seed}: {:?}",
            world.transitions()
        );
        assert!(
            world.reached.len() > 55_000,
            "seed {seed}: {}",
            world.reached.len()
        );
    }
}

#[test]
fn one_percent_of_random_failures_changes_nothing() {
    noise_is_tolerated(0.01, 30);
}

#[test]
fn two_percent_of_random_failures_changes_nothing() {
    noise_is_tolerated(0.02, 10);
}
