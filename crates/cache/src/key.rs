//! Cache keys, which have two parts. The first is the service and the full URL, including scheme
//! and host. The second is the route and the request headers that `Vary` names or that
//! [describe the URL](crate::url_headers), with the values that the backend receives.
//!
//! A write request such as a POST invalidates all entries with the same first part, whatever their
//! route. Scheme and host are included because a key without them would serve one site's responses
//! to another (CVE-2026-2836).

use std::{borrow::Cow, sync::Arc};

use fleet_config::paths;
use http::{HeaderMap, HeaderName, Uri, header};

use crate::{directives::members, sharing::is_read_as, url_headers::UrlHeaders};

/// The first part of a cache key: the service and the URL.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Key(Arc<str>);

impl Key {
    /// Builds the cache key for a service and URL. `authority` is the host and port as the client
    /// sent them; letter case is ignored, but a different port gives a different key. `path` must
    /// be normalised. The query is used unchanged, because only the backend knows what it means.
    pub fn new(
        service: &str,
        scheme: &str,
        authority: &str,
        path: &str,
        query: Option<&str>,
    ) -> Self {
        // Joining the parts into one string cannot make two URLs share a cache key, because no part
        // contains a space, and only the query can contain a question mark.
        let mark = if query.is_some() { "?" } else { "" };
        let query = query.unwrap_or_default();
        let authority = if authority.bytes().any(|b| b.is_ascii_uppercase()) {
            Cow::Owned(authority.to_ascii_lowercase())
        } else {
            Cow::Borrowed(authority)
        };
        Self(format!("{service} {scheme}://{authority}{path}{mark}{query}").into())
    }

    /// Returns a key that combines this cache key with a route. Concurrent cache misses with the
    /// same combined key can share one backend request.
    pub fn of_route(&self, route: u64) -> Self {
        Self(format!("{} {route}", self.0).into())
    }

    /// Returns the key's length in bytes.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

/// A request's URL, against which relative references in the response are resolved.
#[derive(Debug, Clone)]
pub struct BaseUrl {
    pub scheme: &'static str,
    pub authority: String,
    /// The normalised path.
    pub path: String,
}

impl BaseUrl {
    /// Returns the cache key of this URL with the given query.
    pub fn key(&self, service: &str, query: Option<&str>) -> Key {
        Key::new(service, self.scheme, &self.authority, &self.path, query)
    }

    /// Resolves a URI `reference` (RFC 3986 §4.1) against this URL, and returns the cache key of
    /// the result. Returns `None` if the reference is invalid. Also returns `None` if it names
    /// another host, because one host must not invalidate another's cached responses.
    pub fn key_of(&self, service: &str, reference: &str) -> Option<Key> {
        let reference = reference.split('#').next()?;
        let uri: Uri = match reference.bytes().next()? {
            b'/' if reference.starts_with("//") => {
                format!("{}:{reference}", self.scheme).parse().ok()?
            }
            b'/' => reference.parse().ok()?,
            b'?' => format!("{}{reference}", self.path).parse().ok()?,
            _ if reference.contains("://") => reference.parse().ok()?,
            _ => {
                let folder = self.path.rfind('/').map_or("/", |at| &self.path[..=at]);
                format!("{folder}{reference}").parse().ok()?
            }
        };
        let same_scheme = uri.scheme_str().is_none_or(|scheme| scheme == self.scheme);
        let authority = uri.authority().map(http::uri::Authority::as_str);
        let same_host = authority.is_none_or(|host| host.eq_ignore_ascii_case(&self.authority));
        let path = paths::normalise(uri.path()).ok()?;
        let key = || Key::new(service, self.scheme, &self.authority, &path, uri.query());
        (same_scheme && same_host).then(key)
    }
}

/// The second part of a cache key: the values of the request headers that `Vary` names or that
/// describe the URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Variant {
    varied: Box<[Selected]>,
    url: UrlHeaders,
}

/// A header's name and its value, which is `None` if the request lacked the header.
type Selected = (HeaderName, Option<Box<[u8]>>);

impl Variant {
    /// Records the request's values for the headers that the response's `Vary` names, so that the
    /// cached response is served only to requests with the same values. Invalid header names are
    /// skipped.
    pub(crate) fn of(response: &HeaderMap, request: &HeaderMap) -> Self {
        let values = response.get_all(header::VARY).iter();
        let names = values.flat_map(|value| members(value.as_bytes()));
        let names = names.filter_map(|name| HeaderName::from_bytes(name).ok());
        Self {
            varied: names.map(|name| selected(name, request)).collect(),
            url: UrlHeaders::of(request),
        }
    }

    /// Returns whether the request has a header whose name resembles one that the response's `Vary`
    /// names, such as `Accept_Language` for `Accept-Language`. The backend might have read one as
    /// the other when it chose the response.
    pub(crate) fn is_ambiguous(&self, request: &HeaderMap) -> bool {
        let has_alias = |(name, _): &Selected| {
            request
                .keys()
                .any(|sent| sent != name && is_read_as(sent, name))
        };
        self.varied.iter().any(has_alias)
    }

    /// Returns whether a cached response suits `request`: each header in the variant
    /// must have the same value as in the original request.
    pub(crate) fn fits(&self, request: &HeaderMap) -> bool {
        let fits =
            |(name, value): &Selected| normalised(name, request).as_deref() == value.as_deref();
        self.varied.iter().all(fits) && self.url.fits(request)
    }

    /// Returns the approximate memory used by the variant, in bytes.
    pub(crate) fn len(&self) -> usize {
        let field = |(name, value): &Selected| {
            64 + name.as_str().len() + value.as_ref().map_or(0, |value| value.len())
        };
        self.varied.iter().map(field).sum::<usize>() + self.url.len()
    }
}

fn selected(name: HeaderName, request: &HeaderMap) -> Selected {
    let value = normalised(&name, request).map(Cow::into_owned);
    (name, value.map(Vec::into_boxed_slice))
}

/// Returns the value of the request header `name` in the form used for `Vary` comparisons: all
/// lines joined, without spaces around list members (RFC 9111 §4.1).
fn normalised<'a>(name: &HeaderName, request: &'a HeaderMap) -> Option<Cow<'a, [u8]>> {
    let values = request.get_all(name);
    let mut lines = values.iter();
    let first = lines.next()?.as_bytes();
    let many = lines.next().is_some();
    if !many && !first.contains(&b',') {
        return Some(Cow::Borrowed(first.trim_ascii()));
    }
    let mut all = Vec::with_capacity(first.len());
    for member in values.iter().flat_map(|value| members(value.as_bytes())) {
        if !all.is_empty() {
            all.push(b',');
        }
        all.extend_from_slice(member);
    }
    Some(Cow::Owned(all))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(fields: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            headers.append(*name, value.parse().expect("a value"));
        }
        headers
    }

    #[test]
    fn cve_2026_2836_a_key_has_service_scheme_host_port_path_and_query() {
        let key = |service, scheme, host, path, query| Key::new(service, scheme, host, path, query);
        let keys = [
            key("s", "http", "a", "/p", None),
            key("t", "http", "a", "/p", None),
            key("s", "https", "a", "/p", None),
            key("s", "http", "b", "/p", None),
            key("s", "http", "a:8080", "/p", None),
            key("s", "http", "a", "/P", None),
            key("s", "http", "a", "/p", Some("")),
            key("s", "http", "a", "/p", Some("q")),
            key("s", "http", "a", "/p", Some("Q")),
        ];
        let distinct: std::collections::HashSet<_> = keys.iter().collect();
        assert_eq!(distinct.len(), keys.len());
        let upper = key("s", "http", "A", "/p", None);
        assert_eq!(upper, keys[0]);
    }

    #[test]
    fn an_answer_can_only_name_what_is_on_its_own_host() {
        let base = BaseUrl {
            scheme: "http",
            authority: "a.example:80".to_owned(),
            path: "/dir/page".to_owned(),
        };
        let key = |path, query| Some(Key::new("s", "http", "a.example:80", path, query));
        for (reference, expected) in [
            ("/x", key("/x", None)),
            ("/y/../x?q#part", key("/x", Some("q"))),
            ("x", key("/dir/x", None)),
            ("../x", key("/x", None)),
            ("?q", key("/dir/page", Some("q"))),
            ("http://A.example:80/x", key("/x", None)),
            ("//a.example:80/x", key("/x", None)),
            ("https://a.example:80/x", None),
            ("http://b.example/x", None),
            ("//b.example/x", None),
            ("", None),
            ("http://[", None),
        ] {
            assert_eq!(base.key_of("s", reference), expected, "{reference}");
        }
    }

    #[test]
    fn a_variant_fits_requests_whose_fields_mean_the_same() {
        let vary = headers(&[("vary", "Foo, bar"), ("vary", "baz")]);
        let first = headers(&[("foo", "1, 2"), ("baz", " x "), ("other", "1")]);
        let variant = Variant::of(&vary, &first);
        for (request, fits) in [
            (&[("foo", "1,2"), ("baz", "x")][..], true),
            (
                &[("foo", "1"), ("foo", "2"), ("baz", "x"), ("other", "2")],
                true,
            ),
            (&[("foo", "2, 1"), ("baz", "x")], false),
            (&[("foo", "1, 2")], false),
            (&[("foo", "1, 2"), ("baz", "x"), ("bar", "")], false),
        ] {
            assert_eq!(variant.fits(&headers(request)), fits, "{request:?}");
        }
        assert!(Variant::of(&HeaderMap::new(), &first).fits(&HeaderMap::new()));
    }
}
