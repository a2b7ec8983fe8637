//! Agents and control planes that are too old for what services require.

use std::collections::{BTreeMap, BTreeSet};

use fleet_config::{ConfigErrors, FleetConfig, FleetFile, FleetOptions, Kind, features};

use super::InForce;
use crate::plane::Plane;

/// Most agents or services that one sentence names.
const NAMED: usize = 20;

/// Refuses a file that requires something new while a control plane runs that would not see to it.
pub(super) fn check(
    plane: &Plane,
    live: Option<&InForce>,
    next: &FleetFile,
) -> Result<(), ConfigErrors> {
    let users = users(&next.config, &next.options);
    let mut new = users.iter().filter(|(feature, services)| {
        services
            .iter()
            .any(|name| live.is_none_or(|live| !live.options.of(name).requires.contains(feature)))
    });
    match new.find_map(|(feature, _)| old_replicas(plane, feature)) {
        Some(why) => Err(features::refusal(format!(
            "{why}, then apply the file again"
        ))),
        None => Ok(()),
    }
}

/// A sentence for each feature that agents lack, and one for old control planes.
pub(crate) fn unmet(plane: &Plane, config: &FleetConfig, options: &FleetOptions) -> Vec<String> {
    let users = users(config, options);
    if users.is_empty() {
        return Vec::new();
    }
    // Its own agents may be newer than what it has told the other replicas.
    let (own, all) = (plane.agents.connected(), plane.peers.agents());
    let own = own
        .iter()
        .map(|session| (&session.who.agent, &session.who.version));
    let versions: BTreeMap<_, _> = all
        .iter()
        .map(|(_, agent)| (&agent.agent, &agent.version))
        .chain(own)
        .collect();
    let sentences = users.iter().filter_map(|(feature, services)| {
        let lacking = versions
            .iter()
            .filter(|(_, version)| Kind::of(version).can().reads_fleet_file)
            .filter(|(_, version)| features::lacks(features::level_of(version), feature));
        let lacking = BTreeSet::from_iter(lacking.map(|(agent, _)| agent.as_str()));
        (!lacking.is_empty()).then(|| {
            format!(
                "these agents lack {feature}, and answer 503 for {} until they are upgraded: {}",
                some(services),
                some(&lacking)
            )
        })
    });
    let old = users
        .keys()
        .find_map(|feature| old_replicas(plane, feature));
    old.into_iter().chain(sentences).collect()
}

/// The services that require each feature.
fn users<'c>(
    config: &'c FleetConfig,
    options: &FleetOptions,
) -> BTreeMap<String, BTreeSet<&'c str>> {
    let mut users = BTreeMap::<_, BTreeSet<_>>::new();
    for service in config.services.keys() {
        for feature in &options.of(service.as_str()).requires {
            users
                .entry(feature.clone())
                .or_default()
                .insert(service.as_str());
        }
    }
    users
}

fn old_replicas(plane: &Plane, feature: &str) -> Option<String> {
    let replicas = plane.peers.replicas();
    let old = replicas
        .iter()
        .filter(|(_, replica)| features::lacks(features::level_of(&replica.version), feature));
    let old = BTreeSet::from_iter(old.map(|(name, _)| name.as_str()));
    (!old.is_empty()).then(|| {
        format!(
            "older control planes let agents ignore `requires`: upgrade {}",
            some(&old)
        )
    })
}

fn some(names: &BTreeSet<&str>) -> String {
    let named = Vec::from_iter(names.iter().copied().take(NAMED)).join(", ");
    match names.len().saturating_sub(NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
