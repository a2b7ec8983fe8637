//! Records outcomes with their URL and client, so that one broken URL or client does not open the
//! breaker for all other traffic.
//!
//! The background task evaluates the outcomes while some of a backend's requests fail. A URL that
//! fails only at this backend is sent to the next region.

use std::{
    sync::{
        OnceLock,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{AcqRel, Acquire, Relaxed, Release},
        },
    },
    time::Duration,
};

use fleet_rules::{Seen, Timestamp, kinds::MAX_MOVED};

use crate::admit::latency::request_class::RequestClass;

/// The outcome of one request together with its URL and client, recorded so that failures can be
/// traced to a single URL or client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutcomeSample {
    /// The hash of the request's method and path, from
    /// [`RequestClass::url`](crate::admit::latency::request_class::RequestClass::url). Outcomes are
    /// grouped by this hash to find a failing URL.
    pub url: u64,
    /// The hash that identifies the request's client.
    pub caller: u64,
    /// What this request adds to the breaker's counts of requests, failures, overloads and slow
    /// calls.
    pub seen: Seen,
}

/// The URLs that fail only at this backend, and are therefore sent to the next region with spare
/// capacity. A [group of requests](fleet_rules::kinds::group_of) is stored like a URL.
#[derive(Debug, Default)]
pub struct Moved {
    /// Whether any URL is currently diverted from this backend to another region. While this is
    /// `false`, requests skip the lookup in `urls`.
    any: AtomicBool,
    /// The URLs whose requests this agent sends to another region because they keep failing at this
    /// backend. The table is allocated when the first URL is added.
    urls: OnceLock<Box<[MovedUrl; MAX_MOVED]>>,
}

#[derive(Debug, Default)]
struct MovedUrl {
    /// The hash of a URL whose requests are diverted to another region, or 0 if this table entry is
    /// free.
    url: AtomicU64,
    /// The time of the next test request, which checks whether this URL still fails at this
    /// backend. Until then, the URL's requests go to another region. The value is in milliseconds
    /// on the agent's clock.
    until_ms: AtomicU64,
    /// The interval, in milliseconds, between test requests that check whether this diverted URL
    /// still fails at this backend.
    pause_ms: AtomicU64,
}

impl Moved {
    /// Returns whether a request should go to another region, because of its URL or its group.
    pub(crate) fn has(&self, class: &RequestClass, now: Timestamp) -> bool {
        class.kinds().iter().any(|kind| self.is_on(*kind, now))
    }

    /// Returns whether `url` is diverted, even if its test request is due.
    pub(crate) fn contains(&self, url: u64) -> bool {
        self.any.load(Relaxed) && self.find(url).is_some()
    }

    /// Returns the diverted URLs.
    pub(crate) fn kinds(&self) -> impl Iterator<Item = u64> {
        let urls = self.urls().iter().map(|moved| moved.url.load(Relaxed));
        urls.filter(|url| *url != 0)
    }

    /// Sets the time of the next test request for `url`. Only the background task calls this.
    pub(crate) fn test_at(&self, url: u64, at: Timestamp) {
        if let Some(moved) = self.find(url) {
            moved.until_ms.store(at.as_millis(), Release);
        }
    }

    /// Stops diverting `url`. Only the background task calls this.
    pub(crate) fn remove(&self, url: u64) {
        if let Some(moved) = self.find(url) {
            moved.url.store(0, Release);
        }
    }

    /// Returns whether a request for this URL should go to another region, because the URL fails at
    /// this backend. Periodically, one request is let through to test whether it still fails;
    /// [`Self::sent`] then restarts the timer.
    pub(crate) fn is_on(&self, url: u64, now: Timestamp) -> bool {
        let moved = self.any.load(Relaxed).then(|| self.find(url)).flatten();
        moved.is_some_and(|moved| now.as_millis() < moved.until_ms.load(Acquire))
    }

    /// Records that a request for this URL is being sent to this backend. If the URL is normally
    /// diverted and this request is its periodic test, the timer for the next test starts.
    pub(crate) fn sent(&self, url: u64, now: Timestamp) {
        let moved = self.any.load(Relaxed).then(|| self.find(url)).flatten();
        let Some(moved) = moved else { return };
        let until = moved.until_ms.load(Acquire);
        if now.as_millis() >= until {
            let next = now.as_millis() + moved.pause_ms.load(Relaxed);
            // Ignore a failed compare-exchange, because it means that another core has just sent a
            // test request for this URL and scheduled the next test.
            let _ = moved
                .until_ms
                .compare_exchange(until, next, AcqRel, Relaxed);
        }
    }

    /// Stops diverting `url` to another region, because a request for it has succeeded at this
    /// backend. A success is ignored if its request was admitted before the diversion began.
    pub(crate) fn served(&self, url: u64, admitted: Timestamp) {
        if let Some(moved) = self.any.load(Relaxed).then(|| self.find(url)).flatten() {
            let pause = moved.pause_ms.load(Relaxed);
            let since = moved.until_ms.load(Acquire).saturating_sub(pause);
            if admitted.as_millis() >= since {
                moved.url.store(0, Release);
            }
        }
    }

    /// Starts diverting requests for `url` to another region, letting one test request through
    /// after every `pause`. Returns `false` if the URL is already diverted or the table is full.
    /// Only the background task calls this.
    pub fn add(&self, url: u64, now: Timestamp, pause: Duration) -> bool {
        let known = self.find(url).is_some() || url == 0;
        let urls = self.urls.get_or_init(Box::default);
        let free = urls.iter().find(|moved| moved.url.load(Relaxed) == 0);
        let Some(moved) = free.filter(|_| !known) else {
            return false;
        };
        let pause_ms = pause.as_millis() as u64;
        moved.pause_ms.store(pause_ms, Relaxed);
        moved.until_ms.store(now.as_millis() + pause_ms, Relaxed);
        moved.url.store(url, Release);
        self.any.store(true, Relaxed);
        true
    }

    /// Stops diverting URLs that no longer get requests. A URL is dropped if it has been due for a
    /// test request for a whole `pause_ms` without getting one. Returns the number of URLs that are
    /// still diverted. Only the background task calls this.
    pub(crate) fn sweep(&self, now: Timestamp) -> usize {
        for moved in self.urls() {
            let until = moved.until_ms.load(Relaxed);
            let pause = moved.pause_ms.load(Relaxed);
            if now.as_millis() >= until + pause {
                moved.url.store(0, Relaxed);
            }
        }
        let left = self.count();
        if left == 0 && self.any.load(Relaxed) {
            self.any.store(false, Relaxed);
        }
        left
    }

    /// Returns the number of URLs whose requests are diverted to another region because they fail
    /// at this backend.
    pub fn count(&self) -> usize {
        self.kinds().count()
    }

    fn urls(&self) -> &[MovedUrl] {
        self.urls.get().map_or(&[], |urls| &urls[..])
    }

    fn find(&self, url: u64) -> Option<&MovedUrl> {
        let is_it = |moved: &&MovedUrl| moved.url.load(Acquire) == url;
        self.urls().iter().find(is_it).filter(|_| url != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAUSE: Duration = Duration::from_secs(30);

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_millis(seconds * 1000)
    }

    #[test]
    fn a_moved_url_is_tried_by_one_request_after_each_pause_and_comes_back_with_a_success() {
        let moved = Moved::default();
        assert!(!moved.is_on(7, at(0)));
        assert!(moved.add(7, at(0), PAUSE));
        assert!(moved.is_on(7, at(29)) && !moved.is_on(8, at(29)));
        moved.sent(7, at(29));
        assert!(!moved.is_on(7, at(30)) && !moved.is_on(7, at(30)));
        moved.sent(7, at(30));
        assert!(
            moved.is_on(7, at(30)) && moved.is_on(7, at(59)),
            "one tries"
        );
        assert!(!moved.is_on(7, at(60)));
        moved.sent(7, at(60));
        // A request that was sent before the URL was diverted does not end the diversion.
        moved.served(7, at(0));
        assert!(moved.is_on(7, at(61)));
        moved.served(7, at(60));
        assert!(!moved.is_on(7, at(61)));
        assert_eq!(moved.sweep(at(61)), 0);
    }

    #[test]
    fn there_are_only_so_many_and_those_that_nobody_asks_for_are_forgotten() {
        let moved = Moved::default();
        for url in 0..50 {
            let fits = (1..=MAX_MOVED as u64).contains(&url);
            assert_eq!(moved.add(url, at(0), PAUSE), fits, "{url}");
        }
        assert!(!moved.add(1, at(0), PAUSE), "it is there");
        // Checking a URL without sending a request does not keep its entry alive.
        assert!(!moved.is_on(1, at(59)));
        assert_eq!(moved.sweep(at(59)), MAX_MOVED);
        assert_eq!(moved.sweep(at(60)), 0);
    }
}
