//! Decides whose overload responses count for the throttle, so that one agent's broken network path
//! does not throttle the others.

use std::time::Duration;

use super::LONGEST;
use crate::{
    evidence::Suspect,
    time::Timestamp,
    verdict::{FleetView, PopView},
    window::{Counts, Window},
};

/// A backend is throttled only if at least this share of its requests gets overload responses. The
/// agent or POP with the most overload responses is not counted, so that one broken network path
/// cannot throttle all other agents.
const CONFIRMED: f64 = 0.02;

/// The period within which other agents must also see overload responses for an overload to count
/// as confirmed. Agents that see only successes report once per second, so a shorter period could
/// miss their reports.
const CONFIRMED_WITHIN: Duration = Duration::from_millis(2500);

/// Returns a POP's request outcomes since `from`, without those of the `suspects`: agents whose
/// failures no other agent confirms.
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

/// Returns whether more than one agent or POP sees that a backend is overloaded. The check ignores
/// the worst agent or POP, and looks for overload responses among the others. No such confirmation
/// is needed if one agent has been the backend's only user for a while.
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

/// Sums the request outcomes since `from`, leaving out the POP with the most overload responses. If
/// there is only one POP, leaves out its agent with the most overload responses instead.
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
