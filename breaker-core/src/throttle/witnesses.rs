//! Decides whose overload responses count for the throttle, so that one agent's broken network path
//! does not throttle the others.

use std::time::Duration;

use super::LONGEST;
use crate::{
    evidence::Suspect,
    time::Timestamp,
    vantage::{FleetView, PopView},
    window::{Counts, Window},
};

/// The share of requests that must still get overload responses after excluding the worst agent or
/// POP, so that one broken network path does not throttle the others.
const CONFIRMED: f64 = 0.02;

/// The period over which other agents must confirm an overload. Gateways that see only successes
/// report once per second, so a shorter period could miss them.
const CONFIRMED_WITHIN: Duration = Duration::from_millis(2500);

/// Returns a POP's counts, excluding agents whose failures nobody else confirms.
pub(super) fn trusted(pop: &PopView, suspects: &[Suspect], from: Timestamp) -> Counts {
    let mut counts = pop.total.total_since(from);
    for witness in &pop.worst {
        let suspect = |s: &Suspect| s.agent == witness.agent && s.pop == pop.pop;
        if suspects.iter().any(suspect) {
            counts = counts.saturating_sub(witness.window.total_since(from));
        }
    }
    counts
}

/// Returns whether overload responses remain after excluding the worst agent or POP. An agent that
/// has been the backend's only user for a while needs no confirmation.
pub(super) fn confirmed(
    view: &FleetView,
    metered: &Window,
    since: Timestamp,
    now: Timestamp,
) -> bool {
    let active = |pop: &&PopView| pop.total.total_since(now - LONGEST).requests > 0;
    let pops: Vec<&PopView> = view.pops.iter().filter(active).collect();
    let lately = now - CONFIRMED_WITHIN;
    if without_worst(&pops, now - LONGEST).requests == 0 {
        let all = |from| pops.iter().map(move |pop| pop.total.total_since(from));
        return all(now - LONGEST).ne(all(lately));
    }
    let from = since.max(lately);
    let rest = without_worst(&pops, from);
    let limited = metered.total_since(from).overloads;
    let overloads = rest.overloads.saturating_add(limited);
    let tried = rest.requests.saturating_add(limited);
    overloads > 0 && overloads as f64 >= CONFIRMED * tried as f64
}

/// Returns the total counts without the worst POP, or without the worst agent if there is only one
/// POP.
fn without_worst(pops: &[&PopView], from: Timestamp) -> Counts {
    let seen: Vec<Counts> = pops.iter().map(|p| p.total.total_since(from)).collect();
    let agents = |pop: &&PopView| -> Vec<Counts> {
        let windows = pop.worst.iter().map(|w| w.window.total_since(from));
        windows.collect()
    };
    let worst = match pops {
        [only] => agents(only),
        _ => seen.clone(),
    };
    let worst = worst.into_iter().max_by_key(|counts| counts.overloads);
    let mut rest = Counts::default();
    seen.iter().for_each(|counts| rest += *counts);
    rest.saturating_sub(worst.unwrap_or_default())
}
