//! Detects agents and control planes that are too old for the features that services use.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use fleet_config::{ConfigErrors, Kind, features, model::Fleet};
use fleet_rules::AgentId;

use crate::state::{StateContext, config::ActiveConfig, peers::Peers};

/// The maximum number of agents or services that one message names.
const NAMED: usize = 20;

/// Rejects the new configuration, `next`, if it starts to require a feature that a running control
/// plane is too old to enforce.
pub(super) fn check(
    ctx: &StateContext,
    live: Option<&Arc<ActiveConfig>>,
    next: &Fleet,
) -> Result<(), ConfigErrors> {
    let before = live.map(|live| needs(&live.file)).unwrap_or_default();
    let needs = needs(next);
    match needs
        .difference(&before)
        .find_map(|(feature, _)| old_replicas(&ctx.peers, feature))
    {
        Some(why) => Err(features::refusal(format!(
            "{why}, then apply the file again"
        ))),
        None => Ok(()),
    }
}

/// Returns warnings about processes that are too old for the features that `fleet` requires: one
/// warning per feature that some agents lack, and one more if any control plane is too old.
pub(crate) fn unmet(ctx: &StateContext, fleet: &Fleet) -> Vec<String> {
    let users = users(fleet);
    let needed = BTreeSet::from_iter(needs(fleet).into_iter().map(|(feature, _)| feature));
    let old = needed
        .iter()
        .find_map(|feature| old_replicas(&ctx.peers, feature));
    if users.is_empty() {
        return Vec::from_iter(old);
    }
    let versions = agent_versions(ctx);
    let sentences = users.iter().filter_map(|(feature, services)| {
        let lacking = versions
            .iter()
            .filter(|(_, version)| Kind::of(version).can().reads_fleet_file)
            .filter(|(_, version)| features::lacks(features::level_of(version), feature));
        let lacking = BTreeSet::from_iter(lacking.map(|(agent, _)| agent.as_str()));
        (!lacking.is_empty()).then(|| {
            format!(
                "some agents do not support {feature}, and respond with 503 for {} until they \
                 are upgraded: {}",
                some(services),
                some(&lacking)
            )
        })
    });
    old.into_iter().chain(sentences).collect()
}

/// Returns one warning for each key of `fleet` that connected agents ignore. If `owners` is given,
/// only their services count, because a team cannot change the services of others.
pub(crate) fn ignored_keys(
    ctx: &StateContext,
    fleet: &Fleet,
    owners: Option<&BTreeSet<String>>,
) -> Vec<String> {
    let versions = agent_versions(ctx);
    let mut by_version = BTreeMap::<&str, Vec<&str>>::new();
    for (agent, version) in &versions {
        by_version.entry(version).or_default().push(agent.as_str());
    }
    let services = fleet.services.iter().filter(|(_, service)| {
        let owner = service.owner.as_ref();
        owners.is_none_or(|owners| owner.is_some_and(|owner| owners.contains(owner)))
    });
    let mut found = BTreeMap::<_, (BTreeSet<&str>, BTreeSet<&str>)>::new();
    for (version, agents) in by_version {
        let mut keys = BTreeSet::new();
        for (name, service) in services.clone() {
            for key in features::ignored_keys(version, service) {
                let (users, ignoring) = found.entry(key).or_default();
                users.insert(name.as_str());
                if keys.insert(key) {
                    ignoring.extend(&agents);
                }
            }
        }
    }
    let sentences = found.iter().map(|(key, (users, ignoring))| {
        format!(
            "some agents ignore {key} of {} until they are upgraded: {}",
            some(users),
            some(ignoring)
        )
    });
    sentences.collect()
}

/// Returns the version of each connected agent.
fn agent_versions(ctx: &StateContext) -> BTreeMap<AgentId, String> {
    let all = ctx.peers.agents();
    let all = all.iter().map(|(_, agent)| (&agent.agent, &agent.version));
    // Add the agents that are connected to this replica now, because the agent lists that replicas
    // share may be out of date.
    let own = ctx.sessions.connected();
    let own = own
        .iter()
        .map(|session| (&session.who.agent, &session.who.version));
    all.chain(own)
        .map(|(agent, version)| (agent.clone(), version.clone()))
        .collect()
}

/// Returns the features that every control plane must support, each paired with a service that requires it.
fn needs(fleet: &Fleet) -> BTreeSet<(String, String)> {
    let users = users(fleet).into_iter();
    let pairs = users.flat_map(|(feature, services)| {
        services
            .into_iter()
            .map(move |service| (feature.clone(), service.to_owned()))
    });
    pairs.collect()
}

/// Returns the services that require each feature.
fn users(fleet: &Fleet) -> BTreeMap<String, BTreeSet<&str>> {
    let mut users = BTreeMap::<_, BTreeSet<_>>::new();
    for service in fleet.services.keys() {
        for feature in &fleet.service(service.as_str()).requires {
            users
                .entry(feature.clone())
                .or_default()
                .insert(service.as_str());
        }
    }
    users
}

fn old_replicas(peers: &Peers, feature: &str) -> Option<String> {
    let replicas = peers.replicas();
    let old = replicas
        .iter()
        .filter(|(_, replica)| features::lacks(features::level_of(&replica.version), feature));
    let old = BTreeSet::from_iter(old.map(|(name, _)| name.as_str()));
    (!old.is_empty()).then(|| {
        format!(
            "some control planes are too old to support {feature}, so their agents may ignore \
             it: upgrade {}",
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        decisions::config_changes::apply,
        housekeeping,
        plane::Plane,
        store::{Presence, ReplicaId, Store, memory::MemoryStore},
    };

    #[tokio::test]
    async fn an_older_control_plane_stops_a_new_requirement_and_is_named_beside_an_active_one() {
        let name = ReplicaId::new("new");
        let store = MemoryStore::new(ReplicaId::new("old"));
        let plane = Plane::new(name.clone(), Arc::new(store.join(name)), String::new());
        let require = async |service: &str, path: &str| {
            let yaml = format!(
                "pops: {{p: {{region_order: [r]}}}}\nservices:\n  {service}: {{requires: [write_region], \
                 routes: [{{path: {path}}}], backends: {{r: {{endpoints: ['http://a']}}}}}}"
            );
            apply(&plane, &yaml, "test", "", 0, false).await
        };
        require("a", "/").await.unwrap();
        let old = Presence {
            version: "0.3.0+features.8".to_owned(),
            ..Presence::default()
        };
        store.heartbeat(old).await.unwrap();
        housekeeping::heartbeat(&plane).await;
        require("a", "/a").await.unwrap();
        let why = "write_region, so their agents may ignore it: upgrade old";
        assert!(
            require("b", "/a")
                .await
                .unwrap_err()
                .to_string()
                .contains(why)
        );
        let live = plane.config().unwrap();
        assert!(unmet(&plane, &live.file)[0].contains(why));
    }
}
