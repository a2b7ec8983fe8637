//! Concurrent misses of one key on one core: the first request is forwarded, the others wait
//! for its answer for a while. Cores do not wait for each other.
//!
//! If the answer cannot be stored, all waiting requests are forwarded at once, and the key is
//! remembered for a while, so that its requests do not queue.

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

/// Longest wait for another request's answer: longer than nearly all answers take, shorter than
/// callers wait.
const PATIENCE: Duration = Duration::from_secs(5);

/// How long a key whose answer could not be stored is remembered.
const REMEMBER: Duration = Duration::from_secs(10);

/// Slots for such keys; keys with the same slot replace each other.
const PLACES: usize = 1 << 10;

/// One core's concurrent misses.
#[derive(Debug, Default)]
pub struct Flights {
    open: RefCell<HashMap<Key, Rc<Notify>>>,
    /// Hashes of keys whose answers cannot be stored, with their expiry. Allocated on first
    /// use.
    passing: RefCell<Vec<Option<(u64, Instant)>>>,
    hasher: RandomState,
}

/// The next step of a request that missed.
#[derive(Debug)]
pub enum Role {
    /// Forwards it and wakes the others at the end.
    Lead(Leading),
    /// Waits for another request's answer.
    Follow(Rc<Notify>),
    /// Ask.
    Alone,
}

impl Flights {
    /// Decides what a request that misses `key` does.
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

    /// Remembers that this key's answer could not be stored.
    pub fn pass(&self, key: &Key) {
        let hash = self.hasher.hash_one(key);
        let mut passing = self.passing.borrow_mut();
        passing.resize(PLACES, None);
        passing[hash as usize % PLACES] = Some((hash, Instant::now() + REMEMBER));
    }

    fn passes(&self, key: &Key) -> bool {
        let passing = self.passing.borrow();
        if passing.is_empty() {
            return false;
        }
        let hash = self.hasher.hash_one(key);
        let place = passing[hash as usize % PLACES];
        place.is_some_and(|(of, until)| of == hash && Instant::now() < until)
    }
}

/// Waits for the first request, at most `PATIENCE`.
pub async fn follow(done: Rc<Notify>) {
    // The caller looks into the cache next in both cases.
    let _ = timeout(PATIENCE, done.notified()).await;
}

/// The first request's mark. Dropping it wakes the others.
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
        assert!(matches!(flights.join(&key()), Role::Lead(_)));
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
        assert!(matches!(flights.join(&key()), Role::Alone));
        tokio::time::advance(REMEMBER).await;
        assert!(matches!(flights.join(&key()), Role::Lead(_)));
    }
}
