//! Rewrites the fleet file for older agents, so that they can parse it. A service with settings
//! that those agents would ignore is disabled for them.

use std::collections::BTreeSet;

use super::{
    BEHIND_GATEWAY, EDGE_LEVEL, JWT_LISTS, LEVEL, has_cookie_affinity, has_jwt_lists,
    has_origin_pattern, implied, lacks,
};
use crate::{rewrite, tree::Value};

/// The name of a placeholder region and POP that no agent uses. Services that older agents must not
/// serve get their only backend in this region.
const NOWHERE: &str = "needs-newer-agent";

/// The placeholder backend for services that older agents must not serve.
const NO_BACKEND: &str = "{endpoints: ['http://127.0.0.1:1']}";

/// The keys of a route that decide which requests it matches. Agents below the feature level
/// [`EDGE_LEVEL`] do not know the last two.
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
    reduced(level, &rewrite::read(text)?)
}

/// Returns the fleet file as `file_for` rewrites it for older agents, with one entry per feature
/// level up to the current one. The file is parsed only once.
pub fn files_by_level(text: &str) -> Vec<Option<String>> {
    let whole = rewrite::read(text);
    (0..=LEVEL)
        .map(|level| reduced(level, whole.as_ref()?))
        .collect()
}

/// Returns the names of the services that get split or mirrored traffic.
fn targets(file: &Value) -> BTreeSet<&str> {
    let services = file.get("services").map_or(&[][..], Value::entries);
    let routes = services
        .iter()
        .filter_map(|one| one.node.value.get("routes"));
    let shares = routes
        .flat_map(Value::items)
        .flat_map(|route| ["split", "mirror"].map(|key| route.value.get(key)));
    let shares = shares.flatten().flat_map(Value::entries);
    shares.map(|share| share.key.as_str()).collect()
}

fn reduced(level: usize, whole: &Value) -> Option<String> {
    let mut file = whole.clone();
    let mut closed = 0;
    let targets = targets(whole);
    for (nth, entry) in file
        .get_mut("services")?
        .entries_mut()
        .iter_mut()
        .enumerate()
    {
        let service = &mut entry.node.value;
        let lacks = |feature: &str| lacks(level, feature);
        let has_no_routes = service.get("routes").is_none_or(Value::is_null);
        let needs_gateway = has_no_routes && !targets.contains(entry.key.as_str());
        if service
            .get("requires")
            .is_some_and(|all| all.texts().any(lacks))
            || implied(service, whole.get("defaults")).any(lacks)
            || (needs_gateway && lacks(BEHIND_GATEWAY))
        {
            closed += 1;
            // Rename the service that is being disabled, so that older agents do not keep serving
            // responses cached under its old name.
            let name: String = entry.key.chars().take(36).collect();
            entry.key = format!("{name}-{NOWHERE}-{closed}");
            *service = unserved(readable_routes(service, level, nth)?, [NOWHERE].into())?;
        } else if level < EDGE_LEVEL && has_no_routes {
            service.remove("routes");
            service.push("routes", unused_routes(nth)?);
        }
    }
    if let Some(defaults) = file.get_mut("defaults").filter(|_| level < EDGE_LEVEL) {
        make_readable(defaults)?;
    }
    let jwt = file
        .get_mut("defaults")
        .and_then(|all| all.get_mut("access")?.get_mut("jwt"));
    if let Some(jwt) = jwt.filter(|jwt| lacks(level, JWT_LISTS) && has_jwt_lists(jwt)) {
        // Older agents cannot parse this default `jwt` setting. Turning it off is safe, because
        // every service that inherits it is already disabled for those agents.
        *jwt = Value::Text("none".to_owned());
    }
    if closed > 0 {
        add_references(&mut file)?;
    }
    (file != *whole).then(|| rewrite::write(&file))?
}

/// Returns a disabled service's routes for older agents, with only the match conditions kept. A
/// route is omitted if agents at feature level `level` do not support one of its conditions. They
/// would ignore that condition, and the route would then capture other services' requests.
fn readable_routes(service: &Value, level: usize, nth: usize) -> Option<Value> {
    let mut routes = service.get("routes").map_or(&[][..], Value::items).to_vec();
    let is_newer = |route: &Value| CONDITIONS[5..].iter().any(|key| route.get(key).is_some());
    routes.retain(|route| level >= EDGE_LEVEL || !is_newer(&route.value));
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

/// Returns a route that matches no real request, because older agents reject a service without
/// routes.
fn unused_routes(nth: usize) -> Option<Value> {
    rewrite::read(&format!("[{{hosts: [n{nth}.{NOWHERE}.invalid], path: /}}]"))
}

/// Removes or replaces the values under `defaults` that would make older agents reject the whole
/// fleet file. This is safe because services that inherit these values are already disabled for
/// such agents.
fn make_readable(defaults: &mut Value) -> Option<()> {
    if defaults.get("affinity").is_some_and(has_cookie_affinity) {
        defaults.remove("affinity");
    }
    let origins = defaults
        .get_mut("cors")
        .and_then(|cors| cors.get_mut("origins"));
    if let Some(origins) = origins.filter(|origins| has_origin_pattern(origins)) {
        *origins = rewrite::read(&format!("['https://{NOWHERE}.invalid']"))?;
    }
    Some(())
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
