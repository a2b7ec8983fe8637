//! Rewrites the fleet file for older agents, so that they can parse it. A service with settings
//! that those agents would ignore is disabled for them.

use std::collections::BTreeSet;

use super::{implied, lacks};
use crate::{rewrite, tree::Value};

/// The name of a placeholder region and POP that no agent uses. Services that older agents must not
/// serve get their only backend in this region.
const NOWHERE: &str = "needs-newer-agent";

/// The placeholder backend for services that older agents must not serve.
const NO_BACKEND: &str = "{endpoints: ['http://127.0.0.1:1']}";

/// The keys of a route that decide which requests it matches.
const CONDITIONS: [&str; 7] = [
    "hosts",
    "path",
    "path_prefix",
    "methods",
    "headers",
    "path_regex",
    "query",
];

/// Rewrites the fleet file `text` so that agents at feature level `level` can parse it and do not
/// serve services that need newer features. Returns `None` if those agents can use the file
/// unchanged, or if `text` is not a fleet file.
pub fn file_for(level: usize, text: &str) -> Option<String> {
    let whole = rewrite::read(text)?;
    let mut file = whole.clone();
    let mut closed = 0;
    for (nth, entry) in file
        .get_mut("services")?
        .entries_mut()
        .iter_mut()
        .enumerate()
    {
        let service = &mut entry.node.value;
        let lacks = |feature: &str| lacks(level, feature);
        if service
            .get("requires")
            .is_some_and(|all| all.texts().any(lacks))
            || implied(service, whole.get("defaults")).any(lacks)
        {
            closed += 1;
            // Rename the service that is being disabled, so that older agents do not keep serving
            // responses cached under its old name.
            let name: String = entry.key.chars().take(36).collect();
            entry.key = format!("{name}-{NOWHERE}-{closed}");
            *service = unserved(conditions(service, nth)?, [NOWHERE].into())?;
        }
    }
    if closed > 0 {
        add_references(&mut file)?;
    }
    (file != whole).then(|| rewrite::write(&file))?
}

/// Returns a disabled service's routes, with only their match conditions.
fn conditions(service: &Value, nth: usize) -> Option<Value> {
    let mut routes = service.get("routes").map_or(&[][..], Value::items).to_vec();
    for route in &mut routes {
        if let Value::Map(entries) = &mut route.value {
            entries.retain(|entry| CONDITIONS.contains(&entry.key.as_str()));
        }
    }
    if routes.is_empty() {
        unused_routes(nth)
    } else {
        Some(Value::List(routes))
    }
}

/// Returns a route that matches no real request, for a disabled service that has no routes.
fn unused_routes(nth: usize) -> Option<Value> {
    rewrite::read(&format!("[{{hosts: [n{nth}.{NOWHERE}.invalid], path: /}}]"))
}

fn unserved(routes: Value, regions: BTreeSet<&str>) -> Option<Value> {
    let mut service = Value::Map(Vec::new());
    let mut backends = Value::Map(Vec::new());
    for region in regions {
        backends.push(region, rewrite::read(NO_BACKEND)?);
    }
    service.push("routes", routes);
    service.push("backends", backends);
    Some(service)
}

/// Adds a placeholder POP and service that keep the rewritten file valid. Agents reject a file
/// unless every backend's region is listed by a POP, and every POP lists a region that has a
/// backend.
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
