//! Coalesces concurrent cache misses for the same key on one core. The first request is forwarded,
//! and the others wait a limited time for its response. Requests on different cores are not
//! coalesced.
//!
//! If the response turns out to be uncacheable, all waiting requests are forwarded immediately. The
//! key is then marked as uncacheable for a while, so that later requests for it are forwarded
//! without waiting.

use std::{
    cell::RefCell,
    collections::{HashMap, hash_map::RandomState},
    hash::BuildHasher,
    rc::Rc,
    time::Duration,
};

use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use crate::key::Key;

/// The maximum time that a request waits for a concurrent request to fetch the same response.
/// Nearly all responses arrive sooner, and typical clients time out later.
const PATIENCE: Duration = Duration::from_secs(5);

/// How long a key is remembered as uncacheable after its response could not be stored.
const REMEMBER: Duration = Duration::from_secs(10);

/// The number of entries in the table that remembers cache keys whose responses cannot be stored.
/// Keys that hash to the same entry replace each other.
const STRIPES: usize = 1 << 10;

/// The cache misses that are currently being fetched on one core.
#[derive(Debug, Default)]
pub struct Flights {
    open: RefCell<HashMap<Key, Rc<Notify>>>,
    /// The hashes of keys whose responses cannot be stored, each with its expiry time. Allocated on
    /// first use.
    passing: RefCell<Vec<Option<(u64, Instant)>>>,
    hasher: RandomState,
}

/// What a request should do after a cache miss.
#[derive(Debug)]
pub enum Role {
    /// Forward the request, and wake the waiting requests when it is done.
    Lead(Leading),
    /// Wait for the response to another request with the same key.
    Follow(Rc<Notify>),
    /// Forward the request without coalescing, because this key's responses cannot be stored.
    Alone,
}

impl Flights {
    /// Decides what a request should do after a cache miss for `key`.
    pub fn join(self: &Rc<Self>, key: &Key) -> Role {
        if self.passes(key) {
            return Role::Alone;
        }
        if let Some(done) = self.open.borrow().get(key) {
            return Role::Follow(done.clone());
        }
        let done = Rc::new(Notify::new());
        self.open.borrow_mut().insert(key.clone(), done.clone());
        Role::Lead(Leading {
            flights: self.clone(),
            key: key.clone(),
            done,
        })
    }

    /// Remembers that the response for this cache key could not be stored, so that for a while
    /// requests for the key are forwarded without waiting for each other.
    pub fn pass(&self, key: &Key) {
        let hash = self.hasher.hash_one(key);
        let mut passing = self.passing.borrow_mut();
        passing.resize(STRIPES, None);
        passing[hash as usize % STRIPES] = Some((hash, Instant::now() + REMEMBER));
    }

    fn passes(&self, key: &Key) -> bool {
        let passing = self.passing.borrow();
        if passing.is_empty() {
            return false;
        }
        let hash = self.hasher.hash_one(key);
        let stripe = passing[hash as usize % STRIPES];
        stripe.is_some_and(|(of, until)| of == hash && Instant::now() < until)
    }
}

/// Waits for the request that is already fetching the same cache key to finish, for at most
/// `PATIENCE`.
pub async fn follow(done: Rc<Notify>) {
    // It does not matter whether the wait timed out, because the calling code looks in the cache
    // again either way.
    let _ = timeout(PATIENCE, done.notified()).await;
}

/// A guard held by the request that fetches a missing key. Dropping it wakes the waiting requests.
#[derive(Debug)]
pub struct Leading {
    flights: Rc<Flights>,
    key: Key,
    done: Rc<Notify>,
}

impl Drop for Leading {
    fn drop(&mut self) {
        self.flights.open.borrow_mut().remove(&self.key);
        self.done.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn key() -> Key {
        Key::new("s", "http", "a", "/", None)
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_leads_and_the_others_wait_until_it_is_done() {
        let flights = Rc::new(Flights::default());
        let Role::Lead(leading) = flights.join(&key()) else {
            panic!("it is the first");
        };
        let Role::Follow(done) = flights.join(&key()) else {
            panic!("it is the second");
        };
        let started = Instant::now();
        let ends = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            drop(leading);
        };
        tokio::join!(follow(done), ends);
        assert_eq!(started.elapsed(), Duration::from_secs(1));
        assert_matches!(flights.join(&key()), Role::Lead(_));
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_does_not_wait_for_ever() {
        let flights = Rc::new(Flights::default());
        let _leading = flights.join(&key());
        let Role::Follow(done) = flights.join(&key()) else {
            panic!("it is the second");
        };
        let started = Instant::now();
        follow(done).await;
        assert_eq!(started.elapsed(), PATIENCE);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_do_not_wait_for_an_answer_that_cannot_be_kept() {
        let flights = Rc::new(Flights::default());
        flights.pass(&key());
        assert_matches!(flights.join(&key()), Role::Alone);
        tokio::time::advance(REMEMBER).await;
        assert_matches!(flights.join(&key()), Role::Lead(_));
    }
}
