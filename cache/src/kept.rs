//! A service's cache: settings and counts.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use fleet_config::Fallback;

use crate::{keeping::Purpose, store::Store};

/// A service's fallback in one configuration.
#[derive(Debug)]
pub struct ServiceCache {
    settings: Fallback,
    pub store: Arc<Store>,
    /// The same in every configuration that has the service.
    pub counts: Arc<CacheCounts>,
}

/// Cache results of a service since the start. Written by all cores.
#[derive(Debug, Default)]
pub struct CacheCounts {
    hits: AtomicU64,
    misses: AtomicU64,
    stale: AtomicU64,
    stores: AtomicU64,
    evictions: AtomicU64,
}

/// The counters: name in metrics, and meaning.
pub const COUNTED: [(&str, &str); 5] = [
    (
        "hits",
        "Requests answered with a kept answer that was fresh.",
    ),
    (
        "misses",
        "Requests that wanted a kept answer and found none to use.",
    ),
    (
        "stale",
        "Requests answered with a kept answer that was stale.",
    ),
    ("stores", "Answers kept."),
    ("evictions", "Answers forgotten to make room."),
];

impl CacheCounts {
    /// The counts in the order of [`COUNTED`].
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
    /// A cache with these settings; `before` is the service's previous one.
    pub fn new(settings: Fallback, store: &Arc<Store>, before: Option<&Self>) -> Arc<Self> {
        Arc::new(Self {
            settings,
            store: store.clone(),
            counts: before.map_or_else(Arc::default, |before| before.counts.clone()),
        })
    }

    /// The settings that decide what is stored.
    pub fn purpose(&self) -> Purpose {
        Purpose {
            serve_fresh: self.settings.serve_fresh,
            stale_if_error: self.settings.stale_if_error,
        }
    }

    /// Largest stored answer with its header, in bytes.
    pub fn max_bytes(&self) -> u64 {
        self.settings.max_entry_bytes
    }
}
