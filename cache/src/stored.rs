//! One kept answer.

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

/// Memory of an answer besides its text.
const OVERHEAD: usize = 512;

/// Memory of a field besides its text.
const FIELD_OVERHEAD: usize = 96;

/// Fields that describe the stored body. A later 304 does not change them.
const OF_THE_BODY: [HeaderName; 5] = [
    header::CONTENT_ENCODING,
    header::CONTENT_LENGTH,
    header::CONTENT_RANGE,
    header::ETAG,
    HeaderName::from_static("content-md5"),
];

/// An answer without its body.
#[derive(Debug, Clone)]
pub struct Head {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub(crate) route: u64,
    pub(crate) variant: Variant,
    pub terms: Terms,
    /// How old it was when it came.
    initial_age: Duration,
    pub came: Instant,
}

/// When a response was requested and when it arrived.
#[derive(Debug, Clone, Copy)]
pub struct Times {
    pub(crate) asked: Instant,
    pub came: Instant,
    /// The same moment for comparing with dates.
    pub(crate) date: SystemTime,
}

impl Times {
    /// The times of a response that arrives now.
    pub fn since(asked: Instant) -> Self {
        Self {
            asked,
            came: Instant::now(),
            date: SystemTime::now(),
        }
    }
}

impl Head {
    /// As [`Self::for_asker`], where there is only one route.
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

    /// The stored form of a response to a GET, if it may be stored.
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

    /// The bytes that it takes.
    pub fn weight(&self) -> usize {
        let field = |(name, value): (&HeaderName, &HeaderValue)| {
            FIELD_OVERHEAD + name.as_str().len() + value.len()
        };
        OVERHEAD + self.headers.iter().map(field).sum::<usize>() + self.variant.len()
    }

    /// How old it is.
    pub fn age(&self, now: Instant) -> Duration {
        self.initial_age + now.saturating_duration_since(self.came)
    }

    /// A copy renewed by a 304.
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

/// The fields to store, which no cookie is among. Their text is copied, since the original would keep the connection's
/// whole read buffer alive.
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

/// A stored answer with its body.
#[derive(Debug)]
pub struct Stored {
    pub head: Head,
    pub body: Bytes,
    /// Its service's cache.
    pub kept: Arc<ServiceCache>,
    /// Memory of the head; the body has its own charge.
    pub _charge: Charge,
}

/// A body with its memory charge, which is returned when the last reader is done. A slow client
/// may hold it longer than the store.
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
