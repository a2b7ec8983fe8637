//! Decides which responses are stored: those that satisfy RFC 9111 §3 and
//! [may be shared](crate::sharing) between clients.

use std::time::Duration;

use http::{HeaderMap, HeaderName, StatusCode, header};

use crate::{
    conditional,
    directives::{Directives, members},
    freshness::{Terms, understood_as_lasting},
    sharing::Credentials,
};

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
