//! Precomputes, for each core, all the configuration that a route's requests to one service need.
//!
//! That includes which form of a path is forwarded: the path as it was sent, or the normalised
//! path, which selects the route.
//!
//! A trusted proxy may have applied its own rules to the path as it was sent. Normalising that path
//! would turn `/x/../admin`, which the proxy allowed, into `/admin`, which it denies. By default,
//! the agent therefore forwards such a path unchanged, or rejects it where that would be unsafe.

use std::{borrow::Cow, collections::BTreeSet, rc::Rc, sync::Arc, time::Duration};

use agent_core::admit::{ranking::Ranking, service::Service, snapshot::Snapshot};
use fleet_config::{
    AddressRange, HostHeader, Repeatable, Router, Timeouts,
    model::{Fleet, PathMatch, Route, RouteEntry},
    paths,
};
use fleet_rules::ids::ServiceName;

use crate::{
    backend::connections::Connections,
    config::external::External,
    request::{
        affinity::Affinity,
        agent_error::AgentError,
        cacheable::Sharing,
        chain::Trust,
        client_request::ClientRequest,
        filter::{Filters, Parts, mirror::Mirror, split::Split},
        routing::IdentityFields,
        upgrade::AllowedUpgrades,
        validate::Invalid,
    },
};

/// A route combined with the service that it sends requests to.
#[derive(Debug)]
pub(crate) struct Destination {
    /// The service, with its regions in this POP's order of preference.
    pub(crate) service: Arc<Service>,
    /// The route's path as used in span names: `/login`, or `/api/*` for a prefix.
    pub(crate) route: Arc<str>,
    /// The route's index among all routes in the fleet file.
    pub(crate) number: usize,
    /// The key that identifies the route in reports.
    pub(crate) key: u64,
    /// The route's filters, or `None` if it has none.
    pub(crate) filters: Option<Filters>,
    /// Whether the route divides its traffic between versions of a service. If so, this
    /// destination's request outcomes are compared with those of another version.
    pub(crate) is_split: bool,
    /// The rules that give each request its priority and its shed key, a value such as a user ID by
    /// which requests are grouped for load shedding.
    pub(crate) ranking: Ranking,
    /// Whose `baggage` may carry a priority. `None` if no service of the fleet trusts anybody's.
    pub(super) trust: Option<Trust>,
    /// The session affinity setting, if clients must stay with one endpoint.
    pub(crate) affinity: Option<Affinity>,
    pub(crate) timeouts: Timeouts,
    /// The route's `timeouts.first_byte`. Zero means that its streams are silent by design.
    pub(crate) first_byte: Option<Duration>,
    /// Whether the fleet file explicitly limits the time for connecting, with `timeouts.connect` or
    /// `timeouts.per_try`.
    pub(crate) fixed_connect: bool,
    /// How long a request may wait while no endpoint accepts connections.
    pub(crate) wait_for_endpoint: Option<Duration>,
    /// The HTTP response statuses for which a request is retried. If the list is empty, the default
    /// statuses are retried.
    pub(crate) retry_statuses: Box<[u16]>,
    /// The maximum size of a request body, in bytes.
    pub(crate) max_request_bytes: Option<u64>,
    pub(crate) upgrades: AllowedUpgrades,
    /// Whether any backend receives a different host, path or headers than the client sent.
    pub(crate) renames: bool,
    pub(crate) path_rule: PathRule,
    /// Whether this route shares its servers with another route that has an access rule that this
    /// route lacks. If so, headers that override the request path are removed even if a trusted
    /// proxy sent them, because they could be used to reach the other route's protected paths.
    pub(crate) is_beside_guard: bool,
    /// Whether the route has access checks, or responds with an error.
    pub(crate) is_guarded: bool,
    pub(crate) has_write_region: bool,
    pub(crate) repeatable: Repeatable,
    pub(crate) long_poll: Option<bool>,
    pub(crate) sharing: Sharing,
    pub(crate) identity: IdentityFields,
}

/// Builds the router that maps requests to the destinations of a configuration.
pub(crate) fn router(
    snapshot: &Snapshot,
    connections: &Rc<Connections>,
) -> Router<Rc<Destination>> {
    let mut builder = Builder {
        snapshot,
        parts: Parts::new(External::of(snapshot), snapshot.fleet(), connections),
        routed_by: IdentityFields::routed_by(snapshot.fleet()),
        beside_guards: snapshot.fleet().routes_beside_guards(),
        trusted: Trust::of_admins(snapshot.fleet()),
    };
    Router::of(snapshot.fleet(), |entry| builder.of_route(entry))
}

struct Builder<'a> {
    snapshot: &'a Snapshot,
    parts: Parts<'a>,
    routed_by: Vec<&'a str>,
    beside_guards: BTreeSet<usize>,
    trusted: Option<Rc<[AddressRange]>>,
}

impl Builder<'_> {
    fn of_route(&mut self, entry: RouteEntry<'_>) -> Option<Rc<Destination>> {
        let mut targets = |shares: &[(ServiceName, f64)], is_split| {
            let target = |(name, share): &(ServiceName, f64)| {
                let filters = self
                    .parts
                    .of_target(entry, self.snapshot.fleet().service(name.as_str()));
                let destination = self.destination(entry, name, filters, is_split)?;
                Some((Rc::new(destination), *share))
            };
            Vec::from_iter(shares.iter().filter_map(target))
        };
        let splits = targets(&entry.route.split, true);
        let mirrors = targets(&entry.route.mirror, false);
        let split = Split::new(entry, splits, &self.snapshot.splits);
        let is_split = split.is_some();
        let mirror = Mirror::new(mirrors, entry.route.mirror_writes);
        let filters = self.parts.of_route(entry, split, mirror);
        self.destination(entry, entry.name, filters, is_split)
            .map(Rc::new)
    }

    /// Precomputes the settings that the route `entry` needs to send its requests to the service
    /// `name`.
    fn destination(
        &self,
        entry: RouteEntry<'_>,
        name: &ServiceName,
        filters: Option<Filters>,
        is_split: bool,
    ) -> Option<Destination> {
        let route = entry.route;
        let settings = self.snapshot.fleet().services.get(name)?;
        let timeouts = entry.route.timeouts.unwrap_or(settings.timeouts);
        let named = |backend| settings.host_header_of(backend) != HostHeader::Client;
        let mut backends = settings.backends.values();
        let renames = backends.any(|backend| {
            backend.path.is_some() || named(backend) || !backend.request_headers.is_empty()
        });
        Some(Destination {
            service: self.snapshot.services.get(name)?.clone(),
            number: entry.number,
            key: entry.route.key(),
            route: span_name(route),
            renames: renames || filters.as_ref().is_some_and(|all| all.rewrite().is_some()),
            filters,
            is_split,
            ranking: Ranking::of(route.priority, settings),
            trust: self
                .trusted
                .clone()
                .map(|ranges| Trust::new(self.snapshot.fleet(), entry, settings, ranges)),
            affinity: Affinity::new(settings).or_else(|| Affinity::new(entry.service)),
            timeouts,
            first_byte: route.first_byte,
            fixed_connect: settings.timeouts.fixed_connect || timeouts.per_try.is_some(),
            wait_for_endpoint: settings
                .timeouts
                .wait_for_endpoint
                .map(|wait| wait.min(timeouts.total)),
            retry_statuses: settings
                .retry
                .iter()
                .flat_map(|retry| retry.statuses.clone())
                .collect(),
            max_request_bytes: route.max_request_bytes,
            upgrades: AllowedUpgrades::of(entry, self.snapshot.fleet()),
            path_rule: PathRule::of(entry, self.snapshot.fleet()),
            is_beside_guard: self.beside_guards.contains(&entry.number),
            is_guarded: route.is_access_rule(),
            has_write_region: settings.has_write_region(),
            repeatable: entry.route.repeatable,
            long_poll: entry.route.long_poll,
            sharing: Sharing::new(entry, settings),
            identity: IdentityFields::new(entry, self.snapshot.fleet(), &self.routed_by),
        })
    }
}

fn span_name(route: &Route) -> Arc<str> {
    match &route.path {
        PathMatch::Prefix(path) => format!("{}/*", path.trim_end_matches('/')).into(),
        path => path.as_str().into(),
    }
}

/// A route's rule for paths that differ from their normalised form.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PathRule {
    /// `normalize_path: true` forwards the normalised path.
    Normalise,
    /// `normalize_path: false` forwards the path as it was sent.
    Keep,
    /// The default forwards a trusted proxy's path as it was sent, and normalises all others.
    KeepIfTrusted {
        /// Whether dot segments are unsafe, because they could lead out of a region's `path`, or
        /// because an auth service and the backend could read them differently.
        rejects_dots: bool,
    },
}

impl PathRule {
    pub(crate) fn of(entry: RouteEntry<'_>, fleet: &Fleet) -> Self {
        let route = entry.route;
        if !route.normalize_path {
            return Self::Keep;
        }
        if route.fixed_normalize_path {
            return Self::Normalise;
        }
        let services = entry.services().filter_map(|name| fleet.services.get(name));
        let mut backends = services.flat_map(|service| service.backends.values());
        let access = route.filters.access.as_deref();
        Self::KeepIfTrusted {
            rejects_dots: backends.any(|backend| backend.path.is_some())
                || access.is_some_and(|access| access.forward_auth.is_some()),
        }
    }

    /// Returns the path for redirects and auth services. It is normalised even if the request comes
    /// from a trusted proxy, unless the route has `normalize_path: false`.
    pub(crate) fn for_filters(self, asked: &ClientRequest) -> Cow<'_, str> {
        let path = asked.path();
        match self {
            Self::KeepIfTrusted { .. } => paths::normalise(path).unwrap_or(path.into()),
            Self::Normalise | Self::Keep => path.into(),
        }
    }
}

/// Returns the path to forward to `destination`, which is either `sent` or its normalised form
/// `normal`. `route` finds the route that the request would take with another path.
pub(super) fn choose<'p, 'r>(
    destination: &Rc<Destination>,
    trusted: bool,
    sent: &'p str,
    normal: &'p str,
    route: impl Fn(&str) -> Option<&'r Rc<Destination>>,
) -> Result<&'p str, AgentError> {
    let rejects_dots = match destination.path_rule {
        PathRule::KeepIfTrusted { rejects_dots } if trusted => rejects_dots,
        PathRule::KeepIfTrusted { .. } | PathRule::Normalise => return Ok(normal),
        PathRule::Keep => return check_stays_on_route(destination, sent, route).map(|()| sent),
    };
    check_stays_on_route(destination, sent, &route)?;

    let rewrite = destination.filters.as_ref().and_then(Filters::rewrite);
    if (rejects_dots || destination.is_beside_guard || rewrite.is_some())
        && paths::unresolved(sent).is_ok_and(|path| paths::has_dot_segment(&path))
    {
        return Err(may_leave_its_route());
    }

    // The proxy may have matched the path literally, and so have taken `//admin` or `/%61dmin` for
    // a path of another route. The case of an escape's hex digits makes no difference to a backend.
    let literal = if sent.eq_ignore_ascii_case(normal) {
        normal
    } else {
        sent
    };
    let other = route(literal);
    let is_same_route = other.is_some_and(|other| Rc::ptr_eq(other, destination));
    let is_harmless = |other: &Rc<Destination>| {
        other.service.name == destination.service.name && !destination.is_beside_guard
    };
    match rewrite {
        Some(rewrite) if is_same_route && !rewrite.merges_slashes(literal) => Ok(literal),
        None if is_same_route || other.is_none_or(is_harmless) => Ok(sent),
        _ => Err(may_leave_its_route()),
    }
}

/// Checks that a path which is forwarded as it was sent matches the same route whether or not the
/// backend resolves `..` and merges repeated slashes.
fn check_stays_on_route<'r>(
    destination: &Rc<Destination>,
    sent: &str,
    route: impl Fn(&str) -> Option<&'r Rc<Destination>>,
) -> Result<(), AgentError> {
    let leads_here = |path: &str| route(path).is_some_and(|to| Rc::ptr_eq(to, destination));
    let stays = |path: String| {
        leads_here(&path) && paths::normalise(&path).is_ok_and(|resolved| leads_here(&resolved))
    };
    if paths::unresolved(sent).is_ok_and(stays) {
        Ok(())
    } else {
        Err(may_leave_its_route())
    }
}

fn may_leave_its_route() -> AgentError {
    let why = "the path may lead out of its route, which passes it as it came";
    AgentError::Invalid(Invalid::Ambiguous(why))
}
