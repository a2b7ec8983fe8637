//! Decides which form of a request's path is forwarded: the path as it was sent, or the normalised
//! path, which selects the route.
//!
//! A trusted proxy may have applied its own rules to the path as it was sent. Normalising that path
//! would turn `/x/../admin`, which the proxy allowed, into `/admin`, which it denies. By default,
//! the agent therefore forwards such a path unchanged, or rejects it where that would be unsafe.

use std::{borrow::Cow, rc::Rc};

use fleet_config::{
    model::{Fleet, RouteEntry},
    paths,
};

use crate::request::{
    agent_error::AgentError, client_request::ClientRequest, destination::Destination,
    filter::Filters, validate::Invalid,
};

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
