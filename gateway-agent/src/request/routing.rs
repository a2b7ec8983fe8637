//! Finds the route for a request, and checks that the request is acceptable on that route.
//!
//! A route can match on a header that the `access` filter sets, such as a subscription plan taken
//! from a token. A client cannot gain access by sending that header itself. The client's value only
//! decides which route's `access` filter runs first. The request is then routed again, using the
//! value that the filter has verified.

use std::{cell::Cell, collections::BTreeSet, rc::Rc};

use fleet_config::{
    RouteRequest,
    model::{Fleet, RouteEntry},
    paths,
};
use http::{HeaderMap, request::Parts};
use http_body::Body as _;

use crate::{
    core::{Core, Table},
    request::{
        agent_error::AgentError,
        client_request::{Client, ClientRequest},
        context::Context,
        destination::{self, Destination},
        filter::{Notes, Stop, identity_headers},
        gateway,
        upgrade::Offer,
        validate::{self, Invalid},
    },
    serve::client_body::ClientBody,
};

/// The identity headers that affect routing for one route. An identity header is one that an
/// `access` filter sets to describe the client, such as a subscription plan. Most fleets have no
/// routes that match on such headers.
#[derive(Debug, Default)]
pub(crate) struct IdentityFields {
    /// The headers describing the client's identity that this route matches on, but cannot verify,
    /// because only another route's `access` filter sets them.
    unverified: Vec<String>,
    /// The headers describing the client's identity that this route strips from incoming requests,
    /// because only an `access` filter may set them.
    removed: Vec<String>,
}

impl IdentityFields {
    /// Returns the names of all headers in the fleet that an `access` filter sets and a route
    /// matches on.
    pub(crate) fn routed_by(fleet: &Fleet) -> Vec<&str> {
        let set = identity_headers::of_services(fleet.services.keys(), fleet);
        let routes = fleet.services.values().flat_map(|service| &service.routes);
        let matched = routes
            .flat_map(|route| &route.headers)
            .map(|(name, _)| name.as_str());
        let both = matched
            .filter(|name| set.contains(name) && !identity_headers::is_sent_by_clients(name));
        Vec::from_iter(BTreeSet::from_iter(both))
    }

    pub(crate) fn new(entry: RouteEntry<'_>, fleet: &Fleet, routed_by: &[&str]) -> Self {
        if routed_by.is_empty() {
            return Self::default();
        }
        let access = entry.route.filters.access.as_deref();
        let sets = |name: &str| {
            access.is_some_and(|access| access.identity_headers().any(|own| own == name))
        };
        let matched = entry.route.headers.iter().map(|(name, _)| name.as_str());
        let removed = identity_headers::of_services(entry.services(), fleet).into_iter();
        Self {
            unverified: matched
                .filter(|name| routed_by.contains(name) && !sets(name))
                .map(str::to_owned)
                .collect(),
            removed: removed
                .filter(|name| routed_by.contains(name))
                .map(str::to_owned)
                .collect(),
        }
    }

    /// Returns whether a request must be routed again after this route's `access` filter has run,
    /// because headers that other routes match on may have been removed or replaced.
    pub(crate) fn may_change_route(&self) -> bool {
        !self.removed.is_empty()
    }
}

/// The result of routing a request.
struct Routed {
    destination: Rc<Destination>,
    /// The result of checking the request against the route. On success, holds the normalised path
    /// (if it must replace the original) and the request's offer to switch protocols.
    fit: Result<(Option<String>, Offer), AgentError>,
}

/// The result of checking a request against its route. `Ok(true)` means that the connection must be
/// closed after this request.
pub(super) type Checked = Result<bool, AgentError>;

impl Routed {
    #[inline]
    fn apply(self, asked: &mut ClientRequest) -> (Rc<Destination>, Checked) {
        let is_last = self.fit.map(|(path, offer)| {
            let is_last = offer.is_last_on_its_connection();
            asked.path = path;
            asked.upgrade = offer.accepted();
            is_last
        });
        (self.destination, is_last)
    }
}

/// Normalises a request and finds its route. This is deliberately not an `async fn`, because its
/// local variables would enlarge the future of every request.
pub(super) fn route(
    core: &Core,
    table: &Table,
    client: &Client,
    asked: &mut ClientRequest,
) -> Result<(Rc<Destination>, Checked), AgentError> {
    super::upgrade::translate(&mut asked.parts);
    let by = |fields: &HeaderMap| find(core, table, client, &asked.parts, &asked.body, fields);
    let mut routed = by(&asked.parts.headers)?;
    if !routed.destination.identity.unverified.is_empty() {
        routed = verifier(&routed.destination, asked.parts.headers.clone(), by).unwrap_or(routed);
    }
    Ok(routed.apply(asked))
}

/// Handles a request that matched the route `claimed` on headers describing the client's identity,
/// which `claimed` cannot verify. Looks for another route whose `access` filter can verify them.
///
/// To do so, the request is routed again without those headers. The resulting route is returned
/// only if its `access` filter sets at least one of them.
#[cold]
fn verifier(
    claimed: &Destination,
    mut fields: HeaderMap,
    by: impl Fn(&HeaderMap) -> Result<Routed, AgentError>,
) -> Option<Routed> {
    let mut names = claimed.identity.unverified.clone();
    // Keep removing unverified identity headers and routing again, until the request reaches a
    // route that matches on no such header. The loop ends because each iteration removes at least
    // one header.
    loop {
        for name in &names {
            fields.remove(name);
        }
        let next = by(&fields).ok()?;
        let identity = &next.destination.identity;
        if identity.unverified.is_empty() {
            return identity
                .removed
                .iter()
                .any(|name| names.contains(name))
                .then_some(next);
        }
        names.extend_from_slice(&identity.unverified);
    }
}

/// Runs the route's filters up to and including `access`, then routes the request again using the
/// identity headers that `access` has verified. If that gives a different route, the new route's
/// filters are run in the same way. If the request then no longer matches the new route, because
/// those filters changed the headers again, it is rejected.
pub(super) async fn route_by_identity(
    context: &mut Context,
    asked: &mut ClientRequest,
    notes: &mut Notes,
    checked: &mut Checked,
) -> Result<(), Stop> {
    let sent = asked.parts.clone();
    for _ in 0..2 {
        if let Some(filters) = &context.destination.filters {
            filters
                .identify(context, asked, notes, checked.map(drop))
                .await?;
        }
        let routed = find(
            &context.core,
            &context.table,
            &context.client,
            &sent,
            &asked.body,
            &asked.parts.headers,
        )?;
        if Rc::ptr_eq(&routed.destination, &context.destination) {
            return Ok(());
        }
        notes.come_from(&context.destination);
        (context.destination, *checked) = routed.apply(asked);
    }
    Err(AgentError::Forbidden.into())
}

/// Finds the route that the request would match if its headers were `fields`.
#[inline]
fn find(
    core: &Core,
    table: &Table,
    client: &Client,
    parts: &Parts,
    body: &ClientBody,
    fields: &HeaderMap,
) -> Result<Routed, AgentError> {
    let target = validate::inspect(parts, &client.host.limits).map_err(AgentError::Invalid)?;
    if core.via.is_in(&parts.headers) {
        return Err(AgentError::Loop);
    }
    // A proxy that rejects its clients' own routing headers may read only the first value, as nginx
    // does before 1.23. An empty first value would then hide the one that selects the route.
    let is_hidden = Cell::new(false);
    let has_header = |name: &str, value: &str| {
        let mut values = fields.get_all(name).iter();
        let Some(first) = values.next() else {
            return false;
        };
        let is_later = first != value && values.any(|sent| sent == value);
        is_hidden.set(is_hidden.get() || (is_later && first.is_empty()));
        is_later || first == value
    };
    let query = parts.uri.query().unwrap_or_default();
    let request = RouteRequest::new(&target.host, parts.method.as_str(), query, &has_header)
        .detect_preflight(|name| parts.headers.get(name)?.to_str().ok())
        .named_by_gateway(gateway::named_service(client, &parts.headers)?);
    let router = &table.router;
    let merged = paths::merged(&target.path);
    let destination = router.route(&request, &merged).ok_or_else(|| {
        if table.is_configured() {
            AgentError::NoRoute
        } else {
            AgentError::Unconfigured
        }
    })?;
    if client.trusted && is_hidden.get() {
        let why = "a header that selects the route is also sent empty";
        return Err(AgentError::Invalid(Invalid::Ambiguous(why)));
    }
    let sent = parts.uri.path();
    let forwarded = if merged == sent {
        Ok(sent)
    } else {
        let route = |path: &str| router.route(&request, path);
        destination::choose(destination, client.trusted, sent, &target.path, route)
    };
    let fit = if router.evades_guard(&request, &merged, forwarded.unwrap_or(sent)) {
        let why = "some servers read this path as that of a route with other access";
        Err(AgentError::Invalid(Invalid::Ambiguous(why)))
    } else {
        forwarded.and_then(|path| fit(destination, client, parts, body, path))
    };
    Ok(Routed {
        destination: destination.clone(),
        fit,
    })
}

/// Checks the request against the service's body size limit and allowed upgrades. Returns `path` if
/// it must replace the original, and the request's offer to switch protocols.
fn fit(
    destination: &Destination,
    client: &Client,
    parts: &Parts,
    body: &ClientBody,
    path: &str,
) -> Result<(Option<String>, Offer), AgentError> {
    gateway::check_bypass(client, destination, parts)?;
    check_declared_length(destination, body)?;
    let is_allowed = |protocol: &str| destination.upgrades.allows(protocol, client.trusted);
    let offer = Offer::of(parts, body.is_end_stream(), is_allowed)?;
    Ok(((path != parts.uri.path()).then(|| path.to_owned()), offer))
}

/// Rejects a request whose declared body length exceeds the limit, before anything is forwarded.
fn check_declared_length(destination: &Destination, body: &ClientBody) -> Result<(), AgentError> {
    let declared = body.size_hint().lower();
    match destination.max_request_bytes {
        Some(allowed) if declared > allowed => Err(AgentError::BodyTooLarge),
        _ => Ok(()),
    }
}
