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

use http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::{
    directives::{Directives, members},
    freshness::{TARGETED, Terms},
    harmless::is_harmless,
    keeping::is_marked,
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
