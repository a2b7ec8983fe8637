//! Parses the top-level sections of a fleet file, and runs the checks that span several sections.

use std::{borrow::Cow, collections::BTreeMap};

use fleet_rules::ids::{PopId, RegionName, ServiceName};

use crate::{
    backends, empty_keys,
    error::{ConfigErrors, Findings, Hazards, Report},
    features, gateway_bypass, guard,
    keys::{
        Keys,
        kind::{by_hand, custom, section, text},
    },
    located::{Backends, Pops, ServiceRead, Services},
    model::{Backend, Fleet, Owner, Pop, Rollout, Scheme, Service},
    naming::warn_of_names,
    owners,
    read::{At, Fields},
    redirect,
    references::{check_regions, check_routes},
    router, routes, service_header,
    settings::{RequestKey, UpstreamProtocol},
    slips,
    spelling::{Respelled, plain_spaces, respell},
    split, ties, tree, write_region,
};

/// The maximum numbers of services and POPs. More would not fit into one agent's memory or one
/// `/metrics` page.
const MAX_SERVICES: usize = 10_000;
const MAX_POPS: usize = 1_000;
/// The maximum number of regions in one POP's `region_order`.
const MAX_REGIONS: usize = 100;

impl Fleet {
    /// Parses a fleet file in YAML or JSON. `source` is the file name used in messages.
    ///
    /// # Errors
    ///
    /// Returns all errors in the file at once.
    pub fn parse(text: &str, source: &str) -> Result<Self, ConfigErrors> {
        read(text, source, false).map(|(fleet, _)| fleet)
    }

    /// Parses a fleet file that a control plane has already accepted. Unknown keys are only
    /// warnings, because the control plane may be newer than this program.
    ///
    /// # Errors
    ///
    /// Returns all errors in the file at once. Unknown keys do not count as errors.
    pub fn parse_lenient(text: &str, source: &str) -> Result<Self, ConfigErrors> {
        read(text, source, true).map(|(fleet, _)| fleet)
    }

    /// Checks a newly submitted file for mistakes that open a door, such as an empty `access` or a
    /// route that outranks an access rule. A mistake that the `active` configuration has too passes,
    /// so that it cannot block other changes.
    ///
    /// # Errors
    ///
    /// Returns an error for each new mistake.
    pub fn check_hazards(&self, active: Option<&Self>) -> Result<(), ConfigErrors> {
        let none = Hazards::default();
        self.hazards
            .check(active.map_or(&none, |active| &active.hazards))
    }
}

/// Parses and validates a fleet file. Also returns its text, with values rewritten in the form that
/// every version can parse, such as `20` for `"20"`.
pub(crate) fn read<'t>(
    text: &'t str,
    source: &str,
    lenient: bool,
) -> Result<(Fleet, Cow<'t, str>), ConfigErrors> {
    let text = plain_spaces(text);
    let (fleet, respelled) = read_tree(
        &tree::read(&text, source)?,
        Report::new(&text, source, lenient),
    )?;
    Ok((fleet, respell(text, respelled)))
}

pub(crate) fn read_tree(
    root: &tree::Node,
    report: Report<'_>,
) -> Result<(Fleet, Respelled), ConfigErrors> {
    let fleet = sections(&At::root(root, &report)).unwrap_or_default();
    let Findings {
        warnings,
        hazards,
        respelled,
    } = report.finish()?;
    Ok((
        Fleet {
            warnings,
            hazards,
            ..fleet
        },
        respelled,
    ))
}

/// The schema of a mapping from names to sections.
pub(crate) const NAMED: &str = r#""type": "object", "minProperties": 1, "propertyNames": {@name}, "additionalProperties": {@}"#;

table! {
    /// The top-level keys, which [`sections`] parses.
    pub(crate) fn keys(_file: (), k) {
        pops, in () => by_hand(NAMED, section("pop", pop)), AdminOnly,
            "The POPs (edge locations where agents run), by name. A fleet must define its POPs, but a team's file \
             cannot contain this key.";
        defaults, in () => by_hand("@", section("defaults", shared_keys)), AdminOnly,
            "Default settings for every service. A service's own settings take precedence, and sections are merged \
             key by key.";
        services, in () => by_hand(NAMED, section("service", |service, k| {
            Service::own_keys(service, k);
            shared_keys(service, k);
        })), Confined, "The services that clients call, by name.";
        rollout, in () => by_hand("@", section("rollout", Rollout::keys)), AdminOnly,
            "Applies changes of the fleet file to the agents in stages, and rolls a change back if it makes requests \
             fail or slow down. See docs/guides/rollouts.md.";
        owner, in () => by_hand("@name", text()), NeedsGrant,
            "The team that owns those services in this file that have no `owner` of their own. See \
             docs/guides/teams.md.";
        owners, in () => by_hand(r#""type": "object", "propertyNames": {@name}, "additionalProperties": {@}"#,
            section("owner", Owner::keys)), AdminOnly,
            "The teams that apply their own files, by name. Their services are kept when this file is applied \
             without them.";
    }
    before {
        k.keywords(r#""type": "object", "anyOf": [{"required": ["pops"]}, {"required": ["services"]},
            {"required": ["defaults"]}, {"required": ["owners"]}, {"required": ["rollout"]}]"#);
    }
}

table! {
    fn pop(s: Vec<RegionName>, k) {
        region_order, in *s =>
            custom(region_order, r#""type": "array", "minItems": 1, "maxItems": 100, "uniqueItems": true, "items": {@name}"#)
            .required("list the regions, the preferred one first"), AdminOnly,
            "The regions that this POP's agents send requests to, in order of preference.";
    }
}

/// Runs the keys that both a service and `defaults` may have.
fn shared_keys(service: &mut Service, k: &mut Keys<'_, '_>) {
    Service::keys(service, k);
    service.own_headers = service.filters.inherit(k);
}

/// Parses the top-level sections. Returns `None` if the file is not a mapping.
fn sections(root: &At<'_>) -> Option<Fleet> {
    let mut fields = root.fields()?;
    fields.skip_extensions();
    empty_keys::check(root);
    let [pops, defaults, services] = ["pops", "defaults", "services"].map(|key| fields.get(key));
    let rollout = fields.optional("rollout", |at| section("rollout", Rollout::keys).parse(at));
    // An empty `rollout:` key also enables staged rollouts, with the default settings.
    let rollout = rollout.or(root.value.get("rollout").map(|_| Default::default()));
    let owners = fields.optional("owners", owners::read).unwrap_or_default();
    let owner = fields.optional("owner", owners::name);
    fields.finish();
    slips::granted_clusters(root);
    let pops_example = if services.is_some() {
        "pops: {fra1: {region_order: [eu-west]}}; if this is a team's file, add owner: TEAM instead"
    } else {
        "pops: {fra1: {region_order: [eu-west]}}"
    };
    for (key, given, example) in [
        ("pops", &pops, pops_example),
        (
            "services",
            &services,
            "services: {payments: {routes: […], backends: {…}}}",
        ),
    ] {
        if given.is_none() && !root.report.is_partial {
            root.error(format_args!(
                "{key} is missing: give at least one, for example {example}"
            ));
        }
    }
    let defaults = Defaults {
        settings: defaults.as_ref().map(read_defaults).unwrap_or_default(),
        owner,
        written: defaults.map(|at| at.value),
    };
    let pops = pops.map(|at| read_pops(&at)).unwrap_or_default();
    let mut services = services
        .map(|at| read_services(&at, &defaults))
        .unwrap_or_default();
    // Another file may split traffic to a service without routes.
    if !root.report.is_partial {
        service_header::imply_routes(&mut services);
    }
    check_routes(&services);
    split::check(&services);
    check_regions(&pops, &services);
    write_region::settle(&mut services, &pops, defaults.written);
    gateway_bypass::check(&services);
    slips::misspelt_owners(&services, owners.keys().chain(&defaults.owner));
    slips::srv_targets(&services);
    slips::catch_all_regexes(&services);
    let route_order = ties::order(&services);
    ties::warn(&services, &route_order);
    let locations = services.iter().map(|(name, read)| {
        (
            name.clone(),
            Vec::from_iter(read.routes.iter().map(|(at, _)| at.clone())),
        )
    });
    let locations = locations.collect();
    let without_locations =
        |(name, read): (ServiceName, ServiceRead<'_>)| (name, read.into_service());
    let fleet = Fleet {
        pops: pops
            .into_iter()
            .map(|(name, (_, pop))| (name, pop))
            .collect(),
        services: services.into_iter().map(without_locations).collect(),
        defaults: defaults.settings,
        route_order,
        rollout,
        owners,
        warnings: Vec::new(),
        hazards: Hazards::default(),
    };
    // Check for redirect loops and access bypasses only if the file has no errors so far. Invalid
    // routes have been dropped, and a redirect chain that ends at a dropped route could be mistaken
    // for a loop.
    if root.report.count() == 0 {
        redirect::loops::check(&fleet, &locations);
        guard::bypasses::check(&fleet, &locations);
        service_header::warn(&fleet, &locations);
        // Warn about CORS preflight requests that no route matches, but only if the configuration
        // is complete, because another file may have the matching route.
        if !root.report.is_partial {
            router::preflight::warn_of_lost(&fleet, &locations);
        }
    }
    Some(fleet)
}

/// The fleet file's default settings and default owner, which services inherit unless they set
/// their own.
struct Defaults<'a> {
    settings: Service,
    written: Option<&'a tree::Value>,
    owner: Option<String>,
}

fn read_defaults(at: &At<'_>) -> Service {
    let mut settings = Service::default();
    let Some(mut fields) = at.fields() else {
        return settings;
    };
    shared_keys(&mut settings, &mut Keys::Read(&mut fields));
    slips::failure_statuses(at, &settings.failure_statuses);
    let quota_key = settings.quota.as_ref().and_then(|quota| quota.key.as_ref());
    if quota_key.is_some_and(RequestKey::is_client_address) {
        at.error(
            "a quota with key: client_address must be set on a service: in defaults, it would \
             make older agents reject the whole file",
        );
    }
    for key in ["routes", "backends"] {
        fields.forbid(
            key,
            "must be set on each service: services that shared this key could not be told apart",
        );
    }
    fields.finish();
    settings
}

fn read_pops<'a>(at: &At<'a>) -> Pops<'a> {
    let entries = named(at, "POP", MAX_POPS);
    let mut pops = BTreeMap::new();
    for (name, at) in entries {
        match PopId::new(name) {
            Ok(id) => {
                let region_order = section("pop", pop).parse(&at).unwrap_or_default();
                pops.insert(id, (at, Pop { region_order }));
            }
            Err(error) => at.error(error),
        }
    }
    pops
}

fn named<'a>(at: &At<'a>, what: &str, max: usize) -> Vec<(&'a str, At<'a>)> {
    let Some(fields) = at.fields() else {
        return Vec::new();
    };
    let entries: Vec<_> = fields.named().collect();
    if (1..=max).contains(&entries.len()) {
        return entries;
    }
    at.error(format_args!(
        "{} entries: give 1 to {max}, each named after its {what}",
        entries.len()
    ));
    Vec::new()
}

fn region_order(at: &At<'_>) -> Option<Vec<RegionName>> {
    let items = at.items()?;
    if items.is_empty() || items.len() > MAX_REGIONS {
        at.error(format_args!(
            "{} regions: list 1 to {MAX_REGIONS}",
            items.len()
        ));
    }
    let mut regions = Vec::new();
    for item in &items {
        match item.text().map(RegionName::new) {
            None => {}
            Some(Err(error)) => item.error(error),
            Some(Ok(region)) if regions.contains(&region) => {
                item.error(format_args!("{} is in the list twice", item.value));
            }
            Some(Ok(region)) => regions.push(region),
        }
    }
    Some(regions)
}

fn read_services<'a>(at: &At<'a>, defaults: &Defaults<'_>) -> Services<'a> {
    let mut services = BTreeMap::new();
    for (name, at) in named(at, "service", MAX_SERVICES) {
        match ServiceName::new(name) {
            Ok(name) => {
                if let Some(service) = service(at, services.len(), &name, defaults) {
                    services.insert(name, service);
                }
            }
            Err(error) => at.error(error),
        }
    }
    services
}

fn service<'a>(
    at: At<'a>,
    position: usize,
    name: &ServiceName,
    defaults: &Defaults<'_>,
) -> Option<ServiceRead<'a>> {
    let mut fields = at.fields()?;
    let routes = fields.get("routes");
    if let Some(at) = routes.as_ref().filter(|at| at.is_empty()) {
        at.error("is empty: give at least one route, for example [{path_prefix: /}]");
    }
    let backends = required(&mut fields, "backends", "one region with its endpoints");
    let mut settings = defaults.settings.clone();
    settings.owner.clone_from(&defaults.owner);
    shared_keys(&mut settings, &mut Keys::Read(&mut fields));
    let routes = routes
        .map(|at| routes::read(&at, &settings))
        .unwrap_or_default();
    let role_port = settings.role_check.as_ref().and_then(|check| check.port);
    let backends = backends
        .map(|at| backends::read(&at, name, role_port))
        .unwrap_or_default();
    Service::own_keys(&mut settings, &mut Keys::Read(&mut fields));
    let requires = &mut settings.requires;
    requires.extend(features::implied(at.value, defaults.written).map(str::to_owned));
    requires.sort_unstable();
    requires.dedup();
    fields.finish();
    let inherited = &defaults.settings;
    let has_own_failover = settings.failover != inherited.failover
        || (settings.role_check.is_some() && settings.role_check != inherited.role_check);
    if backends.len() == 1 && has_own_failover {
        at.report.warn(format!(
            "{}.failover has no effect: there is no other region than {}",
            at.path,
            backends.keys().map(|r| r.as_str()).collect::<String>()
        ));
    }
    if at.value.get("affinity_same_site").is_some() && settings.affinity_cookie().is_none() {
        at.warn("affinity_same_site has no effect without affinity: cookie:NAME");
    }
    slips::failure_statuses(&at, &settings.failure_statuses);
    slips::named_clusters(&backends);
    warn_of_upgrades(&at, &backends, &settings);
    warn_of_names(&at, &routes, &backends, &settings);
    Some(ServiceRead {
        at,
        position,
        routes,
        backends,
        settings,
    })
}

/// Warns if a service combines `upgrades` with HTTP/2 over plain text. Upgrade requests are always
/// sent over HTTP/1.1, which a plain-text HTTP/2 backend may not support. With TLS there is no
/// warning, because the protocol is negotiated.
fn warn_of_upgrades(at: &At<'_>, backends: &Backends<'_>, settings: &Service) {
    let plain = |backend: &Backend| backend.endpoints.iter().any(|e| e.scheme == Scheme::Http);
    let mut regions = backends.iter();
    let plain = regions.find(|(_, (_, backend))| backend.as_ref().is_some_and(plain));
    let both = settings.protocol == UpstreamProtocol::Http2 && !settings.upgrades.is_empty();
    if let Some((region, _)) = plain.filter(|_| both) {
        at.report.warn(format!(
            "{}.upgrades reach backends over HTTP/1.1 although protocol is http2: if an http \
             endpoint in {region} supports only HTTP/2, clients that request {} get 502",
            at.path,
            settings.upgrades.join(" or ")
        ));
    }
}

/// Returns the list or mapping under `key`, reporting an error if it is missing or empty.
fn required<'a>(fields: &mut Fields<'a>, key: &'static str, least: &str) -> Option<At<'a>> {
    let at = fields.get(key);
    match &at {
        None => fields
            .at
            .error(format_args!("{key} is missing: give at least {least}")),
        Some(at) if at.is_empty() => at.error(format_args!("is empty: give at least {least}")),
        Some(_) => {}
    }
    at
}
