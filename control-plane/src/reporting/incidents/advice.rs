//! Chooses one sentence of advice for an incident. The advice is a short form of
//! `docs/guides/runbook.md`. Causes that an operator can remove at once take precedence.

use fleet_rules::{BackendName, Timestamp};
use rampmeter_api::v1::Harm;

use super::{
    causes::Cause,
    facts::{Facts, State},
};
use crate::reporting::outages::JUST_AFTER;

/// Returns the advice for an incident that began at `start`. `slow` lists the slow backends.
pub(super) fn advice(
    harm: Harm,
    facts: &Facts,
    main: Option<&Cause>,
    slow: &[BackendName],
    start: Timestamp,
) -> String {
    if facts.awaits_approval {
        return "Review and approve the failover plan, because no traffic moves until then.".into();
    }
    if let Some(backend) = facts.find(State::Drill) {
        return format!("Stop the drill on {backend} if it affects more clients than planned.");
    }
    if let Some(culprit) = facts.culprit.as_ref().filter(|_| harm >= Harm::Slow) {
        return format!("Look at {culprit} first, because this service's calls lead there.");
    }
    if let Some(backend) = facts.find_used(State::DownUnprotected) {
        // A drain would move the writes to a database that may not have been promoted.
        let verb = if facts.is_write_region(backend) {
            "Repair"
        } else {
            "Repair or drain"
        };
        return format!(
            "{verb} {backend}, because its breaker is not in ENFORCE mode and moves no traffic."
        );
    }
    let action = match (harm, main) {
        (Harm::OverQuota, _) => "Find the clients that exceed the quota, or raise the quota".into(),
        (Harm::Unserved | Harm::Slow, Some(cause)) => cause.advice.clone(),
        (Harm::Unserved | Harm::Slow, None) => against_harm(facts, slow),
        (_, Some(cause)) => return format!("{}.", cause.advice),
        _ => return without_harm(facts) + ".",
    };
    match facts.last_change {
        Some((revision, at)) if (at..at + JUST_AFTER).contains(&start) => {
            format!(
                "{action}; also consider reverting revision {revision}, which was applied just before."
            )
        }
        _ => action + ".",
    }
}

fn against_harm(facts: &Facts, slow: &[BackendName]) -> String {
    let lacks_capacity = facts.is_rejecting() || !slow.is_empty();
    if facts.is_at_limit && facts.is_rejecting() {
        "Raise the service's `limits` if its backends can take more, or add instances".into()
    } else if lacks_capacity && let Some(backend) = facts.find_used(State::TakenOut) {
        format!("End the drain or override of {backend}, or add capacity in another region")
    } else if let Some(backend) = facts.find_used(State::Down) {
        if facts.has_no_region() {
            format!(
                "Restore {backend} or add a backend elsewhere, because no other region is available"
            )
        } else if lacks_capacity {
            format!(
                "Restore {backend}, or add instances in the other regions and raise their `capacity_rps`"
            )
        } else {
            format!("Restore {backend}, and check the other regions if requests keep failing")
        }
    } else if let Some(backend) = facts.find_used(State::DownAtPops) {
        check_network(backend)
    } else if !slow.is_empty() {
        against_slowness(facts, slow)
    } else if let Some(backend) = facts.find_used(State::Throttled) {
        format!(
            "Add instances to {backend} or raise its own limits, because it responds with 503 or 429"
        )
    } else if let Some(backend) = facts.find_used(State::Recovering) {
        wait_for(backend)
    } else if facts.rates.shed > facts.rates.failed {
        "Add instances and raise `capacity_rps`, because demand exceeds the capacity".into()
    } else if let Some(backend) = facts.find_used(State::Failing)
        && facts.find(State::Up).is_some()
    {
        if facts.is_write_region(backend) {
            format!("Check the logs of {backend}, its latest deployment and its dependencies")
        } else {
            format!("Check the logs of {backend}, and drain it if the other regions are healthy")
        }
    } else {
        "Check the service's logs, its latest deployment and its dependencies".into()
    }
}

fn against_slowness(facts: &Facts, slow: &[BackendName]) -> String {
    match slow {
        [backend] if facts.backends.iter().any(|one| one.name == *backend && one.is_in_demand) => {
            format!("Add instances to {backend}, because it gets more requests than normal")
        }
        [backend] => format!("Check what {backend} waits for, such as its database"),
        _ => "Check what the slow regions share, such as a database, and add instances if traffic has grown".into(),
    }
}

fn without_harm(facts: &Facts) -> String {
    if let Some(backend) = facts.find(State::Down) {
        if facts.is_idle_standby(backend) {
            format!("Repair {backend}, because it could not take over now")
        } else {
            format!("Repair {backend}; its traffic then returns automatically")
        }
    } else if let Some(backend) = facts.find(State::DownAtPops) {
        check_network(backend)
    } else if let Some(backend) = facts.find(State::TakenOut) {
        format!("End the drain or override of {backend} when it is no longer needed")
    } else if let Some(backend) = facts.find(State::Throttled) {
        format!("Find out why {backend} responds with 503 or 429")
    } else if let Some(backend) = facts.find(State::Recovering) {
        wait_for(backend)
    } else {
        "No action is needed unless the problem returns".into()
    }
}

fn check_network(backend: &BackendName) -> String {
    format!("Check the network between {backend} and the POPs that cannot reach it")
}

fn wait_for(backend: &BackendName) -> String {
    format!("Wait while traffic returns to {backend}, which has recovered")
}
