//! Chooses the agents that run role checks, and combines their results. The code is pure.

use std::collections::BTreeSet;

use fleet_rules::{AgentId, PopId, shed::ShedKey};
use rampmeter_api::v1::RoleClaims;

/// The number of each replica's agents that check one service. Three outvote a faulty one, and the
/// load on the database does not grow with the fleet.
const CHECKERS: usize = 3;

/// Chooses the agents that check `service`, from different POPs as far as possible. The choice is
/// by rendezvous hashing, so it spreads the services, and changes little when an agent leaves.
pub(super) fn checkers<'a>(service: &str, agents: &[(&'a AgentId, &PopId)]) -> Vec<&'a AgentId> {
    let salt = ShedKey::of(service.as_bytes());
    let position = |agent: &AgentId| ShedKey::of(agent.as_str().as_bytes()).position(salt, 0);
    let mut ranked = agents.to_vec();
    ranked.sort_by_cached_key(|(agent, _)| position(agent).to_bits());
    let mut pops = BTreeSet::new();
    let (first_of_pop, others): (Vec<_>, Vec<_>) =
        ranked.into_iter().partition(|(_, pop)| pops.insert(*pop));
    let ranked = first_of_pop.into_iter().chain(others);
    ranked.take(CHECKERS).map(|(agent, _)| agent).collect()
}

/// Combines the results of one service. Each region is judged by the majority of the agents that it
/// has responded to, so one POP's broken network changes nothing. A tie leaves the writes where
/// they are.
pub(super) fn majority<'a>(
    service: &str,
    regions: impl Iterator<Item = &'a str>,
    results: &[&RoleClaims],
    is_write_region: impl Fn(&str) -> bool,
) -> RoleClaims {
    let mut all = RoleClaims {
        service: service.to_owned(),
        ..RoleClaims::default()
    };
    for region in regions {
        let denies = |one: &&&RoleClaims| one.denying_regions.iter().any(|name| name == region);
        let claiming = results.iter().filter(|one| one.has(region)).count();
        let denying = results.iter().filter(denies).count();
        if claiming > denying || (claiming == denying && claiming > 0 && is_write_region(region)) {
            all.claiming_regions.push(region.to_owned());
        } else if denying > 0 {
            all.denying_regions.push(region.to_owned());
        }
    }
    all
}

/// Returns whether a replica's `own` agents alone find the same sole claimant as `all`. Only then may
/// it move the writes, because a store that has lost data returns old results of the other replicas.
pub(super) fn agree(all: &RoleClaims, own: &[RoleClaims]) -> bool {
    let own = Vec::from_iter(own.iter().filter(|one| one.service == all.service));
    let named = own.iter().flat_map(|one| &one.claiming_regions);
    let regions = BTreeSet::from_iter(named.map(String::as_str)).into_iter();
    let seen = majority(&all.service, regions, &own, |region| !all.has(region));
    all.only_claimant().is_some() && seen.only_claimant() == all.only_claimant()
}

#[cfg(test)]
mod tests {
    use super::*;

    const REGIONS: [&str; 2] = ["east", "west"];

    /// Each result has a letter for east, the write region, and one for west: the region says yes,
    /// says no, or is silent.
    fn claims(results: &[&str]) -> Vec<RoleClaims> {
        let with = |result: &str, letter| {
            let said = REGIONS.iter().zip(result.chars());
            let said = said.filter(|(_, one)| *one == letter);
            said.map(|(region, _)| (*region).to_owned()).collect()
        };
        Vec::from_iter(results.iter().map(|result| RoleClaims {
            service: "shop".to_owned(),
            claiming_regions: with(result, 'y'),
            denying_regions: with(result, 'n'),
        }))
    }

    fn claimants(results: &[&str]) -> String {
        let results = claims(results);
        let results = Vec::from_iter(&results);
        let all = majority("shop", REGIONS.into_iter(), &results, |one| one == "east");
        all.claiming_regions.join(" ")
    }

    #[test]
    fn other_replicas_alone_cannot_move_the_role() {
        let moves = |own| agree(&claims(&["ny"])[0], &claims(own));
        assert!(moves(&["ny", "ny", "yn"]));
        for own in [&[][..], &["yn"], &["yy"], &["--"], &["ny", "yn"]] {
            assert!(!moves(own), "{own:?}");
        }
    }

    #[test]
    fn one_agent_cannot_move_the_role() {
        assert_eq!(claimants(&["yn", "ny", "yn"]), "east");
        assert_eq!(claimants(&["yn", "ny"]), "east");
        assert_eq!(claimants(&["-n", "-n", "yn"]), "east");
        assert_eq!(claimants(&["-y", "-y", "-n"]), "west");
        assert_eq!(claimants(&["-y", "y-"]), "east west");
        assert_eq!(claimants(&["--", "nn"]), "");
    }

    #[test]
    fn checkers_come_from_different_pops_and_differ_by_service() {
        let pops = ["a", "b", "c"].map(|name| PopId::new(name).unwrap());
        let ids = Vec::from_iter((0..30).map(|n| AgentId::new(&format!("g{n}")).unwrap()));
        let pop_of = |at: usize| &pops[at.min(2)];
        let agents = Vec::from_iter(ids.iter().enumerate().map(|(at, id)| (id, pop_of(at))));
        let mut used = BTreeSet::new();
        for service in 0..20 {
            let chosen = checkers(&format!("s{service}"), &agents);
            assert_eq!(chosen.len(), 3);
            assert!(chosen.contains(&&ids[0]) && chosen.contains(&&ids[1]));
            used.extend(chosen);
        }
        assert!(used.len() > 8, "{used:?}");
    }
}
