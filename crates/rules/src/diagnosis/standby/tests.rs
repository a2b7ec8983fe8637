use std::collections::BTreeMap;

use super::{Reachability::*, *};

type Fleet = BTreeMap<PopId, BTreeSet<AgentId>>;

fn fleet(pops: usize, agents: usize) -> Fleet {
    let mut fleet = Fleet::new();
    for n in 0..agents {
        let pop = PopId::new(&format!("pop{}", n % pops)).expect("a name");
        let agent = AgentId::new(&format!("{pop}-{n}")).expect("a name");
        fleet.entry(pop).or_default().insert(agent);
    }
    fleet
}

/// Chooses the checkers of a region that is the home of `pop0`, and a standby of all other POPs.
fn checkers(fleet: &Fleet) -> Checkers<'_> {
    let callers = fleet.iter().map(|(pop, agents)| {
        let preference = usize::from(pop.as_str() != "pop0");
        Caller::new(pop, preference, agents.len(), Some(agents))
    });
    Checkers::choose("west", callers.collect())
}

fn verdict(quorum: Quorum, results: &[(&str, &str)]) -> Reachability {
    let mut all = Results::default();
    for (pop, error) in results {
        all.add(pop, error);
    }
    all.reachability(quorum)
}

#[test]
fn ten_thousand_agents_run_as_many_checks_as_ten() {
    for (pops, agents) in [(1, 10), (1, 10_000), (5, 10), (5, 10_000), (200, 10_000)] {
        let fleet = fleet(pops, agents);
        let checkers = checkers(&fleet);
        let mut busy = BTreeSet::new();
        for check in 0..200 {
            let chosen = checkers.of(check);
            let names = chosen.iter().map(|agent| agent.as_str().split('-').next());
            let names = BTreeSet::from_iter(names.flatten());
            assert_eq!(chosen.len(), CHECKERS, "{agents} agents in {pops} POPs");
            assert_eq!(names.len(), pops.min(CHECKERS), "{chosen:?}");
            assert!(names.contains("pop0"), "{chosen:?}");
            busy.extend(chosen);
        }
        assert!(busy.len() > CHECKERS, "the checks are spread over agents");
    }
}

#[test]
fn a_pop_that_would_fail_over_to_the_region_checks_it_too() {
    let fleet = fleet(6, 6);
    let callers = fleet.iter().map(|(pop, agents)| {
        Caller::new(pop, usize::from(pop.as_str() == "pop4"), 1, Some(agents))
    });
    let chosen = Checkers::choose("west", callers.collect()).of(1);
    assert_eq!(chosen.len(), CHECKERS);
    assert_eq!(chosen[CHECKERS - 1].as_str(), "pop4-4");
}

#[test]
fn one_broken_path_does_not_make_an_endpoint_unreachable() {
    let quorum = |pops, agents| checkers(&fleet(pops, agents)).quorum;
    let (a, b) = (("a", "refused"), ("b", "refused"));
    for (quorum, results, expected) in [
        (quorum(3, 9), &[][..], Unknown),
        (quorum(3, 9), &[a], Unknown),
        (quorum(3, 9), &[a, a], Unknown),
        (quorum(3, 9), &[a, b], Unreachable),
        (quorum(3, 9), &[a, b, ("c", "")], Reachable),
        (quorum(1, 9), &[a], Unknown),
        (quorum(1, 9), &[a, a], Unreachable),
        (quorum(1, 1), &[a], Unreachable),
    ] {
        assert_eq!(verdict(quorum, results), expected, "{quorum:?} {results:?}");
    }
}

#[test]
fn the_only_pop_that_can_check_does_not_speak_for_those_that_cannot() {
    let fleet = fleet(2, 8);
    let callers = fleet.iter().enumerate();
    let callers = callers.map(|(n, (pop, all))| Caller::new(pop, 0, 4, (n == 0).then_some(all)));
    let checkers = Checkers::choose("west", callers.collect());
    assert_eq!(checkers.of(1).len(), CHECKERS);
    assert_eq!(verdict(checkers.quorum, &[("pop0", "refused"); 3]), Unknown);
    assert_eq!(verdict(checkers.quorum, &[("pop0", "")]), Reachable);
}

#[test]
fn a_backend_is_unreachable_only_if_all_of_its_endpoints_are() {
    for (endpoints, expected) in [
        (&[][..], Unknown),
        (&[Unreachable, Unknown], Unknown),
        (&[Unreachable, Unknown, Reachable], Reachable),
        (&[Unreachable, Unreachable], Unreachable),
    ] {
        let found = Reachability::of_backend(endpoints.iter().copied());
        assert_eq!(found, expected, "{endpoints:?}");
    }
}
