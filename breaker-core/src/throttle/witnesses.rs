//! Whose overloads count: one broken path must not throttle the others.

use std::time::Duration;

use super::LONGEST;
use crate::{
    evidence::Suspect,
    time::Timestamp,
    vantage::{FleetView, PopView},
    window::{Counts, Window},
};

/// Share of the requests that must be overloads without the witness that saw most, so that one
/// broken path does not meter the others.
const CONFIRMED: f64 = 0.02;

/// Time for that share. Gateways that see only successes report once a second, so they might be
/// missing in less.
const CONFIRMED_WITHIN: Duration = Duration::from_millis(2500);

/// A POP's counts without its suspects.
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

/// Whether overloads remain without the witness that saw most. A witness that has been the only
/// one for a while is believed.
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

/// Counts without the worst of several POPs, or without the worst agent of the only one.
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
