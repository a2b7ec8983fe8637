//! Stores the cached responses of all services and cores within one memory limit.
//!
//! All cores share one store, because separate stores would hold every response several times. The
//! store is sharded. Each shard's lock is held for a single lookup or insertion, and never across
//! an await. Only requests to services with a `fallback` use the store.
//!
//! The limit includes responses that are still being received, and those that slow clients are
//! still reading. Eviction uses the CLOCK algorithm: a "hand" cycles through the entries, and
//! evicts those that have not been used since its last visit.

use std::{
    collections::{HashMap, VecDeque, hash_map::RandomState},
    hash::BuildHasher,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::{
    directives::Directives,
    freshness::{self, Terms},
    kept::ServiceCache,
    key::{Key, Variant},
    sharing::{self, Asker, Credentials},
};

/// The number of separately locked shards that the cache is split into. It should exceed the number
/// of cores that use the cache at the same time, so that cores rarely wait for a lock.
const SHARDS: usize = 16;

/// The maximum number of `Vary` variants stored per key and route. A response with more variants
/// than this gains little from caching.
const VARIANTS: usize = 8;

/// The maximum number of responses stored per key over all routes. The limit keeps lookups fast,
/// because they scan linearly.
const ANSWERS: usize = 32 * VARIANTS;

/// The estimated number of bytes that a cache key occupies in addition to its text. These bytes
/// count towards the cache's memory limit.
const SLOT: usize = 192;

/// The number of invalidation counters, which together take 64 KiB. A counter shows whether a cache
/// key was invalidated while its response was being fetched, in which case the response is not
/// stored.
///
/// Several keys share each counter. A response can therefore be discarded needlessly if other keys
/// with the same counter are invalidated twice during the fetch.
const GENERATIONS: usize = 1 << 13;

/// The maximum number of entries that eviction examines while it holds a shard's lock.
const STEPS: usize = 64;

/// The maximum number of entries evicted to make space for one allocation. Evicting this many small
/// responses frees enough space for the largest allowed response, and takes about a millisecond.
const EVICTIONS: usize = 1 << 10;

/// An agent's response cache.
#[derive(Debug)]
pub struct Store {
    shards: [Mutex<Shard>; SHARDS],
    /// Counters that show whether a cache key was invalidated while its response was being fetched.
    /// Several keys share each counter. The lower 16 bits of a counter hold the number of
    /// invalidations. The upper 48 bits are copied from the hash of the key that was invalidated
    /// last.
    generations: Box<[AtomicU64]>,
    hasher: RandomState,
    bytes: AtomicU64,
    entries: AtomicU64,
    limit: u64,
    /// The index of the shard in which the next eviction starts.
    next: AtomicU64,
}

#[derive(Debug, Default)]
pub struct Shard {
    slots: HashMap<Key, Slot>,
    /// The queue of keys that eviction cycles through to find an unused cache entry. It contains
    /// each key of `slots` exactly once.
    hand: VecDeque<Key>,
}

#[derive(Debug)]
struct Slot {
    answers: Vec<Arc<Stored>>,
    used: bool,
    _charge: Charge,
}

/// The value that a cache key's invalidation counter had when a request was forwarded. Before the
/// response is stored, this value is compared with the counter's current value, to detect whether
/// the key was invalidated in the meantime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Generation(u64);

impl Generation {
    /// Returns the value that this invalidation counter has after the cache key with this `hash` is
    /// invalidated. The count in the lower 16 bits goes up by one, and the upper bits are taken
    /// from `hash`.
    fn next(self, hash: u64) -> Self {
        Self((hash & !0xffff) | (self.0.wrapping_add(1) & 0xffff))
    }

    /// Returns whether the key with this hash may have been invalidated between two readings of its
    /// invalidation counter: `self` (earlier) and `now`.
    fn is_over(self, now: Self, hash: u64) -> bool {
        let only_another = now.0 & !0xffff != hash & !0xffff && now.0 & 0xffff == self.next(0).0;
        now != self && !only_another
    }
}

impl Store {
    /// Creates an empty store that holds up to `limit` bytes. With a limit of 0, nothing is stored.
    pub fn new(limit: u64) -> Arc<Self> {
        Arc::new(Self {
            shards: Default::default(),
            generations: (0..GENERATIONS).map(|_| AtomicU64::new(0)).collect(),
            hasher: RandomState::new(),
            bytes: AtomicU64::new(0),
            entries: AtomicU64::new(0),
            limit,
            next: AtomicU64::new(0),
        })
    }

    /// Returns the number of bytes that the cache uses, including response headers and estimated
    /// overhead.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// Returns the number of stored responses.
    pub fn entries(&self) -> u64 {
        self.entries.load(Relaxed)
    }

    /// Returns the cache's memory limit in bytes, which is the upper limit on
    /// [`bytes`](Self::bytes).
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Returns the newest response stored under `key` that matches these request headers. The
    /// request is treated as anonymous, and all requests are assumed to use one route.
    pub fn find(&self, key: &Key, request: &HeaderMap) -> Option<Arc<Stored>> {
        self.find_for(key, Asker::new(0, request, Credentials::None))
    }

    /// Returns the newest stored response that may be served for this request.
    pub fn find_for(&self, key: &Key, asker: Asker<'_>) -> Option<Arc<Stored>> {
        let mut shard = self.shard(key);
        let slot = shard.slots.get_mut(key)?;
        let mut newest_first = slot.answers.iter().rev();
        let found = newest_first.find(|answer| {
            let head = &answer.head;
            head.route == asker.route
                && asker.credentials.accept(&head.terms)
                && head.variant.fits(asker.headers)
        })?;
        slot.used = true;
        Some(found.clone())
    }

    /// Returns the current value of the key's invalidation counter. Read the value before
    /// forwarding a request and pass it to [`Self::insert`], which discards the response if the key
    /// was invalidated in the meantime.
    pub fn generation(&self, key: &Key) -> Generation {
        Generation(self.counter(self.hash(key)).load(Relaxed))
    }

    /// Stores a response under `key`, replacing any stored response with the same `Vary` header
    /// values. Returns whether the response was stored.
    ///
    /// `asked` is the value that the key's invalidation counter had when the request was forwarded.
    /// Nothing is stored if the key has been invalidated after that.
    pub fn insert(self: &Arc<Self>, key: Key, answer: Arc<Stored>, asked: Generation) -> bool {
        let Some(room) = Charge::of(self, SLOT + key.len()) else {
            return false;
        };
        let mut shard = self.shard(&key);
        if asked.is_over(self.generation(&key), self.hash(&key)) {
            return false;
        }
        let Shard { slots, hand } = &mut *shard;
        let slot = slots.entry(key).or_insert_with_key(|key| {
            hand.push_back(key.clone());
            Slot {
                answers: Vec::new(),
                used: false,
                _charge: room,
            }
        });
        let before = slot.answers.len();
        slot.add(answer);
        let change = (slot.answers.len() as u64).wrapping_sub(before as u64);
        self.entries.fetch_add(change, Relaxed);
        true
    }

    /// Removes the cached responses for `key`, and prevents responses that are still being fetched
    /// for `key` from being stored.
    pub fn invalidate(&self, key: &Key) {
        let mut shard = self.shard(key);
        let hash = self.hash(key);
        self.counter(hash)
            .update(Relaxed, Relaxed, |last| Generation(last).next(hash).0);
        if let Some(slot) = shard.slots.get_mut(key) {
            // Keep the key's now empty slot in the map, because the key is still in the eviction
            // queue. Otherwise a later insertion would queue the key twice.
            self.entries.fetch_sub(slot.answers.len() as u64, Relaxed);
            slot.answers.clear();
        }
    }

    /// Evicts one cache key with its responses to free memory. Returns `false` if no key could be
    /// evicted.
    fn evict(&self) -> bool {
        let first = self.next.fetch_add(1, Relaxed) as usize;
        // Visit each shard up to twice. Eviction spares a recently used entry and only clears its
        // `used` flag, so the first pass may find nothing to evict.
        (0..2 * SHARDS).any(|step| {
            let mut shard = self.shards[(first + step) % SHARDS].lock();
            let Some(slot) = shard.turn() else {
                return false;
            };
            self.entries.fetch_sub(slot.answers.len() as u64, Relaxed);
            for answer in &slot.answers {
                answer.kept.counts.evicted();
            }
            true
        })
    }

    fn shard(&self, key: &Key) -> MutexGuard<'_, Shard> {
        self.shards[self.hash(key) as usize % SHARDS].lock()
    }

    /// Hashes a key. The lower 16 bits select the shard and the invalidation counter, and the rest
    /// identify the key.
    fn hash(&self, key: &Key) -> u64 {
        self.hasher.hash_one(key)
    }

    fn counter(&self, hash: u64) -> &AtomicU64 {
        &self.generations[hash as usize % GENERATIONS]
    }
}

impl Slot {
    /// Adds a response to those stored under this cache key, replacing any response with the same
    /// route and `Vary` header values. If the key has too many responses, the oldest is removed.
    fn add(&mut self, answer: Arc<Stored>) {
        let answers = &mut self.answers;
        let head = &answer.head;
        answers
            .retain(|other| other.head.route != head.route || other.head.variant != head.variant);
        let mut of_route = (0..answers.len())
            .rev()
            .filter(|at| answers[*at].head.route == head.route);
        if let Some(oldest) = of_route
            .nth(VARIANTS - 1)
            .or((answers.len() == ANSWERS).then_some(0))
        {
            answers.remove(oldest);
        }
        answers.push(answer);
    }
}

impl Shard {
    /// Evicts and returns the next entry in this shard's eviction queue that has not been used
    /// recently (the CLOCK algorithm). Returns `None` if no such entry is found.
    fn turn(&mut self) -> Option<Slot> {
        for _ in 0..self.hand.len().min(STEPS) {
            let key = self.hand.pop_front()?;
            let Some(slot) = self.slots.get_mut(&key) else {
                continue;
            };
            if std::mem::take(&mut slot.used) {
                self.hand.push_back(key);
            } else {
                return self.slots.remove(&key);
            }
        }
        None
    }
}

/// A reservation of memory that counts towards the cache's memory limit. The memory is released
/// when the reservation is dropped.
#[derive(Debug)]
pub struct Charge {
    store: Arc<Store>,
    bytes: u64,
}

impl Charge {
    /// Reserves `bytes` of the cache's memory. Returns `None` if that would exceed the memory limit
    /// even after evicting responses.
    pub fn of(store: &Arc<Store>, bytes: usize) -> Option<Self> {
        let mut charge = Self {
            store: store.clone(),
            bytes: 0,
        };
        charge.grow(bytes).then_some(charge)
    }

    /// Adds `by` bytes to this reservation of cache memory, evicting responses if necessary. If the
    /// memory limit would still be exceeded, returns `false` and leaves the reservation unchanged.
    pub fn grow(&mut self, by: usize) -> bool {
        let Self { store, bytes } = self;
        let by = by as u64;
        *bytes += by;
        store.bytes.fetch_add(by, Relaxed);
        let over = || store.bytes() > store.limit;
        // Evict responses until the cache is within its memory limit. Cap the number of evictions,
        // because evicting a response frees no memory while a client is still reading it.
        for _ in 0..EVICTIONS {
            if !over() || !store.evict() {
                break;
            }
        }
        if over() {
            *bytes -= by;
            store.bytes.fetch_sub(by, Relaxed);
            return false;
        }
        true
    }

    /// Reduces this reservation of cache memory by `by` bytes, so that other responses can use
    /// them.
    pub fn shrink(&mut self, by: usize) {
        let by = (by as u64).min(self.bytes);
        self.bytes -= by;
        self.store.bytes.fetch_sub(by, Relaxed);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.store.bytes.fetch_sub(self.bytes, Relaxed);
    }
}

#[cfg(test)]
#[path = "store_tests.rs"]
mod tests;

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
        let keeps = sharing::keeps(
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
