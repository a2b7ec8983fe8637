//! Decides how a request uses the cache: whether it can be served from the cache, invalidates
//! entries, or bypasses it.

use std::{
    collections::BTreeSet,
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
};

use agent_core::admit::ranking::field;
use fleet_config::{
    RequestKey, Scheme,
    model::{Affinity, RouteEntry, Service},
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use http_body::Body as _;
use response_cache::{
    directives::Directives,
    freshness,
    key::{BaseUrl, Key},
    sharing::{self, Asker, Credentials},
};

use crate::request::{
    client_request::{Client, ClientRequest},
    context::Context,
    headers,
    path_headers::overrides_path,
};

/// The settings from the fleet file that determine which clients may share a route's cached
/// responses.
#[derive(Debug, Default)]
pub(crate) struct Sharing {
    /// A hash of the route and of the changes it makes to requests. Cached responses stay valid
    /// across fleet file changes that leave this hash the same.
    route: u64,
    /// The request headers that the fleet file uses to distinguish clients. The cache treats them
    /// as credentials, because the response may depend on the user.
    credentials: Vec<HeaderName>,
    /// The request headers that the service's `harmless_headers` setting declares not to identify a
    /// user, so that they do not prevent sharing a cached response.
    harmless: Vec<HeaderName>,
    /// The request headers that the route matches on. They cannot identify a user, because all
    /// requests on the route have the same values in them.
    matched: Vec<HeaderName>,
    /// Whether the cache treats every request on the route as identifying a user. This is the case
    /// if the route has an `access` check or tells clients apart by their address.
    identifies_all: bool,
}

impl Sharing {
    /// Works out which clients may share the cached responses to a route's requests. `target` is
    /// the service that receives the requests: the route's own service or the target of a traffic
    /// split.
    pub(crate) fn new(entry: RouteEntry<'_>, target: &Service) -> Self {
        if target.fallback.is_none() {
            return Self::default();
        }
        let access = entry.route.filters.access.as_deref();
        let mut identifies_all = access.is_some_and(|access| {
            access.jwt.is_some() || access.forward_auth.is_some() || !access.allow.is_empty()
        });
        let mut names = Vec::new();
        for service in [entry.service, target] {
            let quota_key = service.quota.iter().flat_map(|quota| &quota.key);
            for key @ RequestKey::Header(name) in quota_key.chain(&service.priority.shed_key) {
                identifies_all |= key.is_client_address();
                names.push(name);
            }
            if let Some(Affinity::Header(name)) = &service.affinity {
                names.push(name);
            }
            names.extend(
                service
                    .fallback
                    .iter()
                    .flat_map(|cache| &cache.credential_headers),
            );
        }
        names.sort_unstable();
        names.dedup();
        let matched = entry
            .route
            .headers
            .iter()
            .filter_map(|(name, _)| field(name));
        let mut hasher = DefaultHasher::new();
        hash_route(entry, target, &mut hasher);
        let harmless = target
            .fallback
            .as_ref()
            .map_or(&[][..], |cache| &cache.harmless_headers);
        (&names, harmless, identifies_all).hash(&mut hasher);
        Self {
            route: hasher.finish(),
            credentials: names.into_iter().filter_map(|name| field(name)).collect(),
            harmless: harmless.iter().filter_map(|name| field(name)).collect(),
            matched: matched
                .filter(|name| name != header::AUTHORIZATION)
                .collect(),
            identifies_all,
        }
    }

    /// Finds anything in a request that could identify its user, which limits whether the cached
    /// response may be shared. `sent` are the headers from the client, and `forwarded` are the
    /// headers that backends receive.
    fn identify(
        &self,
        client: &Client,
        sent: &HeaderMap,
        forwarded: &HeaderMap,
    ) -> (Credentials, Option<Identifier>) {
        if self.identifies_all {
            return (Credentials::Explicit, Some(Identifier::Route));
        }
        if let Some(connection) = Identifier::of_connection(client) {
            return (Credentials::Explicit, Some(connection));
        }
        let is_exempt = |name: &HeaderName| {
            self.harmless.contains(name)
                || !forwarded.contains_key(name)
                || (self.matched.contains(name) && sent.get_all(name).iter().count() == 1)
                // A header that overrides the request path does not count as a credential, because
                // its value is already part of the cache key.
                || overrides_path(name)
        };
        let (credentials, name) = Credentials::find(sent, &self.credentials, is_exempt);
        (credentials, name.cloned().map(Identifier::Header))
    }

    /// Returns the hash that separates this request's cache entries from those of other routes. It
    /// also covers any headers with which a trusted proxy overrides the request path, because they
    /// change what the backend serves.
    fn route_of(&self, forwarded: &HeaderMap) -> u64 {
        let overrides = forwarded.iter().filter(|(name, _)| overrides_path(name));
        overrides.fold(self.route, |route, header| {
            let mut hasher = DefaultHasher::new();
            (route, header).hash(&mut hasher);
            hasher.finish()
        })
    }
}

/// The part of a request that may identify a user, and so keeps its response out of the shared
/// cache. It is shown in `Cache-Status`, so that operators can see why a response was not stored.
#[derive(Debug)]
pub(crate) enum Identifier {
    /// The route identifies every client, through an `access` check or by client address.
    Route,
    /// The client has authenticated this connection with NTLM or Negotiate, so every request on it
    /// identifies that user.
    Connection,
    Certificate,
    Header(HeaderName),
}

impl Identifier {
    /// Returns how the client's connection identifies a user, if it does. A trusted proxy's
    /// certificate does not count, because it identifies the proxy and not a user.
    fn of_connection(client: &Client) -> Option<Self> {
        if client.ties.is_authenticated() {
            return Some(Self::Connection);
        }
        (client.has_certificate && !client.trusted).then_some(Self::Certificate)
    }
}

impl fmt::Display for Identifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Route => f.write_str("route-identifies-client"),
            Self::Connection => f.write_str("authenticated-connection"),
            Self::Certificate => f.write_str("client-certificate"),
            Self::Header(name) => write!(f, "header:{name}"),
        }
    }
}

/// Hashes the route's match conditions, and the settings that change what the backends of `service`
/// receive. Cached responses are tied to this hash, so changing any of these settings stops them
/// from being served.
fn hash_route(entry: RouteEntry<'_>, service: &Service, hasher: &mut impl Hasher) {
    let route = entry.route;
    (entry.name, &route.hosts, &route.path).hash(hasher);
    (&route.methods, &route.headers, &route.query).hash(hasher);
    (&route.prefix_rewrite, &entry.route.path_rewrite).hash(hasher);
    entry.route.filters.request_headers.hash(hasher);
    service.own_headers[0].hash(hasher);
    let names = service
        .backends
        .values()
        .map(|backend| (service.host_header_of(backend).to_string(), &backend.path));
    BTreeSet::from_iter(names).hash(hasher);
}

/// How a request interacts with the cache.
#[derive(Debug)]
pub(crate) enum Question {
    /// The request may be served from the cache.
    Get(Box<Get>),
    /// The request has an unsafe method, so its success invalidates cached responses for its URL.
    Change(Box<BaseUrl>),
    /// The request bypasses the cache.
    Other,
}

/// A GET or HEAD request that may be served from the cache.
#[derive(Debug)]
pub(crate) struct Get {
    pub(crate) key: Key,
    route: u64,
    pub(crate) credentials: Credentials,
    identifier: Option<Identifier>,
    /// The request headers, as backends would receive them.
    pub(crate) headers: HeaderMap,
    pub(crate) said: Directives,
    /// Whether this is a HEAD request.
    pub(crate) head: bool,
}

impl Question {
    /// Classifies a request to a service that has a cache.
    pub(crate) fn of(context: &Context, asked: &ClientRequest) -> Self {
        let service = context.service().name.as_str();
        let scheme = match context.client.scheme_of(&asked.parts.headers) {
            Scheme::Https => "https",
            Scheme::Http => "http",
        };
        let parts = &asked.parts;
        let authority = asked.authority();
        let get = parts.method == Method::GET || parts.method == Method::HEAD;
        if authority.is_empty() || asked.grpc {
            return Self::Other;
        }
        if !parts.method.is_safe() {
            return Self::Change(Box::new(BaseUrl {
                scheme,
                authority: authority.to_owned(),
                path: asked.path().to_owned(),
            }));
        }
        // Bypass the cache for a GET that has a body, because only the backend knows how the body
        // affects the response (CVE-2025-4366).
        if !get || !asked.body.is_end_stream() || is_not_for_caches(&parts.headers) {
            return Self::Other;
        }
        let said = said(&parts.headers);
        if said.no_store {
            return Self::Other;
        }
        let Ok(host) = HeaderValue::from_str(authority) else {
            return Self::Other;
        };
        let destination = &context.destination;
        let mut headers = parts.headers.clone();
        headers::prepare_request(&mut headers, &context.client, &host);
        if let Some(filters) = &destination.filters {
            filters.change_request_headers(&mut headers);
        }
        let (credentials, identifier) =
            destination
                .sharing
                .identify(&context.client, &parts.headers, &headers);
        Self::Get(Box::new(Get {
            key: Key::new(service, scheme, authority, asked.path(), parts.uri.query()),
            route: destination.sharing.route_of(&headers),
            credentials,
            identifier,
            headers,
            said,
            head: parts.method == Method::HEAD,
        }))
    }
}

/// Returns whether the request must bypass the cache because it asks for a protocol upgrade or has
/// a precondition that only the backend can evaluate.
fn is_not_for_caches(headers: &HeaderMap) -> bool {
    let names = [
        header::UPGRADE,
        header::IF_MATCH,
        header::IF_UNMODIFIED_SINCE,
    ];
    names.iter().any(|name| headers.contains_key(name))
}

fn said(headers: &HeaderMap) -> Directives {
    if let Some(said) = Directives::of(headers, &header::CACHE_CONTROL) {
        return said;
    }
    let pragma = headers.get(header::PRAGMA);
    let pragma = pragma.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"no-cache"));
    Directives {
        no_cache: pragma,
        ..Directives::default()
    }
}

impl Get {
    /// Checks again, after the response has arrived, whether the client's connection identifies a
    /// user. Another request on the same connection may have authenticated it in the meantime.
    pub(crate) fn recheck_connection(&mut self, client: &Client) {
        if self.credentials != Credentials::Explicit
            && let Some(connection) = Identifier::of_connection(client)
        {
            self.credentials = Credentials::Explicit;
            self.identifier = Some(connection);
        }
    }

    /// Returns the part of this request that may identify a user and so keeps the response out of
    /// the shared cache. Returns `None` if there is no such part, or if the `response` headers
    /// explicitly allow sharing.
    pub(crate) fn prevents_sharing(&self, response: &HeaderMap) -> Option<&Identifier> {
        let identifier = self.identifier.as_ref();
        identifier.filter(|_| !sharing::is_marked(&freshness::directives(response)))
    }

    pub(crate) fn asker(&self) -> Asker<'_> {
        Asker::new(self.route, &self.headers, self.credentials)
    }

    /// Returns the key by which concurrent cache misses are grouped, so that requests with the same
    /// key can wait for one backend response.
    pub(crate) fn flight(&self) -> Key {
        self.key.of_route(self.route)
    }

    /// Returns whether the request is an unconditional, unauthenticated GET for the full response.
    /// Only such requests may share one backend response after a cache miss.
    pub(crate) fn is_plain(&self, sent: &HeaderMap) -> bool {
        let names = [
            header::AUTHORIZATION,
            header::RANGE,
            header::IF_NONE_MATCH,
            header::IF_MODIFIED_SINCE,
        ];
        !self.head && !names.iter().any(|name| sent.contains_key(name))
    }

    /// Returns whether the cache may add its own validators (such as `If-None-Match`) to the
    /// request.
    pub(crate) fn may_validate(&self) -> bool {
        !self.head && !self.headers.contains_key(header::RANGE)
    }
}
