//! Decides how long a cached response may be used, and for which requests (RFC 9111 §4.2 and §5.2,
//! RFC 5861).

use std::time::{Duration, SystemTime};

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};

use crate::{
    directives::{Directives, members, number},
    sharing::is_marked,
};

/// The header that targets CDN caches such as this one (RFC 9213). It takes precedence over
/// `Cache-Control`.
pub(crate) const TARGETED: HeaderName = HeaderName::from_static("cdn-cache-control");

/// The divisor for estimating how long a response stays fresh if it does not say so itself. The
/// estimate is a tenth of the time since the response was last modified, as RFC 9111 §4.2.2
/// suggests.
const HEURISTIC_PART: u32 = 10;

/// The upper limit on the estimated freshness lifetime of a response that does not state its own.
const HEURISTIC_LIMIT: Duration = Duration::from_secs(24 * 3600);

/// The conditions under which a cached response may be reused.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Terms {
    /// The age up to which the response is fresh.
    pub lifetime: Duration,
    /// Whether the response states its lifetime or is marked `public`.
    pub(crate) explicit: bool,
    /// How long the response may be served stale when the backend cannot provide a newer one, or
    /// `None` if the response has no `stale-if-error` directive.
    pub(crate) stale_if_error: Option<Duration>,
    /// How long the response may be served stale while a newer one is being fetched.
    pub(crate) stale_while_revalidate: Duration,
    /// Whether the response must never be served stale.
    pub(crate) revalidate: bool,
    /// Whether the response must be revalidated before each use.
    pub(crate) validate: bool,
    /// Whether the response is marked as public, and may therefore be stored even if its request
    /// had credentials.
    pub everybodys: bool,
}

/// Returns the response's cache directives, from `CDN-Cache-Control` if that is valid and otherwise
/// from `Cache-Control`.
pub fn directives(headers: &HeaderMap) -> Directives {
    targeted(headers)
        .or_else(|| Directives::of(headers, &header::CACHE_CONTROL))
        .unwrap_or_default()
}

/// Parses `CDN-Cache-Control`, or returns `None` if it is missing or invalid (RFC 9213 §2.1).
fn targeted(headers: &HeaderMap) -> Option<Directives> {
    let lines = headers.get_all(TARGETED).iter();
    let lines: Vec<_> = lines.map(HeaderValue::as_bytes).collect();
    let targeted = Directives::of_dictionary(&lines.join(&b", "[..]))?;
    (targeted != Directives::default()).then_some(targeted)
}

/// Computes how long a response that arrived at `now` stays fresh, and under which conditions the
/// cache may reuse it. `said` holds the response's cache directives.
pub(crate) fn terms(
    status: StatusCode,
    headers: &HeaderMap,
    said: &Directives,
    now: SystemTime,
) -> Terms {
    let expires = || {
        if headers.contains_key(TARGETED) && targeted(headers).is_some() {
            None
        } else {
            expires(headers, now)
        }
    };
    let stated = said.s_maxage.or(said.max_age).or_else(expires);
    let guessed = || {
        if understood_as_lasting(status) || said.public {
            heuristic(headers, now)
        } else {
            Duration::ZERO
        }
    };
    Terms {
        lifetime: stated.unwrap_or_else(guessed),
        explicit: stated.is_some() || said.public,
        stale_if_error: said.stale_if_error,
        stale_while_revalidate: said.stale_while_revalidate.unwrap_or_default(),
        revalidate: said.must_revalidate || said.proxy_revalidate || said.s_maxage.is_some(),
        validate: said.no_cache,
        everybodys: is_marked(said),
    }
}

/// Returns whether a response with this status may be cached even without explicit cache directives
/// (RFC 9110 §15.1). 206 is excluded, because this cache stores only complete responses.
pub(crate) fn understood_as_lasting(status: StatusCode) -> bool {
    matches!(
        status.as_u16(),
        200 | 203 | 204 | 300 | 301 | 308 | 404 | 405 | 410 | 414 | 501
    )
}

/// Returns the freshness lifetime given by `Expires`. An invalid or repeated header means that the
/// response is already stale.
fn expires(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let mut values = headers.get_all(header::EXPIRES).iter();
    let first = values.next()?;
    let only = values.next().is_none();
    let at = date_in(first.as_bytes()).filter(|_| only);
    let sent = date(headers, &header::DATE).unwrap_or(now);
    let left = at.and_then(|at| at.duration_since(sent).ok());
    Some(left.unwrap_or_default())
}

fn heuristic(headers: &HeaderMap, now: SystemTime) -> Duration {
    let changed = date(headers, &header::LAST_MODIFIED);
    let sent = date(headers, &header::DATE).unwrap_or(now);
    let unchanged = changed.and_then(|changed| sent.duration_since(changed).ok());
    (unchanged.unwrap_or_default() / HEURISTIC_PART).min(HEURISTIC_LIMIT)
}

/// Parses a header that contains an HTTP date.
pub(crate) fn date(headers: &HeaderMap, name: &HeaderName) -> Option<SystemTime> {
    date_in(headers.get(name)?.as_bytes())
}

fn date_in(value: &[u8]) -> Option<SystemTime> {
    httpdate::parse_http_date(str::from_utf8(value).ok()?).ok()
}

/// Returns how old a response already is when it arrives. `delay` is the time from sending the
/// request to receiving the response. If `Age` has several values, the first is used, and a
/// non-numeric value is ignored (RFC 9111 §5.1).
pub(crate) fn initial_age(headers: &HeaderMap, delay: Duration, now: SystemTime) -> Duration {
    let sent = date(headers, &header::DATE);
    let apparent = sent.and_then(|sent| now.duration_since(sent).ok());
    let stated = headers
        .get(header::AGE)
        .and_then(|age| number(members(age.as_bytes()).next()?));
    let stated = Duration::from_secs(stated.unwrap_or(0).into()) + delay;
    apparent.unwrap_or_default().max(stated)
}

/// How a cached response may be used for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Use {
    /// Serve the response, which is fresh.
    Fresh,
    /// Serve the response although it is stale.
    Stale,
    /// Serve the stale response, and revalidate it in the background.
    StaleAndAsk,
    /// Revalidate the response before serving it.
    Ask,
}

impl Terms {
    /// Decides how a cached response of this `age` may be used for a request with the directives
    /// `asked`.
    pub fn use_for(&self, asked: &Directives, age: Duration) -> Use {
        let too_old = asked.max_age.is_some_and(|most| age > most);
        if self.validate || asked.no_cache || too_old {
            return Use::Ask;
        }
        if age < self.lifetime {
            let left = self.lifetime - age;
            return if left >= asked.min_fresh.unwrap_or_default() {
                Use::Fresh
            } else {
                Use::Ask
            };
        }
        let stale_for = age - self.lifetime;
        let taken = asked.max_stale.is_some_and(|most| stale_for <= most);
        let being_asked = asked.min_fresh.is_none() && stale_for < self.stale_while_revalidate;
        if self.revalidate {
            Use::Ask
        } else if taken {
            Use::Stale
        } else if being_asked {
            Use::StaleAndAsk
        } else {
            Use::Ask
        }
    }

    /// Returns whether a cached response of this `age` may be served when the backend cannot
    /// provide a newer one. The response may be stale for up to the configured `limit`, or for its
    /// own `stale-if-error` time if that is shorter.
    pub fn helps(&self, asked: &Directives, age: Duration, limit: Duration) -> bool {
        if self.validate || asked.no_cache || asked.no_store {
            return false;
        }
        let stale_for = age.saturating_sub(self.lifetime);
        let allowed = self.stale_if_error.unwrap_or(limit).min(limit);
        age < self.lifetime || (!self.revalidate && stale_for < allowed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: &str = "Mon, 23 Nov 2026 10:00:00 GMT";

    fn headers(fields: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            headers.append(*name, value.parse().expect("a value"));
        }
        headers
    }

    fn now() -> SystemTime {
        httpdate::parse_http_date(NOW).expect("a date")
    }

    fn of(status: u16, fields: &[(&'static str, &'static str)]) -> Terms {
        let headers = headers(fields);
        let status = StatusCode::from_u16(status).expect("a status");
        terms(status, &headers, &directives(&headers), now())
    }

    fn asked(line: &str) -> Directives {
        Directives::parse([line.as_bytes()])
    }

    const fn secs(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    #[test]
    fn the_most_specific_word_about_freshness_counts() {
        const CC: &str = "cache-control";
        for (status, fields, expected) in [
            (200, &[(CC, "max-age=10, s-maxage=20")][..], 20),
            (
                200,
                &[
                    (CC, "max-age=10"),
                    ("expires", "Mon, 23 Nov 2026 11:00:00 GMT"),
                ],
                10,
            ),
            (200, &[("expires", "Mon, 23 Nov 2026 11:00:00 GMT")], 3600),
            (
                200,
                &[
                    ("date", "Mon, 23 Nov 2026 10:30:00 GMT"),
                    ("expires", "Mon, 23 Nov 2026 11:00:00 GMT"),
                ],
                1800,
            ),
            (200, &[("expires", "0")], 0),
            (
                200,
                &[
                    ("expires", NOW),
                    ("last-modified", "Mon, 23 Nov 2026 09:00:00 GMT"),
                ],
                0,
            ),
            (
                200,
                &[("last-modified", "Mon, 23 Nov 2026 09:00:00 GMT")],
                360,
            ),
            (
                200,
                &[("last-modified", "Wed, 23 Nov 2016 09:00:00 GMT")],
                86_400,
            ),
            (
                201,
                &[("last-modified", "Mon, 23 Nov 2026 09:00:00 GMT")],
                0,
            ),
            (
                201,
                &[
                    (CC, "public"),
                    ("last-modified", "Mon, 23 Nov 2026 09:00:00 GMT"),
                ],
                360,
            ),
            (
                200,
                &[(CC, "max-age=10"), ("cdn-cache-control", "max-age=30")],
                30,
            ),
            (200, &[(CC, "max-age=10"), ("cdn-cache-control", "")], 10),
        ] {
            assert_eq!(
                of(status, fields).lifetime,
                secs(expected),
                "{status} {fields:?}"
            );
        }
    }

    #[test]
    fn a_word_for_caches_like_us_counts_alone_if_it_can_be_read() {
        const PRIVATE: (&str, &str) = ("cache-control", "private, max-age=5");
        for (targeted, private, lifetime) in [
            ("max-age=600", false, 600),
            ("foo, max-age=600;x=1", false, 600),
            ("max-age=99999999999", false, 1 << 31),
            ("max-age=-1", false, 0),
            ("private", true, 0),
            ("private=\"set-cookie\", max-age=7", false, 7),
            // These values are not valid structured fields, so the header is ignored.
            ("max-age=600, &&", true, 5),
            ("max-age =600", true, 5),
            ("max-age= 600", true, 5),
            ("Max-Age=600", true, 5),
            // These values have the wrong type or no known directive, so the header is ignored.
            ("max-age=\"600\"", true, 5),
            ("max-age", true, 5),
            ("", true, 5),
            ("foo", true, 5),
        ] {
            let fields = [PRIVATE, ("cdn-cache-control", targeted)];
            let said = directives(&headers(&fields));
            assert_eq!(said.private, private, "{targeted}");
            assert_eq!(of(200, &fields).lifetime, secs(lifetime), "{targeted}");
        }
    }

    #[test]
    fn an_answer_is_as_old_as_the_worst_clock_on_its_way_says() {
        for (fields, delay, expected) in [
            (&[("age", "30")][..], 2, 32),
            (&[("date", "Mon, 23 Nov 2026 09:59:00 GMT")], 2, 60),
            (&[("date", "Mon, 23 Nov 2026 10:59:00 GMT")], 2, 2),
            (
                &[("date", "Mon, 23 Nov 2026 09:59:00 GMT"), ("age", "100")],
                0,
                100,
            ),
            (&[("age", "30, 90")], 0, 30),
            (&[("age", "30"), ("age", "90")], 0, 30),
            (&[("age", "abc")], 1, 1),
            (&[("age", "-1")], 1, 1),
            (&[("age", "7.0")], 1, 1),
        ] {
            let age = initial_age(&headers(fields), secs(delay), now());
            assert_eq!(age, secs(expected), "{fields:?}");
        }
    }

    #[test]
    fn a_request_can_want_it_fresher_or_take_it_staler() {
        for (response, request, age, expected) in [
            ("max-age=10", "", 9, Use::Fresh),
            ("max-age=10", "", 10, Use::Ask),
            ("max-age=10", "no-cache", 0, Use::Ask),
            ("max-age=10", "max-age=5", 6, Use::Ask),
            ("max-age=10", "min-fresh=5", 5, Use::Fresh),
            ("max-age=10", "min-fresh=5", 6, Use::Ask),
            ("max-age=10", "max-stale=5", 15, Use::Stale),
            ("max-age=10", "max-stale=5", 16, Use::Ask),
            ("max-age=10", "max-stale", 9999, Use::Stale),
            ("max-age=10, must-revalidate", "max-stale", 11, Use::Ask),
            ("s-maxage=10", "max-stale", 11, Use::Ask),
            ("max-age=10, no-cache", "", 0, Use::Ask),
            (
                "max-age=10, stale-while-revalidate=5",
                "",
                14,
                Use::StaleAndAsk,
            ),
            ("max-age=10, stale-while-revalidate=5", "", 15, Use::Ask),
            (
                "max-age=10, stale-while-revalidate=5, proxy-revalidate",
                "",
                11,
                Use::Ask,
            ),
        ] {
            let terms = of(200, &[("cache-control", response)]);
            let found = terms.use_for(&asked(request), secs(age));
            assert_eq!(found, expected, "{response:?} {request:?} {age}");
        }
    }

    #[test]
    fn in_an_emergency_the_answer_s_own_word_counts_and_the_operator_s_bounds_it() {
        let limit = secs(300);
        for (response, request, age, expected) in [
            ("max-age=10", "", 309, true),
            ("max-age=10", "", 310, false),
            ("max-age=10, stale-if-error=60", "", 69, true),
            ("max-age=10, stale-if-error=60", "", 70, false),
            ("max-age=10, stale-if-error=9999", "", 310, false),
            ("max-age=10, stale-if-error=0", "", 10, false),
            ("max-age=10, must-revalidate", "", 9, true),
            (
                "max-age=10, must-revalidate, stale-if-error=60",
                "",
                10,
                false,
            ),
            ("max-age=10, proxy-revalidate", "", 10, false),
            ("s-maxage=10", "", 10, false),
            ("max-age=10, no-cache", "", 0, false),
            ("max-age=10", "no-cache", 0, false),
            ("max-age=10", "max-age=0", 20, true),
        ] {
            let terms = of(200, &[("cache-control", response)]);
            let found = terms.helps(&asked(request), secs(age), limit);
            assert_eq!(found, expected, "{response:?} {request:?} {age}");
        }
    }
}
