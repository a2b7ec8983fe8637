//! Says why a breaker is still closed and why endpoints are not ejected, by the
//! [exceptions](fleet_rules::rules::Exception) that decided so.

use std::{collections::BTreeMap, net::SocketAddr};

use fleet_rules::{
    BackendName, Breaker, Mode, Timestamp, endpoints::outliers::NearMiss, rules::Exception,
};

use crate::{decisions::ejections, plane::Plane, state::config::ActiveConfig};

const SEVERAL: &str = "Several endpoints have had faults. For example, at";

/// Returns a sentence if an exception keeps the breaker closed.
pub(super) fn of_breaker(
    plane: &Plane,
    name: &BackendName,
    breaker: &Breaker,
    mode: Mode,
) -> String {
    use Exception::{Coverage, OneClient, OneEndpoint, OneUrl};
    let scope = if breaker.pops.is_empty() {
        ""
    } else {
        " for the fleet"
    };
    match plane.snapshots.kept_closed_by(name) {
        // The description of the evidence covers these, with figures.
        None | Some(OneUrl | OneClient | OneEndpoint | Coverage) => String::new(),
        Some(_) if !matches!(mode, Mode::Enforce | Mode::Shadow) => String::new(),
        Some(exception) => format!(
            " The breaker stays closed{scope}, because {}.",
            exception.description()
        ),
    }
}

/// Returns one sentence for each exception that keeps endpoints with many faults in use. Leaves out the
/// endpoints that the text so far (`told`) already names.
pub(super) fn of_endpoints(
    plane: &Plane,
    fleet: &ActiveConfig,
    name: &BackendName,
    told: &str,
    now: Timestamp,
) -> String {
    let found = fleet
        .backend(name)
        .map(|(service, _)| ejections::near_misses(plane, name, service, now));
    let mut found = found.unwrap_or_default();
    found.retain(|(address, _)| !told.contains(&address.to_string()));
    sentences(&found)
}

fn sentences(near_misses: &[(SocketAddr, NearMiss)]) -> String {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (address, one) in near_misses {
        groups
            .entry(one.exception)
            .or_default()
            .push((address, one.own));
    }
    let sentences = groups.into_iter().map(|(exception, group)| {
        let (address, (faults, requests)) = group[0];
        let (lead, pronoun) = match group.len() {
            1 => ("At the endpoint", "it"),
            _ => (SEVERAL, "them"),
        };
        format!(
            " {lead} {address}, {faults} of {requests} recent requests failed or were slow. The fleet \
             has not ejected {pronoun}, because {}.",
            exception.description()
        )
    });
    sentences.collect()
}
