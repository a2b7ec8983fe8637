//! What agents of each version know, and what a service `requires` of them.
//!
//! Agents only warn of unknown keys, so an older one would serve a service without a newer
//! restriction. It gets a file in which that service keeps its routes, and answers 503.
//!
//! A key that restricts who is served gets a feature here, at a new level, and its reader must
//! refuse a service that does not require that feature.

use std::collections::BTreeSet;

use crate::{ConfigErrors, read::At, rewrite, tree::Value, values::list};

/// The level of this version. An agent knows all features up to its level; e8bd73a has level 0.
pub const LEVEL: usize = 3;

/// Each feature with its level.
const FEATURES: [(&str, usize); 7] = [
    (ENDPOINT_DRAIN, 3),
    ("fleet_concurrency", 2),
    ("latency_target", 1),
    ("load_report", 2),
    (BY_ADDRESS, 2),
    ("route_order", 1),
    ("wait_for_endpoint", 1),
];

/// Agents with this feature obey `rampctl endpoint drain`.
pub const ENDPOINT_DRAIN: &str = "endpoint_drain";

/// A quota with `key: client_address` requires this without saying so: older agents cannot read that key.
pub(crate) const BY_ADDRESS: &str = "quota_by_address";

/// Stands between an agent's version and its level. Control planes of all versions pass a version on.
const IN_VERSION: &str = "+features.";

/// The name of a region that no agent uses, and of its POP.
const NOWHERE: &str = "needs-newer-agent";

/// The backend of services that must not be served.
const NO_BACKEND: &str = "{endpoints: ['http://127.0.0.1:1']}";

/// The features of this version.
pub fn known() -> Vec<&'static str> {
    FEATURES.map(|(name, _)| name).to_vec()
}

/// A program's version with its level: `0.1.0+features.3`.
pub fn version_with_level(version: &str) -> String {
    format!("{version}{IN_VERSION}{LEVEL}")
}

/// The level that such a version names.
pub fn level_of(version: &str) -> usize {
    let level = version.split_once(IN_VERSION);
    level.and_then(|(_, level)| level.parse().ok()).unwrap_or(0)
}

/// Whether agents of this level lack a feature. Those newer than this version check that themselves.
pub fn lacks(level: usize, feature: &str) -> bool {
    let known = FEATURES.iter().find(|(name, _)| *name == feature);
    level < known.map_or(LEVEL + 1, |(_, since)| *since)
}

/// The error for a valid file whose `requires` the running fleet cannot keep.
pub fn refusal(why: String) -> ConfigErrors {
    ConfigErrors::single("requires", 0, why)
}

/// Reads `requires`.
pub(crate) fn read(at: &At<'_>) -> Option<Vec<String>> {
    list(at, |item: &At<'_>| {
        let feature = item.text()?;
        match lacks(LEVEL, feature) && !at.report.lenient {
            true => item.refuse("a feature", format!("allowed are {}", known().join(", "))),
            false => Some(feature.to_owned()),
        }
    })
}

/// The fleet file for agents of a level. `None`: they lack nothing that it requires, or it is no
/// fleet file.
pub fn file_for(level: usize, text: &str) -> Option<String> {
    // Saves reading most files twice. A key may be spelled with escapes.
    if !["requires", "client_address", "\\"]
        .iter()
        .any(|word| text.contains(word))
    {
        return None;
    }
    let mut file = rewrite::read(text)?;
    let mut closed = 0;
    for entry in file.get_mut("services")?.entries_mut() {
        let service = &mut entry.node.value;
        let required = service.get("requires").into_iter();
        if required
            .flat_map(Value::texts)
            .chain(has_quota_by_address(service).then_some(BY_ADDRESS))
            .any(|feature| lacks(level, feature))
        {
            closed += 1;
            // Under another name it has no cached answers.
            let name: String = entry.key.chars().take(36).collect();
            entry.key = format!("{name}-{NOWHERE}-{closed}");
            *service = unserved(service.get("routes")?.clone(), [NOWHERE].into())?;
        }
    }
    if closed == 0 {
        return None;
    }
    add_references(&mut file)?;
    rewrite::write(&file)
}

fn has_quota_by_address(service: &Value) -> bool {
    let mut keys = ["quota", "throttle"]
        .into_iter()
        .filter_map(|name| service.get(name)?.get("key"));
    keys.any(|key| matches!(key, Value::Text(text) if text == "client_address"))
}

fn unserved(routes: Value, regions: BTreeSet<&str>) -> Option<Value> {
    let (mut service, mut backends) = (Value::Map(Vec::new()), Value::Map(Vec::new()));
    for region in regions {
        backends.push(region, rewrite::read(NO_BACKEND)?);
    }
    service.push("routes", routes);
    service.push("backends", backends);
    Some(service)
}

/// Agents refuse a file unless each region has a POP, and each POP a backend.
fn add_references(file: &mut Value) -> Option<()> {
    let pops = file.get("pops")?.entries().iter();
    let regions = pops.filter_map(|pop| pop.node.value.get("region_order")?.texts().next());
    let routes = rewrite::read(&format!("[{{hosts: [{NOWHERE}.invalid], path: /}}]"))?;
    let service = unserved(routes, regions.collect())?;
    file.get_mut("services")?.push(NOWHERE, service);
    let pop = rewrite::read(&format!("region_order: [{NOWHERE}]"))?;
    file.get_mut("pops")?.push(NOWHERE, pop);
    Some(())
}
