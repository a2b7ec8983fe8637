//! When one caller may get the answer to another's request.
//!
//! **An answer is shared only among requests of one route that backends get alike, and only if it is marked public or
//! no credential was involved.** [`key`](crate::key) says what is alike.
//!
//! That is stricter than RFC 9111, which knows only `Authorization` and also takes `must-revalidate` for a mark.
//! Applications write that on personal pages.

use http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::{
    directives::{Directives, members},
    freshness::{TARGETED, Terms},
    keeping::is_marked,
};

/// Parts of the usual names of credentials: `Authorization`, `X-Api-Key`, `Private-Token`. A wrong guess costs only a hit.
const CREDENTIAL_WORDS: [&str; 9] = [
    "auth",
    "credential",
    "jwt",
    "key",
    "password",
    "secret",
    "session",
    "signature",
    "token",
];

/// What tells a request's caller from others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Credentials {
    /// Nothing.
    None,
    /// Cookies, which browsers send with every request.
    Cookies,
    /// A field that is there for this purpose, or a check of its route.
    Explicit,
}

impl Credentials {
    /// Those of a request's fields. `named`: the service's own credentials.
    pub fn of(request: &HeaderMap, named: &[HeaderName]) -> Self {
        let is_credential = |sent: &HeaderName| {
            CREDENTIAL_WORDS
                .iter()
                .any(|word| sent.as_str().contains(word))
                || named.iter().any(|name| is_read_as(sent, name))
        };
        match request.keys().any(is_credential) {
            true => Self::Explicit,
            false if request.contains_key(header::COOKIE) => Self::Cookies,
            false => Self::None,
        }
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
