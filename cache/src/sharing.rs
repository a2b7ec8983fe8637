//! When one caller may get the answer to another's request.
//!
//! **An answer is shared only among requests of one route that backends get alike, and only if it is marked public or
//! no credential was involved.** [`key`](crate::key) says what is alike. Every request header counts as a credential
//! unless it is known to be harmless.
//!
//! That is stricter than RFC 9111, which knows only `Authorization` and also takes `must-revalidate` for a mark.
//! Applications write that on personal pages.

use http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::{
    directives::{Directives, members},
    freshness::{TARGETED, Terms},
    harmless::is_harmless,
    keeping::is_marked,
};

/// What tells a request's caller from others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Credentials {
    /// Nothing.
    None,
    /// Cookies, which browsers send with every request.
    Cookies,
    /// A header that is not known to be harmless, an authenticated connection, or a check of its route.
    Explicit,
}

impl Credentials {
    /// Those of a request's fields. `named`: the service's own credentials.
    pub fn of(request: &HeaderMap, named: &[HeaderName]) -> Self {
        Self::find(request, named, |_| false).0
    }

    /// Like [`Self::of`], and also returns the header that decides. `is_exempt` extends the built-in list of harmless
    /// headers. A header in `named` is a credential in any case.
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

    /// Whether others may get this answer to such a request. A cookie that it sets is a credential, too.
    pub fn may_share(self, response: &HeaderMap, said: &Directives) -> bool {
        let is_anonymous = self == Self::None && !response.contains_key(header::SET_COOKIE);
        !said.private && (is_anonymous || is_marked(said))
    }

    /// Whether a shared answer will do for such a request. A caller who has named itself expects its own.
    pub fn accept(self, terms: &Terms) -> bool {
        self != Self::Explicit || terms.everybodys
    }
}

/// A request as the cache sees it.
#[derive(Debug, Clone, Copy)]
pub struct Asker<'a> {
    pub(crate) route: u64,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) credentials: Credentials,
}

impl<'a> Asker<'a> {
    /// `route` stands for its route and what that does to requests. `headers`: as backends get them.
    pub fn new(route: u64, headers: &'a HeaderMap, credentials: Credentials) -> Self {
        Self {
            route,
            headers,
            credentials,
        }
    }
}

/// Whether some servers take one name for the other: CGI reads every sign as `_` (RFC 3875 §4.1.18).
pub fn is_read_as(sent: &HeaderName, name: &HeaderName) -> bool {
    let (sent, name) = (sent.as_str().as_bytes(), name.as_str().as_bytes());
    let same =
        |(a, b): (&u8, &u8)| a == b || !(a.is_ascii_alphanumeric() || b.is_ascii_alphanumeric());
    sent.len() == name.len() && sent.iter().zip(name).all(same)
}

/// Tells caches between us and the client not to share an answer. The browser may still keep it.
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
