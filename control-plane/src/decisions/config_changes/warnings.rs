//! Warns about effects on the running fleet that the author of a valid fleet file may not intend.

use std::{collections::BTreeMap, sync::Arc};

use fleet_config::model::Fleet;
use fleet_rules::{PopId, ids::ServiceName, rollout::Effect};

use super::required_features;
use crate::{
    aggregation::snapshots::Snapshots,
    decisions::{DecisionContext, rollouts::intent::Confirmations},
    state::config::ActiveConfig,
    store::{AgentPresence, ReplicaId},
};

/// Returns all warnings about replacing the active configuration, `live`, with the new one, `next`.
/// Each warning is one sentence.
pub(super) fn all(
    ctx: &DecisionContext,
    live: Option<&Arc<ActiveConfig>>,
    next: &Fleet,
    confirmations: &Confirmations,
) -> Vec<String> {
    let agents = ctx.peers.agents();
    let mut warnings = stranded(&agents, next);
    warnings.extend(required_features::unmet(ctx, next));
    if let Some(live) = live.map(|live| &*live.file) {
        warnings.extend(over_quota(ctx, live, next, confirmations));
        warnings.extend(undrained(&ctx.snapshots, live, next));
        warnings.extend(too_small(&ctx.snapshots, live, next));
    }
    warnings
}

/// Warns about connected agents whose POP is missing from the new configuration, `next`, because
/// applying it would disconnect those agents.
fn stranded(agents: &[(ReplicaId, AgentPresence)], next: &Fleet) -> Vec<String> {
    let mut pops = BTreeMap::<&PopId, usize>::new();
    for (_, agent) in agents {
        if !next.pops.contains_key(&agent.pop) {
            *pops.entry(&agent.pop).or_default() += 1;
        }
    }
    let warnings = pops.into_iter().map(|(pop, count)| {
        let agents = if count == 1 { "agent is" } else { "agents are" };
        format!(
            "{count} connected {agents} in POP {pop}, which is not in the file: such agents are \
             disconnected, and keep running with their last configuration"
        )
    });
    warnings.collect()
}

/// Warns about new backends in a region that an operator has drained, because they would get
/// requests. A drain covers only the services that it was set for, not services that are added or
/// renamed later.
fn undrained(snapshots: &Snapshots, live: &Fleet, next: &Fleet) -> Vec<String> {
    let services = snapshots.services.all();
    let drains: BTreeMap<_, _> = services
        .iter()
        .flat_map(|(_, seen)| &seen.steering.drains)
        .collect();
    let new = next
        .backends()
        .map(|backend| &backend.name)
        .filter(|name| live.backend(name).is_none());
    let warnings = new.filter_map(|name| {
        let (region, drain) = drains.iter().find(|(r, _)| r.as_str() == name.region())?;
        Some(format!(
            "{} has drained {region}, but {name} is new and will get requests: drain it too with \
             `rampctl drain {region} --service {}`",
            drain.actor,
            name.service()
        ))
    });
    warnings.collect()
}

/// Warns about services whose new capacity is below their current demand.
fn too_small(snapshots: &Snapshots, live: &Fleet, next: &Fleet) -> Vec<String> {
    let capacity = |config: &Fleet, name: &ServiceName| {
        let regions = config.services.get(name)?.backends.values();
        regions
            .map(|region| {
                region.capacity_rps.or(region
                    .capacity_rps_per_endpoint
                    .filter(|_| !region.is_discovered())
                    .map(|each| each * region.endpoints.len() as f64))
            })
            .sum::<Option<f64>>()
    };
    let shrunk = next.services.keys().filter_map(|name| {
        let takes = capacity(next, name)?;
        let seen = snapshots.services.get(name.as_str())?;
        let wanted = seen.figures.demand().total();
        let is_new = capacity(live, name) != Some(takes);
        (is_new && takes < wanted).then(|| {
            format!(
                "clients send {wanted:.0} requests/s to {name}, but its capacity_rps values add \
                 up to {takes}: the excess will be shed"
            )
        })
    });
    shrunk.collect()
}

/// Warns about services whose new quota is below their current demand. A per-client quota is
/// checked only if the key that identifies clients stays the same, because per-client rates are
/// measured only for the key in use.
fn over_quota(
    ctx: &DecisionContext,
    live: &Fleet,
    next: &Fleet,
    confirmations: &Confirmations,
) -> Vec<String> {
    let lowered = next.services.iter().filter_map(|(name, service)| {
        let before = live.service(name.as_str()).quota.as_ref();
        let quota = service.quota.as_ref()?;
        let before = before.filter(|before| before.key == quota.key);
        let seen = ctx
            .snapshots
            .services
            .get(name.as_str())
            .filter(|_| before.is_none_or(|before| quota.rate < before.rate))?;
        let (who, wanted) = match quota.key {
            None => (
                "clients send",
                seen.figures.demand().total() + seen.figures.rates.over_quota,
            ),
            Some(_) => ("one client sends", before.and(ctx.quotas.busiest(name))?),
        };
        let is_intended = confirmations.cover(Effect::Quota, name.as_str());
        (quota.rate < wanted && !is_intended).then(|| {
            format!(
                "{who} {wanted:.0} requests/s to {name}, but its quota is {}: the excess will \
                 get 429. If that is intended, add --confirm quota:{name}",
                quota.rate
            )
        })
    });
    lowered.collect()
}
