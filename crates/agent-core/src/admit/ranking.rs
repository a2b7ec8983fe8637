//! Extracts the properties of a request that admission control needs:
//!
//! * Its priority and its kind.
//! * Its shed key, which decides how early the request is rejected when load is shed.
//! * Its quota key, which identifies the client for quotas.

use std::{net::IpAddr, sync::LazyLock};

use fleet_config::{AddressRange, RequestKey, model::Service};
use fleet_rules::{Priority, shed::ShedKey};
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::{
    admit::{latency::request_class::RequestClass, service::RequestInfo},
    chain::baggage::Member,
};

/// The loopback and private address ranges, and the shared range that some clusters give their pods.
const INTERNAL: [&str; 7] = [
    "127.0.0.0/8",
    "10.0.0.0/8",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "100.64.0.0/10",
    "::1",
    "fc00::/7",
];

/// Returns whether `address` is a loopback or private address.
pub fn is_internal(address: IpAddr) -> bool {
    static RANGES: LazyLock<Vec<AddressRange>> = LazyLock::new(|| {
        INTERNAL
            .into_iter()
            .filter_map(AddressRange::parse)
            .collect()
    });
    RANGES.iter().any(|range| range.contains(address))
}

/// One route's rules for classifying requests. They determine a request's priority, the key that
/// decides how early it is rejected when load is shed, and the key that identifies its client for
/// quotas.
#[derive(Debug)]
pub struct Ranking {
    route: Option<Priority>,
    header: Option<HeaderName>,
    /// The clients whose header may raise the priority. `None` means that clients cannot set it.
    trusted: Option<Box<[AddressRange]>>,
    default: Priority,
    shed_key: Option<HeaderName>,
    /// The header that identifies the client for per-client quotas.
    caller: Option<HeaderName>,
    /// Whether per-client quotas identify clients by their IP address.
    by_address: bool,
}

impl Ranking {
    /// Creates the rules for finding the priority and keys of requests on one route of `service`.
    /// `route` is the route's own priority, if the route sets one.
    pub fn of(route: Option<Priority>, service: &Service) -> Self {
        let rules = service.routes.iter().flat_map(|one| &one.filters.access);
        let mut verified = rules.flat_map(|access| access.identity_headers());
        let is_forgeable = |name: &String| !verified.any(|one| one == name);
        let trusted = service
            .priority
            .header
            .clone()
            .filter(is_forgeable)
            .map(|_| {
                let internal = INTERNAL.into_iter().filter_map(AddressRange::parse);
                internal
                    .chain(service.priority.trusted_callers.clone())
                    .collect()
            });
        Self {
            trusted,
            route,
            ..Self::trusting(service)
        }
    }

    /// Creates the rules for requests that this process makes itself, whose priority header is always believed.
    pub fn trusting(service: &Service) -> Self {
        let rule = &service.priority;
        let caller = service.quota.as_ref().and_then(|quota| quota.key.as_ref());
        Self {
            route: None,
            header: rule.header.as_deref().and_then(field),
            trusted: None,
            default: rule.default,
            shed_key: rule.shed_key.as_ref().and_then(key_field),
            caller: caller.and_then(key_field),
            by_address: caller.is_some_and(RequestKey::is_client_address),
        }
    }

    /// Returns the properties of a request that admission control needs, such as its priority and
    /// client. `address` supplies the hash of the client's IP address, and is called only if no
    /// header identifies the client.
    #[inline]
    pub fn info(
        &self,
        headers: &HeaderMap,
        kind: RequestClass,
        is_read: bool,
        address: impl FnOnce() -> ShedKey,
    ) -> RequestInfo {
        let info = self.of_headers(headers, is_read);
        let caller = info
            .caller
            .or(info.key.filter(|_| !self.by_address))
            .unwrap_or_else(address);
        RequestInfo {
            kind,
            client: caller.bits(),
            caller: info.caller.or(self.by_address.then_some(caller)),
            ..info
        }
    }

    /// Resets a priority that an untrusted client's header has raised. `is_within` says whether the
    /// client's address is in the given ranges.
    #[inline]
    pub fn verify(&self, info: &mut RequestInfo, is_within: impl FnOnce(&[AddressRange]) -> bool) {
        let usual = self.route.unwrap_or(self.default);
        if info.priority < usual && !self.trusted.as_deref().is_none_or(is_within) {
            info.priority = usual;
        }
    }

    /// Applies what a trusted caller passed on. The route and the priority header can lower the
    /// inherited priority, and the request's own shed key takes precedence.
    pub fn inherit(&self, info: &mut RequestInfo, headers: &HeaderMap, member: Member) {
        let has_header = |name| headers.contains_key(name);
        info.priority = if self.route.is_some() || self.header.as_ref().is_some_and(has_header) {
            info.priority.max(member.priority)
        } else {
            member.priority
        };
        if let (None, Some(group)) = (info.key, member.group) {
            info.key = Some(group.key());
            info.client = info.caller.unwrap_or(group.key()).bits();
        }
    }

    /// Returns a hash that identifies the request's client by its quota key, or else by its shed
    /// key or its address.
    #[inline]
    pub fn client(&self, headers: &HeaderMap, address: impl FnOnce() -> ShedKey) -> ShedKey {
        hashed(self.caller.as_ref(), headers)
            .or_else(|| hashed(self.shed_key.as_ref().filter(|_| !self.by_address), headers))
            .unwrap_or_else(address)
    }

    fn of_headers(&self, headers: &HeaderMap, is_read: bool) -> RequestInfo {
        RequestInfo {
            priority: self.priority(headers),
            key: hashed(self.shed_key.as_ref(), headers),
            caller: hashed(self.caller.as_ref(), headers),
            idempotent: is_read,
            ..RequestInfo::default()
        }
    }

    /// Returns the request's priority. The priority header can lower the route's priority but not
    /// raise it, because any client can set the header.
    fn priority(&self, headers: &HeaderMap) -> Priority {
        let named = self.header.as_ref().and_then(|name| headers.get(name));
        let named = named.map(|value| word(value).unwrap_or(self.default));
        match (self.route, named) {
            (Some(route), Some(named)) => route.max(named),
            (Some(only), None) | (None, Some(only)) => only,
            (None, None) => self.default,
        }
    }
}

/// Returns the hash of a header's value, or `None` if the request lacks that header.
pub fn hashed(name: Option<&HeaderName>, headers: &HeaderMap) -> Option<ShedKey> {
    let value = headers.get(name?)?;
    Some(ShedKey::of(value.as_bytes()))
}

/// Returns the name of the request header from which the configured `key` is read, or `None` if
/// that is not a valid header name.
fn key_field(key: &RequestKey) -> Option<HeaderName> {
    let RequestKey::Header(name) = key;
    field(name)
}

/// Parses a header name. Names from the configuration were validated when it was loaded.
pub fn field(name: &str) -> Option<HeaderName> {
    HeaderName::from_bytes(name.as_bytes()).ok()
}

fn word(value: &HeaderValue) -> Option<Priority> {
    let given = value.as_bytes().trim_ascii();
    let is_given = |p: &Priority| p.as_str().as_bytes().eq_ignore_ascii_case(given);
    Priority::ALL.into_iter().find(is_given)
}

#[cfg(test)]
mod tests {
    use Priority::{Critical, High, Low, Normal};

    use super::*;

    fn ranking(route: Option<Priority>, default: Priority) -> Ranking {
        Ranking {
            route,
            header: field("x-priority"),
            trusted: None,
            default,
            shed_key: field("x-user-id"),
            caller: None,
            by_address: false,
        }
    }

    fn headers(name: &'static str, value: Option<&'static str>) -> HeaderMap {
        let field = |value| {
            (
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            )
        };
        value.map(field).into_iter().collect()
    }

    #[test]
    fn of_route_and_header_the_lower_wins_and_unknown_words_are_the_default() {
        for (route, header, default, expected) in [
            (None, None, Normal, Normal),
            (None, None, Low, Low),
            (None, Some("CRITICAL"), Normal, Critical),
            (None, Some(" low "), Normal, Low),
            (None, Some("urgent"), High, High),
            (Some(Critical), None, Normal, Critical),
            (Some(Critical), Some("LOW"), Normal, Low),
            (Some(Low), Some("CRITICAL"), Normal, Low),
            (Some(High), Some("high"), Normal, High),
            (Some(Critical), Some("urgent"), Normal, Normal),
            (Some(Low), Some("urgent"), Normal, Low),
        ] {
            let found = ranking(route, default).priority(&headers("x-priority", header));
            assert_eq!(found, expected, "{route:?} {header:?} {default:?}");
        }
    }

    #[test]
    fn requests_of_one_key_are_kept_together_and_those_without_are_not() {
        let ranking = ranking(None, Normal);
        let key = |value| ranking.of_headers(&headers("x-user-id", value), true).key;
        assert_eq!(key(Some("ann")), key(Some("ann")));
        assert_ne!(key(Some("ann")), key(Some("bob")));
        assert_eq!(key(None), None);
    }
}
