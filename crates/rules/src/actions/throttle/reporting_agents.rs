//! Decides whose overload responses count for the throttle, so that one agent's broken network path
//! does not throttle the others.

use std::time::Duration;

use super::LONGEST;
use crate::{
    diagnosis::{
        comparison::Share,
        locate::{Action, Axis, Slice, locate},
    },
    evidence::Suspect,
    time::Timestamp,
    verdict::{FleetView, PopView},
    window::{Counts, Window},
};

/// The share of rejections that a throttle needs without the worst agent or POP.
const CONFIRMED: f64 = 0.02;

/// The period within which other agents must also see overload responses for an overload to count
/// as confirmed. Agents that see only successes report once per second, so a shorter period could
/// miss their reports.
const CONFIRMED_WITHIN: Duration = Duration::from_millis(2500);

/// Returns a POP's outcomes since `from`, without those of the `suspects`.
pub(super) fn trusted(pop: &PopView, suspects: &[Suspect], from: Timestamp) -> Counts {
    let mut counts = pop.total.total_since(from);
    for reporter in &pop.worst {
        let suspect = |s: &Suspect| s.agent == reporter.agent && s.pop == pop.pop;
        if suspects.iter().any(suspect) {
            counts = counts.saturating_sub(reporter.window.total_since(from));
        }
    }
    counts
}

/// Returns whether the rejections are not confined to one agent or POP. An agent that has been the
/// backend's only user for a while needs no confirmation.
pub(super) fn confirmed(
    view: &FleetView,
    throttled: &Window,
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
    let limited = throttled.total_since(from).overloads;
    let overloads = rest.overloads.saturating_add(limited);
    let tried = rest.requests.saturating_add(limited);
    let all = pops.iter().map(|pop| pop.total.total_since(from).overloads);
    let all = all.fold(limited, u64::saturating_add);
    let slice = Slice {
        rest: Share::of(overloads, tried),
        ..Slice::without_successes(Axis::Agent, all.saturating_sub(overloads), all)
    };
    all > 0 && locate(Action::Throttle, slice, |rest| rest.rate() >= CONFIRMED).is_none()
}

/// Sums the outcomes since `from` without the worst POP, or without the only POP's worst agent.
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
