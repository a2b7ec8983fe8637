//! Compares the routes that one request takes in the old and the new fleet file.

use std::time::Duration;

use fleet_config::secrets::Sight;
use fleet_config::{
    Access, AddressRange, Jwt, Location, PathMatcher, Scheme, Timeouts,
    model::{Route, RouteEntry},
    show_duration,
};
use fleet_rules::rollout::{Effect, bucket_start, quantile};
use rampmeter_api::v1::RequestSample;

use crate::{decisions::rollouts::lowers_quota, state::config::in_words};

/// The smallest safe ratio of a route's timeout to its p99 latency. A new fleet file that lowers a
/// timeout below this ratio causes a warning.
const MARGIN: u32 = 2;

/// A latency counts as recent while its decaying count is at least this high, which is for about
/// five minutes after a single request.
const RECENT_COUNT: f32 = 0.1;

/// How many of the requests that take a route an effect applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Extent {
    All,
    /// The effect depends on the client or the scheme, which samples do not record.
    Some,
    /// Nothing suggests that a request exceeds the new limit, so there is no warning.
    Unlikely,
}

/// One effect on a request.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Outcome {
    pub(super) effect: Effect,
    pub(super) extent: Extent,
    /// What happens to the requests, such as "would match no route and get 404".
    pub(super) what: String,
}

/// Returns what happens to a request that takes the route `new` instead of `old`. `latencies` is the
/// recent histogram of the old route.
pub(super) fn between(
    old: RouteEntry<'_>,
    new: Option<RouteEntry<'_>>,
    request: &RequestSample,
    latencies: &[f32],
    sight: &Sight,
) -> Vec<Outcome> {
    let mut found = Vec::new();
    let mut add = |effect, extent, what: String| {
        found.push(Outcome {
            effect,
            extent,
            what,
        });
    };
    let Some(new) = new else {
        let what = "would match no route and get 404";
        add(Effect::Unrouted, Extent::All, what.to_owned());
        return found;
    };
    let (before, after) = (old.route, new.route);
    let route = || format!("{} ({})", new.name, new.describe(sight));
    let from = || {
        if old.name == new.name && before.key() == after.key() {
            "from the agents".to_owned()
        } else {
            format!("from the route {}", route())
        }
    };
    if let Some(redirect) = &after.filters.https_redirect
        && before.filters.https_redirect.is_none()
    {
        let what = format!(
            "would get a {} redirect to HTTPS {} if they arrive over plain HTTP, which loops \
             behind a proxy that ends TLS unless that proxy is trusted and sends X-Forwarded-Proto",
            redirect.status,
            from()
        );
        add(Effect::Redirect, Extent::Some, what);
    }
    if let Some(access) = after.filters.access.as_deref()
        && let Some(whom) = newly_denied(before.filters.access.as_deref(), access)
    {
        let what = format!("would be denied if they {whom}");
        add(Effect::Deny, Extent::Some, what);
    }
    let redirected = redirected(after, request);
    if let Some((redirect, extent)) = after.redirect.as_ref().zip(redirected)
        && before.redirect != after.redirect
    {
        let what = format!("would get a {} redirect {}", redirect.status, from());
        add(Effect::Redirect, extent, what);
    }
    if let Some(respond) = &after.respond
        && before.respond.as_ref().map(|old| old.status) != Some(respond.status)
    {
        let what = format!("would get a fixed {} response {}", respond.status, from());
        add(Effect::Respond, Extent::All, what);
    }
    if after.respond.is_some() || redirected == Some(Extent::All) {
        return found;
    }
    if new.name != old.name {
        let what = format!("would go to {} instead", route());
        add(Effect::Move, Extent::All, what);
    }
    if let Some(bytes) = after.max_request_bytes
        && before.max_request_bytes.is_none_or(|old| bytes < old)
    {
        let what = format!("would get 413 if their body has more than {bytes} bytes");
        add(Effect::TooLarge, Extent::Unlikely, what);
    }
    if lowers_quota(old.service, new.service) {
        let what = "would get 429 if they exceed the new quota";
        add(Effect::Quota, Extent::Unlikely, what.to_owned());
    }
    let timeouts = [old, new].map(|entry| entry.route.timeouts.unwrap_or(entry.service.timeouts));
    if let Some((extent, what)) = shorter_timeout(timeouts, latencies) {
        add(Effect::Timeout, extent, what);
    }
    found
}

/// Returns whether a route's `redirect` applies to a request with every scheme, or only with one.
fn redirected(route: &Route, request: &RequestSample) -> Option<Extent> {
    let redirect = route.redirect.as_ref()?;
    let matcher = PathMatcher::of(&route.path);
    let applies = [Scheme::Http, Scheme::Https].map(|scheme| {
        let from = Location::new(scheme, &request.host, &request.path);
        redirect.target(&from, &matcher).is_some()
    });
    match applies {
        [true, true] => Some(Extent::All),
        [false, false] => None,
        _ => Some(Extent::Some),
    }
}

/// Describes the requests that pass the access rule `old` but may fail `new`, if there are any.
fn newly_denied(old: Option<&Access>, new: &Access) -> Option<String> {
    let unrestricted = Access::default();
    let old = old.unwrap_or(&unrestricted);
    let mut ranges = not_covered(&new.deny, &old.deny);
    let mut conditions = Vec::new();
    if !new.allow.is_empty() {
        ranges.extend(not_covered(&old.allow, &new.allow));
        if old.allow.is_empty() {
            let allowed = in_words(&not_covered(&new.allow, &[]));
            conditions.push(format!("come from outside {allowed}"));
        }
    }
    if !ranges.is_empty() {
        conditions.push(format!("come from {}", in_words(&ranges)));
    }
    if let Some(jwt) = &new.jwt
        && !old.jwt.as_ref().is_some_and(|old| accepts_all(jwt, old))
    {
        conditions.push("lack a token that the new `jwt` settings accept".to_owned());
    }
    if let Some(auth) = &new.forward_auth
        && old.forward_auth.as_ref().map(|old| &old.url) != Some(&auth.url)
    {
        conditions.push("are not approved by the new `forward_auth` service".to_owned());
    }
    (!conditions.is_empty()).then(|| conditions.join(", or "))
}

/// Returns the names of the `ranges` that lie within none of the ranges `by`.
fn not_covered(ranges: &[AddressRange], by: &[AddressRange]) -> Vec<String> {
    let is_covered = |range: &AddressRange| {
        by.iter()
            .any(|wide| wide.prefix <= range.prefix && wide.contains(range.address))
    };
    let rest = ranges.iter().filter(|range| !is_covered(range));
    rest.map(|range| format!("{}/{}", range.address, range.prefix))
        .collect()
}

/// Returns whether the settings `new` accept every token that `old` accepts.
fn accepts_all(new: &Jwt, old: &Jwt) -> bool {
    old.issuer.iter().all(|name| new.issuer.contains(name))
        && old.audience.iter().all(|name| new.audience.contains(name))
        && old.audience_claim == new.audience_claim
        && (&old.jwks_file, &old.jwks_url) == (&new.jwks_file, &new.jwks_url)
}

fn shorter_timeout([old, new]: [Timeouts; 2], latencies: &[f32]) -> Option<(Extent, String)> {
    let for_headers = |of: Timeouts| of.response_headers.min(of.per_try.unwrap_or(of.total));
    let timeout = for_headers(new);
    if timeout >= for_headers(old) {
        let is_shorter = new.connect < old.connect
            || new.call_headers < old.call_headers
            || new.total < old.total
            || (new.total_ends_bodies && !old.total_ends_bodies);
        return is_shorter.then(|| (Extent::Unlikely, "would get a shorter timeout".to_owned()));
    }
    let what = format!("would get a timeout of {}", show_duration(timeout));
    let Some(slowest) = latencies.iter().rposition(|count| *count >= RECENT_COUNT) else {
        return Some((Extent::Unlikely, what));
    };
    let in_millis = |time: Duration| Duration::from_millis(time.as_micros().div_ceil(1000) as u64);
    let counts = Vec::from_iter(latencies.iter().copied().map(f64::from));
    let [p99, slowest] = [quantile(&counts, 0.99), bucket_start(slowest)].map(in_millis);
    Some(if timeout < MARGIN * p99 {
        let p99 = show_duration(p99);
        let what = format!("{what}, which is below or near their p99 latency of {p99}");
        (Extent::All, what)
    } else if timeout < slowest {
        let slowest = show_duration(slowest);
        let what = format!("{what}, although some of them took over {slowest}");
        (Extent::All, what)
    } else {
        (Extent::Unlikely, what)
    })
}
