//! Requests that were refused a moment ago, so that a caller's retry can be told from a new request.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use breaker_core::Timestamp;
use http::request::Parts;

/// Places for refused requests. A later one may take an earlier one's, whose retry then counts as new.
const PLACES: usize = 4096;

/// A request that comes within so many milliseconds of its refusal is a repeat.
const WITHIN_MS: u32 = 3000;

/// The same for requests of one client, method and URL.
#[derive(Debug, Clone, Copy)]
pub struct Fingerprint(u64);

impl Fingerprint {
    pub fn of(client: u64, request: &Parts) -> Self {
        let mut hasher = DefaultHasher::new();
        (client, &request.method, &request.uri).hash(&mut hasher);
        Self(hasher.finish())
    }
}

/// One backend's: half of a fingerprint and the time in each place. Made for the first refusal.
#[derive(Debug, Default)]
pub(super) struct Repeats(OnceLock<Box<[AtomicU64]>>);

impl Repeats {
    /// Notes a refused request. Returns whether it is a repeat.
    pub(super) fn refuse(&self, Fingerprint(hash): Fingerprint, now: Timestamp) -> bool {
        let empty = || (0..PLACES).map(|_| AtomicU64::new(0)).collect();
        let place = &self.0.get_or_init(empty)[hash as usize % PLACES];
        let (request, at) = (hash >> 32, now.as_millis() as u32);
        let before = place.swap((request << 32) | u64::from(at), Relaxed);
        before >> 32 == request && at.wrapping_sub(before as u32) < WITHIN_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_request_of_the_same_client_soon_after_is_a_repeat() {
        let repeats = Repeats::default();
        let refuse = |client, url: &str, millis| {
            let (request, ()) = http::Request::get(url).body(()).unwrap().into_parts();
            repeats.refuse(
                Fingerprint::of(client, &request),
                Timestamp::from_millis(millis),
            )
        };
        assert!(!refuse(1, "/users/1", 100));
        assert!(!refuse(2, "/users/1", 200));
        assert!(!refuse(1, "/users/2", 200));
        assert!(refuse(1, "/users/1", 3000));
        assert!(!refuse(1, "/users/1", 6000));
    }
}
