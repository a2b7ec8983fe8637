//! The settings and counters of one service's response cache.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use fleet_config::Fallback;

use crate::{sharing::Purpose, store::Store};

/// One service's response cache: its `fallback` settings from the current configuration, its
/// counters, and the store that holds its responses.
#[derive(Debug)]
pub struct ServiceCache {
    settings: Fallback,
    pub store: Arc<Store>,
    /// The cache counters, which are carried over to each new configuration that contains the
    /// service.
    pub counts: Arc<CacheCounts>,
}

/// A service's cache counters since the agent started. All cores write to them.
#[derive(Debug, Default)]
pub struct CacheCounts {
    hits: AtomicU64,
    misses: AtomicU64,
    stale: AtomicU64,
    stores: AtomicU64,
    evictions: AtomicU64,
}

/// The metric name and description of each cache counter.
pub const COUNTED: [(&str, &str); 5] = [
    (
        "hits",
        "Requests served with a fresh response from the cache.",
    ),
    (
        "misses",
        "Requests that found no usable response in the cache.",
    ),
    (
        "stale",
        "Requests served with a stale response from the cache.",
    ),
    ("stores", "Responses stored in the cache."),
    (
        "evictions",
        "Responses evicted from the cache to free memory.",
    ),
];

impl CacheCounts {
    /// Returns the counters in the order of [`COUNTED`].
    pub fn read(&self) -> [u64; 5] {
        let counts = [
            &self.hits,
            &self.misses,
            &self.stale,
            &self.stores,
            &self.evictions,
        ];
        counts.map(|count| count.load(Relaxed))
    }

    pub fn hit(&self) {
        self.hits.fetch_add(1, Relaxed);
    }

    pub fn missed(&self) {
        self.misses.fetch_add(1, Relaxed);
    }

    pub fn stale(&self) {
        self.stale.fetch_add(1, Relaxed);
    }

    pub fn stored(&self) {
        self.stores.fetch_add(1, Relaxed);
    }

    pub(crate) fn evicted(&self) {
        self.evictions.fetch_add(1, Relaxed);
    }
}

impl ServiceCache {
    /// Creates a service's cache with these settings. `before` is the service's cache under the
    /// previous configuration, whose counters are kept.
    pub fn new(settings: Fallback, store: &Arc<Store>, before: Option<&Self>) -> Arc<Self> {
        Arc::new(Self {
            settings,
            store: store.clone(),
            counts: before.map_or_else(Arc::default, |before| before.counts.clone()),
        })
    }

    /// Returns the settings that decide which responses are stored.
    pub fn purpose(&self) -> Purpose {
        Purpose {
            serve_fresh: self.settings.serve_fresh,
            stale_if_error: self.settings.stale_if_error,
        }
    }

    /// Returns the maximum size of a stored response, including its headers, in bytes.
    pub fn max_bytes(&self) -> u64 {
        self.settings.max_entry_bytes
    }
}
