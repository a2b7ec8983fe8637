//! What a request needs from the cache.

use fleet_config::Scheme;
use http::{HeaderMap, HeaderValue, Method, header};
use http_body::Body as _;
use response_cache::{
    directives::Directives,
    freshness::Terms,
    key::{BaseUrl, Key},
};

use crate::request::{client_request::ClientRequest, context::Context};

/// A request's relation to the cache.
#[derive(Debug)]
pub(crate) enum Question {
    /// It may be answered from the cache.
    Get(Box<Get>),
    /// Its success invalidates cached answers.
    Change(Box<BaseUrl>),
    /// Nothing.
    Other,
}

/// A request that may be answered from the cache.
#[derive(Debug)]
pub(crate) struct Get {
    pub(crate) key: Key,
    /// A copy of its fields, as the request moves on with its own.
    pub(crate) headers: HeaderMap,
    pub(crate) said: Directives,
    /// It wants the header only.
    pub(crate) head: bool,
}

impl Question {
    /// Reads a request to a service.
    pub(crate) fn of(context: &Context, asked: &ClientRequest) -> Self {
        let service = context.service().name.as_str();
        let scheme = match context.client.scheme_of(&asked.parts.headers) {
            Scheme::Https => "https",
            Scheme::Http => "http",
        };
        let (parts, authority) = (&asked.parts, asked.authority());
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
        // Only the backend knows what the body of a GET means, so such requests are forwarded
        // (CVE-2025-4366).
        if !get || !asked.body.is_end_stream() || is_not_for_caches(&parts.headers) {
            return Self::Other;
        }
        let said = said(&parts.headers);
        if said.no_store {
            return Self::Other;
        }
        let (query, mut headers) = (parts.uri.query(), parts.headers.clone());
        if context.destination.authenticates {
            // Whichever field had the credentials, the answer is this caller's unless it is public.
            headers
                .entry(header::AUTHORIZATION)
                .or_insert(HeaderValue::from_static("access"));
        }
        Self::Get(Box::new(Get {
            key: Key::new(service, scheme, authority, asked.path(), query),
            headers,
            said,
            head: parts.method == Method::HEAD,
        }))
    }
}

/// Whether it asks for an upgrade or for the current state only.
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
    /// Whether its client may get the answer: requests with credentials only get public ones.
    pub(crate) fn may_have(&self, terms: &Terms) -> bool {
        terms.everybodys || !self.headers.contains_key(header::AUTHORIZATION)
    }

    /// Whether it asks for a complete answer, so that others may wait for it.
    pub(crate) fn is_plain(&self) -> bool {
        let names = [
            header::AUTHORIZATION,
            header::RANGE,
            header::IF_NONE_MATCH,
            header::IF_MODIFIED_SINCE,
        ];
        !self.head && !names.iter().any(|name| self.headers.contains_key(name))
    }

    /// Whether the cache may add its own validators.
    pub(crate) fn may_validate(&self) -> bool {
        !self.head && !self.headers.contains_key(header::RANGE)
    }
}
