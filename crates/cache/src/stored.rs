//! The stored form of one cached response.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use tokio::time::Instant;

use crate::{
    directives::Directives,
    freshness,
    freshness::Terms,
    keeping,
    kept::ServiceCache,
    key::Variant,
    sharing::{Asker, Credentials},
    store::Charge,
};

/// The estimated number of bytes that a cached response occupies in addition to its text. These
/// bytes count towards the cache's memory limit.
const OVERHEAD: usize = 512;

/// The estimated number of bytes that a cached header occupies in addition to its name and value.
/// These bytes count towards the cache's memory limit.
const FIELD_OVERHEAD: usize = 96;

/// The headers that describe a cached response's body. A later 304 (Not Modified) response does not
/// update these headers, because the body stays the same.
const OF_THE_BODY: [HeaderName; 5] = [
    header::CONTENT_ENCODING,
    header::CONTENT_LENGTH,
    header::CONTENT_RANGE,
    header::ETAG,
    HeaderName::from_static("content-md5"),
];

/// A cached response without its body.
#[derive(Debug, Clone)]
pub struct Head {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub(crate) route: u64,
    pub(crate) variant: Variant,
    pub terms: Terms,
    /// How old the response already was when it arrived. Its current age is this value plus the
    /// time spent in the cache.
    initial_age: Duration,
    pub came: Instant,
}

/// The times at which a response was requested and at which it arrived. The cache uses them to
/// calculate the response's age.
#[derive(Debug, Clone, Copy)]
pub struct Times {
    pub(crate) asked: Instant,
    pub came: Instant,
    /// The wall-clock time of arrival, for comparison with HTTP dates.
    pub(crate) date: SystemTime,
}

impl Times {
    /// Returns the times of a response that was requested at `asked` and has just arrived.
    pub fn since(asked: Instant) -> Self {
        Self {
            asked,
            came: Instant::now(),
            date: SystemTime::now(),
        }
    }
}

impl Head {
    /// Converts a response into its cached form, or returns `None` if the response must not be
    /// stored. Unlike [`Self::for_asker`], this function treats all requests as belonging to the
    /// same route.
    pub fn of(
        kept: &ServiceCache,
        request: &HeaderMap,
        answer: (StatusCode, &HeaderMap),
        times: Times,
    ) -> Option<Self> {
        Self::for_asker(
            kept,
            Asker::new(0, request, Credentials::of(request, &[])),
            answer,
            times,
        )
    }

    /// Converts the status and headers of a GET request's response into their cached form. Returns
    /// `None` if the response must not be stored.
    pub fn for_asker(
        kept: &ServiceCache,
        asker: Asker<'_>,
        (status, response): (StatusCode, &HeaderMap),
        times: Times,
    ) -> Option<Self> {
        let said = freshness::directives(response);
        let terms = freshness::terms(status, response, &said, times.date);
        let delay = times.came - times.asked;
        let initial_age = freshness::initial_age(response, delay, times.date);
        let answer = (status, response);
        let keeps = keeping::keeps(
            asker.credentials,
            kept.purpose(),
            answer,
            &said,
            &terms,
            initial_age,
        );
        let variant = keeps.then(|| Variant::of(response, asker.headers))?;
        (!variant.is_ambiguous(asker.headers)).then(|| Self {
            status,
            headers: lasting(response, &said, times.date),
            route: asker.route,
            variant,
            terms,
            initial_age,
            came: times.came,
        })
    }

    /// Returns the approximate memory used by the cached response without its body, in bytes.
    pub fn weight(&self) -> usize {
        let field = |(name, value): (&HeaderName, &HeaderValue)| {
            FIELD_OVERHEAD + name.as_str().len() + value.len()
        };
        OVERHEAD + self.headers.iter().map(field).sum::<usize>() + self.variant.len()
    }

    /// Returns the response's current age.
    pub fn age(&self, now: Instant) -> Duration {
        self.initial_age + now.saturating_duration_since(self.came)
    }

    /// Returns a copy of this cached response's metadata after a successful revalidation. The
    /// headers and freshness are updated from `unchanged`, the headers of the backend's 304 (Not
    /// Modified) response.
    pub fn renewed(&self, unchanged: &HeaderMap, times: Times) -> Self {
        let mut headers = self.headers.clone();
        let said = freshness::directives(unchanged);
        let newer = lasting(unchanged, &said, times.date);
        for name in newer.keys().filter(|name| !OF_THE_BODY.contains(name)) {
            headers.remove(name);
            for value in newer.get_all(name) {
                headers.append(name, value.clone());
            }
        }
        if !unchanged.contains_key(header::AGE) {
            headers.remove(header::AGE);
        }
        let said = freshness::directives(&headers);
        let delay = times.came - times.asked;
        Self {
            terms: freshness::terms(self.status, &headers, &said, times.date),
            initial_age: freshness::initial_age(unchanged, delay, times.date),
            came: times.came,
            status: self.status,
            route: self.route,
            variant: self.variant.clone(),
            headers,
        }
    }
}

/// Returns the response headers to store in the cache, which never include `Set-Cookie`. The values
/// are copied, because the original values would keep the connection's whole read buffer allocated.
fn lasting(response: &HeaderMap, said: &Directives, now: SystemTime) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(response.len() + 1);
    for (name, value) in response {
        if name == header::SET_COOKIE || said.unshared.contains(name) {
            continue;
        }
        if let Ok(copy) = HeaderValue::from_bytes(value.as_bytes()) {
            headers.append(name, copy);
        }
    }
    if !headers.contains_key(header::DATE) {
        let now = httpdate::fmt_http_date(now);
        headers.extend(HeaderValue::try_from(now).map(|now| (header::DATE, now)));
    }
    headers
}

/// A cached response with its body.
#[derive(Debug)]
pub struct Stored {
    pub head: Head,
    pub body: Bytes,
    /// The cache of the service that the response belongs to.
    pub kept: Arc<ServiceCache>,
    /// The reservation of cache memory for the response's status and headers. The body has its own
    /// reservation.
    pub _charge: Charge,
}

/// A cached response body with its reservation of cache memory. The reservation is released only
/// when the last reader is done, because a slow client may still be reading the body after it has
/// been evicted.
#[derive(Debug)]
pub struct Charged {
    pub bytes: Vec<u8>,
    pub charge: Charge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
