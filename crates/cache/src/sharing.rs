//! Decides when the response to one client's request may be served to another client.
//!
//! **A response is shared only if both requests use the same route and have the same cache
//! [`key`](crate::key). In addition, the response must be marked as public, or no credential may be
//! involved.** Every request header counts as a credential unless it is known not to identify a
//! user.
//!
//! This is stricter than RFC 9111, which treats only `Authorization` as a credential and also
//! accepts `must-revalidate` as permission to share. That would be unsafe, because applications
//! also send `must-revalidate` on personal pages.
//!
//! A response is stored only if it satisfies RFC 9111 §3 and may be shared.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};

use crate::{
    conditional,
    directives::{Directives, members},
    freshness::{TARGETED, Terms, understood_as_lasting},
    harmless::is_harmless,
};

/// The kind of credentials that a request carries. It determines whether the cache may share
/// responses between this client and other clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Credentials {
    /// The request is anonymous.
    None,
    /// The request's only credentials are cookies. Cookies are only a weak sign that the response
    /// is personal, because browsers send them with every request.
    Cookies,
    /// The request may identify a user by something other than cookies. It has a header that is not
    /// known to be anonymous, arrived on an authenticated connection, or uses a route that
    /// identifies its clients.
    Explicit,
}

impl Credentials {
    /// Classifies the credentials in a request's headers. `named` lists the headers that the
    /// service declares as credentials.
    pub fn of(request: &HeaderMap, named: &[HeaderName]) -> Self {
        Self::find(request, named, |_| false).0
    }

    /// Classifies a request's credentials like [`Self::of`], and also returns the name of the
    /// header that determined the result.
    ///
    /// A header does not count as a credential if it is on the built-in list of harmless headers,
    /// or if `is_exempt` returns `true` for it. However, a header in `named` always counts as a
    /// credential.
    pub fn find<'h>(
        request: &'h HeaderMap,
        named: &[HeaderName],
        is_exempt: impl Fn(&HeaderName) -> bool,
    ) -> (Self, Option<&'h HeaderName>) {
        let mut found = (Self::None, None);
        for sent in request.keys() {
            let is_named = named.iter().any(|name| is_read_as(sent, name));
            if !is_named && sent == header::COOKIE {
                found = (Self::Cookies, Some(sent));
            } else if is_named || !(is_harmless(sent) || is_exempt(sent)) {
                return (Self::Explicit, Some(sent));
            }
        }
        found
    }

    /// Returns whether the response to a request with these credentials may be served to other
    /// clients. A cookie that the response sets also counts as a credential.
    pub fn may_share(self, response: &HeaderMap, said: &Directives) -> bool {
        let is_anonymous = self == Self::None && !response.contains_key(header::SET_COOKIE);
        !said.private && (is_anonymous || is_marked(said))
    }

    /// Returns whether a request with these credentials may be served a shared response. A client
    /// that sent explicit credentials expects a personal response, so it only gets responses that
    /// are marked as public.
    pub fn accept(self, terms: &Terms) -> bool {
        self != Self::Explicit || terms.everybodys
    }
}

/// The parts of a request that determine which cached responses it may be served.
#[derive(Debug, Clone, Copy)]
pub struct Asker<'a> {
    pub(crate) route: u64,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) credentials: Credentials,
}

impl<'a> Asker<'a> {
    /// Collects the parts of a request that the cache needs to select a stored response. `route` is
    /// a number that identifies the request's route and the changes that the route makes to
    /// requests. `headers` are the request headers as backends receive them.
    pub fn new(route: u64, headers: &'a HeaderMap, credentials: Credentials) -> Self {
        Self {
            route,
            headers,
            credentials,
        }
    }
}

/// Returns whether some servers treat the two header names as the same, such as `X-Key` and
/// `X_Key`. This happens because CGI reads every punctuation character as `_` (RFC 3875 §4.1.18).
pub fn is_read_as(sent: &HeaderName, name: &HeaderName) -> bool {
    let sent = sent.as_str().as_bytes();
    let name = name.as_str().as_bytes();
    let same =
        |(a, b): (&u8, &u8)| a == b || !(a.is_ascii_alphanumeric() || b.is_ascii_alphanumeric());
    sent.len() == name.len() && sent.iter().zip(name).all(same)
}

/// Marks a response as private, so that caches between the agent and the client do not serve it to
/// other clients. The client's browser may still store the response.
pub fn make_private(response: &mut HeaderMap) {
    let is_about_sharing = |member: &[u8]| {
        let name = member
            .split(|byte| *byte == b'=')
            .next()
            .unwrap_or_default();
        ["public", "private", "s-maxage"]
            .iter()
            .any(|word| name.eq_ignore_ascii_case(word.as_bytes()))
    };
    let lines = response.get_all(header::CACHE_CONTROL).iter();
    let mut kept = vec![&b"private"[..]];
    kept.extend(
        lines
            .flat_map(|line| members(line.as_bytes()))
            .filter(|member| !is_about_sharing(member)),
    );
    let value =
        HeaderValue::try_from(kept.join(&b", "[..])).unwrap_or(HeaderValue::from_static("private"));
    response.insert(header::CACHE_CONTROL, value);
    response.remove(TARGETED);
    response.remove("surrogate-control");
}

/// The request headers that the agent itself sets, such as those with the client's address. A
/// response whose `Vary` names one of these headers is not cached. The headers for scheme and host
/// are not listed, because those values are already part of every cache key.
const OURS: [HeaderName; 6] = [
    header::FORWARDED,
    header::VIA,
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("x-forwarded-port"),
    HeaderName::from_static("x-forwarded-server"),
    HeaderName::from_static("x-real-ip"),
];

/// A service's cache settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Purpose {
    /// Whether fresh responses are served from the cache without forwarding the request.
    pub serve_fresh: bool,
    /// How long a stale response may be served during an outage, unless the response itself allows
    /// less.
    pub stale_if_error: Duration,
}

/// Returns whether a complete response to a GET should be stored. `age` is the response's age on
/// arrival.
pub(crate) fn keeps(
    credentials: Credentials,
    purpose: Purpose,
    (status, headers): (StatusCode, &HeaderMap),
    said: &Directives,
    terms: &Terms,
    age: Duration,
) -> bool {
    let whole = !status.is_informational()
        && status != StatusCode::PARTIAL_CONTENT
        && status != StatusCode::NOT_MODIFIED;
    let known = understood_as_lasting(status) || known(status);
    let forbidden = if said.must_understand {
        !known
    } else {
        said.no_store
    };
    let allowed = understood_as_lasting(status) || terms.explicit;
    let every_variant = varies_without_end(headers);
    let shared = credentials.may_share(headers, said);
    let good = purpose.serve_fresh || status.as_u16() < 500;
    let whole = whole && allowed && good && !forbidden;
    whole && !every_variant && shared && is_of_use(purpose, headers, terms, age)
}

/// Returns whether the backend marked the response as shareable, with `public` or `s-maxage`.
pub fn is_marked(said: &Directives) -> bool {
    said.public || said.s_maxage.is_some()
}

/// Returns whether a stored copy of the response could ever be served or revalidated.
fn is_of_use(purpose: Purpose, headers: &HeaderMap, terms: &Terms, age: Duration) -> bool {
    let validates = purpose.serve_fresh && conditional::has_validator(headers);
    let helps = terms.helps(&Directives::default(), age, purpose.stale_if_error);
    validates || helps
}

/// Returns whether this is one of the statuses that are not cacheable by default, but that this
/// cache understands. The `must-understand` directive allows storing only understood statuses.
fn known(status: StatusCode) -> bool {
    matches!(
        status.as_u16(),
        201 | 202 | 302 | 303 | 307 | 400..=403 | 406..=409 | 411..=413 | 415..=417 | 421 | 422
            | 426 | 429 | 500 | 502..=505
    )
}

/// Returns whether the response's `Vary` header makes it useless to cache, because no other request
/// could match it. That is the case if `Vary` contains `*`, an invalid name, or a header that the
/// agent sets, such as the client's address.
fn varies_without_end(headers: &HeaderMap) -> bool {
    let values = headers.get_all(header::VARY).iter();
    let mut names = values.flat_map(|value| members(value.as_bytes()));
    names.any(|name| {
        let name = HeaderName::from_bytes(name);
        name.is_err() || name.is_ok_and(|name| name == "*" || OURS.contains(&name))
    })
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use crate::freshness;

    const NOBODY: Credentials = Credentials::None;
    const WITH_COOKIES: Credentials = Credentials::Cookies;
    const WITH_PASSWORD: Credentials = Credentials::Explicit;

    fn kept(
        serve_fresh: bool,
        asker: Credentials,
        status: u16,
        fields: &[(&'static str, &str)],
    ) -> bool {
        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            headers.append(*name, value.parse().expect("a value"));
        }
        let status = StatusCode::from_u16(status).expect("a status");
        let said = freshness::directives(&headers);
        let terms = freshness::terms(status, &headers, &said, SystemTime::now());
        let purpose = Purpose {
            serve_fresh,
            stale_if_error: Duration::from_secs(300),
        };
        keeps(
            asker,
            purpose,
            (status, &headers),
            &said,
            &terms,
            Duration::ZERO,
        )
    }

    #[test]
    fn for_an_emergency_good_answers_are_kept_unless_they_may_be_one_user_s() {
        const CC: &str = "cache-control";
        for (asker, status, fields, expected) in [
            (NOBODY, 200, &[][..], true),
            (NOBODY, 404, &[], true),
            (NOBODY, 201, &[], false),
            (NOBODY, 201, &[(CC, "max-age=1")], true),
            (NOBODY, 206, &[(CC, "max-age=1")], false),
            (NOBODY, 304, &[(CC, "max-age=1")], false),
            (NOBODY, 500, &[(CC, "max-age=1")], false),
            (NOBODY, 200, &[(CC, "no-store")], false),
            (NOBODY, 200, &[(CC, "private")], false),
            (NOBODY, 200, &[(CC, "no-cache")], false),
            (NOBODY, 200, &[(CC, "max-age=0, must-revalidate")], false),
            (NOBODY, 200, &[(CC, "stale-if-error=0")], false),
            (NOBODY, 200, &[("vary", "a"), ("vary", ", *")], false),
            (NOBODY, 200, &[("vary", "a b")], false),
            (NOBODY, 200, &[("vary", "X-Forwarded-For")], false),
            (NOBODY, 200, &[("vary", "accept, x-forwarded-proto")], true),
            (NOBODY, 200, &[("set-cookie", "id=1")], false),
            (NOBODY, 200, &[("set-cookie", "id=1"), (CC, "public")], true),
            (WITH_COOKIES, 200, &[], false),
            (WITH_COOKIES, 200, &[(CC, "max-age=9")], false),
            (WITH_COOKIES, 200, &[(CC, "public")], true),
            (WITH_COOKIES, 200, &[(CC, "s-maxage=9")], true),
            (WITH_PASSWORD, 200, &[(CC, "max-age=9")], false),
            (WITH_PASSWORD, 200, &[(CC, "public")], true),
        ] {
            assert_eq!(
                kept(false, asker, status, fields),
                expected,
                "{asker:?} {status} {fields:?}"
            );
        }
    }

    #[test]
    fn to_serve_it_fresh_an_answer_is_kept_as_the_rfc_has_it_but_for_credentials() {
        const CC: &str = "cache-control";
        for (asker, status, fields, expected) in [
            (NOBODY, 503, &[(CC, "max-age=9")][..], true),
            (NOBODY, 599, &[(CC, "max-age=9")], true),
            (NOBODY, 599, &[(CC, "max-age=9, must-understand")], false),
            (
                NOBODY,
                200,
                &[(CC, "max-age=9, must-understand, no-store")],
                true,
            ),
            (NOBODY, 200, &[(CC, "no-cache"), ("etag", "\"1\"")], true),
            (NOBODY, 200, &[(CC, "no-cache")], false),
            (
                NOBODY,
                200,
                &[(CC, "max-age=9"), ("set-cookie", "id=1")],
                false,
            ),
            (
                NOBODY,
                200,
                &[(CC, "max-age=9, public"), ("set-cookie", "lang=de")],
                true,
            ),
            (WITH_COOKIES, 200, &[], false),
            (WITH_COOKIES, 200, &[(CC, "max-age=9")], false),
            (WITH_COOKIES, 200, &[(CC, "max-age=9, public")], true),
            (WITH_PASSWORD, 200, &[(CC, "max-age=9")], false),
            (
                WITH_PASSWORD,
                200,
                &[(CC, "max-age=9, must-revalidate")],
                false,
            ),
        ] {
            assert_eq!(
                kept(true, asker, status, fields),
                expected,
                "{asker:?} {status} {fields:?}"
            );
        }
    }
}
