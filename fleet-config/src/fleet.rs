//! Reading the whole file.

use std::{borrow::Cow, collections::BTreeMap};

use breaker_core::ids::{PopId, RegionName, ServiceName};

use crate::{
    backends,
    error::{ConfigErrors, Report},
    features, guard,
    model::{Backend, FleetConfig, Pop, Route, Scheme, Service},
    naming::warn_of_names,
    options::{FleetFile, FleetOptions, RouteOptions, ServiceOptions},
    read::{At, Fields},
    redirect,
    references::{check_regions, check_routes},
    routes,
    sections::Settings,
    settings::UpstreamProtocol,
    spelling::{plain_spaces, respell},
    split, ties, tree,
};

/// Most services and POPs; more would exceed one agent's memory and one `/metrics` page.
const MAX_SERVICES: usize = 10_000;
const MAX_POPS: usize = 1_000;
/// Most regions in one POP's order.
const MAX_REGIONS: usize = 100;

impl FleetConfig {
    /// Reads a fleet file, YAML or JSON. `source` names it in messages.
    ///
    /// # Errors
    /// Everything that is wrong with it, at once.
    pub fn parse(text: &str, source: &str) -> Result<Self, ConfigErrors> {
        FleetFile::parse(text, source).map(|file| file.config)
    }

    /// Like [`parse`](Self::parse), with the text in the spelling that agents and
    /// control planes of every version read: `"20"` as `20`, `1m30s` as `90s`.
    ///
    /// # Errors
    /// Everything that is wrong with it, at once.
    pub fn parse_respelled<'t>(
        text: &'t str,
        source: &str,
    ) -> Result<(Self, Cow<'t, str>), ConfigErrors> {
        FleetFile::parse_respelled(text, source).map(|(file, text)| (file.config, text))
    }

    /// Like [`parse`](Self::parse), but unknown keys are warnings: an agent must
    /// survive a file that a newer control plane has accepted.
    ///
    /// # Errors
    /// Everything else that is wrong with it, at once.
    pub fn parse_lenient(text: &str, source: &str) -> Result<(Self, Vec<String>), ConfigErrors> {
        let config = FleetFile::parse_lenient(text, source)?.config;
        let warnings = config.warnings.clone();
        Ok((config, warnings))
    }
}

impl FleetFile {
    /// As [`FleetConfig::parse`].
    ///
    /// # Errors
    /// Everything that is wrong with it, at once.
    pub fn parse(text: &str, source: &str) -> Result<Self, ConfigErrors> {
        read(text, source, false).map(|(file, _)| file)
    }

    /// As [`FleetConfig::parse_respelled`].
    ///
    /// # Errors
    /// Everything that is wrong with it, at once.
    pub fn parse_respelled<'t>(
        text: &'t str,
        source: &str,
    ) -> Result<(Self, Cow<'t, str>), ConfigErrors> {
        read(text, source, false)
    }

    /// As [`FleetConfig::parse_lenient`]; the warnings are in `config`.
    ///
    /// # Errors
    /// Everything but unknown keys that is wrong with it, at once.
    pub fn parse_lenient(text: &str, source: &str) -> Result<Self, ConfigErrors> {
        read(text, source, true).map(|(file, _)| file)
    }
}

fn read<'t>(
    text: &'t str,
    source: &str,
    lenient: bool,
) -> Result<(FleetFile, Cow<'t, str>), ConfigErrors> {
    let text = plain_spaces(text);
    let root = tree::read(&text, source)?;
    let report = Report::new(&text, source, lenient);
    let file = sections(&At::root(&root, &report));
    let (warnings, respelled) = report.finish()?;
    let mut file =
        file.ok_or_else(|| ConfigErrors::single(source, 0, "it is no fleet file".to_owned()))?;
    file.config.warnings = warnings;
    Ok((file, respell(text, respelled)))
}

fn sections(root: &At<'_>) -> Option<FleetFile> {
    let mut fields = root.fields()?;
    fields.skip_extensions();
    let pops = fields.get("pops");
    let defaults = fields.get("defaults");
    let services = fields.get("services");
    fields.finish();
    for (key, given, example) in [
        ("pops", &pops, "pops: {fra1: {region_order: [eu-west]}}"),
        (
            "services",
            &services,
            "services: {payments: {routes: […], backends: {…}}}",
        ),
    ] {
        if given.is_none() {
            root.error(format_args!(
                "{key} is missing: give at least one, for example {example}"
            ));
        }
    }
    let defaults = Defaults {
        settings: defaults.as_ref().map(read_defaults).unwrap_or_default(),
        written: defaults.map(|at| at.value),
    };
    let pops = pops.map(|at| read_pops(&at)).unwrap_or_default();
    let services = services
        .map(|at| read_services(&at, &defaults))
        .unwrap_or_default();
    check_routes(&services);
    split::check(&services);
    check_regions(&pops, &services);
    let route_order = ties::order(&services);
    ties::warn(&services, &route_order);
    let options = services
        .iter()
        .map(|(name, read)| (name.clone(), read.options()));
    let options = FleetOptions::new(options, route_order);
    let places = services.iter().map(|(name, read)| {
        (
            name.clone(),
            Vec::from_iter(read.routes.iter().map(|(at, _)| at.clone())),
        )
    });
    let places = places.collect();
    let without_places = |(name, read): (ServiceName, ServiceRead<'_>)| (name, read.into_service());
    let config = FleetConfig {
        pops: pops
            .into_iter()
            .map(|(name, (_, pop))| (name, pop))
            .collect(),
        services: services.into_iter().map(without_places).collect(),
        warnings: Vec::new(),
    };
    let file = FleetFile { config, options };
    // A route with an error is missing, and may be the one that ends a redirect.
    if root.report.count() == 0 {
        redirect::loops::check(&file, &places);
        guard::warnings::check(&file, &places);
    }
    Some(file)
}

/// The section `defaults`.
struct Defaults<'a> {
    settings: Settings,
    written: Option<&'a tree::Value>,
}

fn read_defaults(at: &At<'_>) -> Settings {
    let Some(mut fields) = at.fields() else {
        return Settings::default();
    };
    let settings = Settings::default().read(&mut fields);
    if settings.has_quota_by_address() {
        at.error("a quota with key: client_address belongs to a service: older agents would refuse the whole file");
    }
    for key in ["routes", "backends"] {
        fields.forbid(
            key,
            "belongs to a service: services that shared it could not be told apart",
        );
    }
    fields.finish();
    settings
}

/// The POPs with their places in the file.
pub(crate) type Pops<'a> = BTreeMap<PopId, (At<'a>, Pop)>;

fn read_pops<'a>(at: &At<'a>) -> Pops<'a> {
    let entries = named(at, "POP", MAX_POPS);
    let mut pops = BTreeMap::new();
    for (name, at) in entries {
        match PopId::new(name) {
            Ok(id) => {
                let region_order = region_order(&at).unwrap_or_default();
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
    let mut fields = at.fields()?;
    let order = fields.get("region_order");
    fields.finish();
    let Some(at) = order else {
        at.error("region_order is missing: list the regions, the preferred one first");
        return None;
    };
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

/// A service, and the places of its parts in the file.
pub(crate) struct ServiceRead<'a> {
    pub(crate) at: At<'a>,
    /// How many services come before it.
    pub(crate) place: usize,
    pub(crate) routes: Vec<(At<'a>, Route)>,
    /// One for each route.
    pub(crate) route_options: Vec<RouteOptions>,
    pub(crate) backends: Backends<'a>,
    pub(crate) settings: Settings,
}

impl ServiceRead<'_> {
    /// Whether a route is left out for its errors.
    pub(crate) fn has_wrong_route(&self) -> bool {
        let written = self.at.value.get("routes");
        written.is_some_and(|routes| routes.items().len() > self.routes.len())
    }

    fn options(&self) -> ServiceOptions {
        let mut options = self.settings.options.clone();
        if self
            .route_options
            .iter()
            .any(|route| *route != RouteOptions::default())
        {
            options.routes.clone_from(&self.route_options);
        }
        options
    }

    fn into_service(self) -> Service {
        let settings = self.settings;
        let mut routes: Vec<_> = self.routes.into_iter().map(|(_, route)| route).collect();
        routes.shrink_to_fit();
        Service {
            routes,
            backends: self
                .backends
                .into_iter()
                .filter_map(|(region, (_, backend))| Some((region, backend?)))
                .collect(),
            breaker: settings.thresholds.policy(settings.timeouts.total),
            timeouts: settings.timeouts,
            limits: settings.limits,
            protocol: settings.protocol,
            host_header: settings.host_header,
            preserve_header_case: settings.preserve_header_case,
            tls: settings.tls,
            upgrades: settings.upgrades,
            ejection: settings.ejection,
            affinity: settings.affinity,
            priority: settings.priority,
            retry: settings.retry,
            throttle: settings.throttle,
            fallback: settings.fallback,
            cors: settings.cors,
            failover: settings.failover,
            health_check: settings.health_check,
        }
    }
}

pub(crate) type Backends<'a> = BTreeMap<RegionName, (At<'a>, Option<Backend>)>;

pub(crate) type Services<'a> = BTreeMap<ServiceName, ServiceRead<'a>>;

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
    place: usize,
    name: &ServiceName,
    defaults: &Defaults<'_>,
) -> Option<ServiceRead<'a>> {
    let mut fields = at.fields()?;
    // `split::check` reports a service without routes.
    let routes = fields.get("routes");
    if let Some(at) = routes.as_ref().filter(|at| at.is_empty()) {
        at.error("is empty: give at least one route, for example [{path_prefix: /}]");
    }
    let backends = required(&mut fields, "backends", "one region with its endpoints");
    let mut settings = defaults.settings.clone().read(&mut fields);
    let (routes, route_options) = routes
        .map(|at| routes::read(&at, &settings))
        .unwrap_or_default();
    let options = &mut settings.options;
    let backends = backends
        .map(|at| backends::read(&at, name, &mut options.backends))
        .unwrap_or_default();
    fields.read("requires", &mut options.requires, features::read);
    options
        .requires
        .extend(features::implied(at.value, defaults.written).map(str::to_owned));
    options.requires.sort_unstable();
    options.requires.dedup();
    fields.finish();
    if backends.len() == 1 && settings.failover != defaults.settings.failover {
        at.report.warn(format!(
            "{}.failover has no effect: there is no other region than {}",
            at.path,
            backends.keys().map(|r| r.as_str()).collect::<String>()
        ));
    }
    warn_of_upgrades(&at, &backends, &settings);
    warn_of_names(&at, &routes, &backends, &settings);
    Some(ServiceRead {
        at,
        place,
        routes,
        route_options,
        backends,
        settings,
    })
}

/// Upgrades are HTTP/1.1's, also at a backend that gets all else over HTTP/2. With TLS it picks
/// the protocol; in plain text it may support only one of the two.
fn warn_of_upgrades(at: &At<'_>, backends: &Backends<'_>, settings: &Settings) {
    let plain = |backend: &Backend| backend.endpoints.iter().any(|e| e.scheme == Scheme::Http);
    let mut regions = backends.iter();
    let plain = regions.find(|(_, (_, backend))| backend.as_ref().is_some_and(plain));
    let both = settings.protocol == UpstreamProtocol::Http2 && !settings.upgrades.is_empty();
    if let Some((region, _)) = plain.filter(|_| both) {
        at.report.warn(format!(
            "{}.upgrades reach backends over HTTP/1.1 although protocol is http2: if an http \
             endpoint in {region} speaks nothing but HTTP/2, clients that ask for {} get 502",
            at.path,
            settings.upgrades.join(" or ")
        ));
    }
}

/// A list or mapping that must have something in it.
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
