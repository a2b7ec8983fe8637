//! What a valid file would do to the running fleet that its author may not want.

use std::collections::BTreeMap;

use breaker_core::{PopId, ids::ServiceName};
use fleet_config::{FleetConfig, FleetFile};

use super::Fleet;
use crate::{
    plane::Plane,
    store::{AgentPresence, ReplicaId},
};

/// A sentence for each.
pub(super) fn all(plane: &Plane, live: Option<&Fleet>, file: &FleetFile) -> Vec<String> {
    let (agents, next) = (plane.peers.agents(), &file.config);
    let mut warnings = stranded(&agents, next);
    warnings.extend(super::requires::unmet(plane, next, &file.options));
    if let Some(live) = live {
        warnings.extend(undrained(plane, live, next));
        warnings.extend(too_small(plane, live, next));
    }
    warnings
}

/// Agents that a file would cut off, as it does not have their POP.
fn stranded(agents: &[(ReplicaId, AgentPresence)], next: &FleetConfig) -> Vec<String> {
    let mut pops = BTreeMap::<&PopId, usize>::new();
    for (_, agent) in agents {
        if !next.pops.contains_key(&agent.pop) {
            *pops.entry(&agent.pop).or_default() += 1;
        }
    }
    let warnings = pops.into_iter().map(|(pop, count)| {
        let agents = if count == 1 { "agent is" } else { "agents are" };
        format!(
            "{count} connected {agents} of POP {pop}, which the file does not have: they are cut off, \
             and go on with the last configuration that they had"
        )
    });
    warnings.collect()
}

/// New backends in a region that is drained: a drain holds for the services that it was set for, so
/// not for one that is added or renamed.
fn undrained(plane: &Plane, live: &Fleet, next: &FleetConfig) -> Vec<String> {
    let services = plane.board.services.all();
    let drains: BTreeMap<_, _> = services
        .iter()
        .flat_map(|(_, seen)| &seen.steering.drains)
        .collect();
    let new = next
        .backends()
        .filter(|(name, ..)| live.config.backend(name).is_none());
    let warnings = new.filter_map(|(name, ..)| {
        let (region, drain) = drains.iter().find(|(r, _)| r.as_str() == name.region())?;
        Some(format!(
            "{} drains {region}, but {name} is new and gets requests: \
             `rampctl drain {region} --service {}` stops that",
            drain.actor,
            name.service()
        ))
    });
    warnings.collect()
}

/// Services whose new capacity is below what callers want now.
fn too_small(plane: &Plane, live: &Fleet, next: &FleetConfig) -> Vec<String> {
    let capacity = |config: &FleetConfig, name: &ServiceName| {
        let regions = config.services.get(name)?.backends.values();
        regions
            .map(|region| region.capacity_rps)
            .sum::<Option<f64>>()
    };
    let shrunk = next.services.keys().filter_map(|name| {
        let takes = capacity(next, name)?;
        let seen = plane.board.services.get(name.as_str())?;
        let wanted = seen.figures.demand().total();
        let is_new = capacity(&live.config, name) != Some(takes);
        (is_new && takes < wanted).then(|| {
            format!(
                "callers want {wanted:.0} requests/s of {name}, and its capacity_rps add up to \
                 {takes}: the rest is shed"
            )
        })
    });
    shrunk.collect()
}
