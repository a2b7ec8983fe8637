//! The cache of all services and cores, within one memory limit.
//!
//! One store for all cores, as separate ones would hold every answer several times. It has
//! shards, each with a lock that is held for one look-up or insertion and never across an
//! await. Only requests of services with a fallback use it.
//!
//! The limit includes answers that are being collected and those that slow clients still read.
//! Room is made by the CLOCK algorithm: a hand goes round and evicts entries unused since its
//! last visit.

use std::{
    collections::{HashMap, VecDeque, hash_map::RandomState},
    hash::BuildHasher,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use http::HeaderMap;

use crate::{
    key::Key,
    sharing::{Asker, Credentials},
    stored::Stored,
};

/// Number of shards: more than cores that use the store at once.
const SHARDS: usize = 16;

/// Most variants by `Vary` for one key and route; with more, caching does not help.
const VARIANTS: usize = 8;

/// Most answers for one key, of all its routes: a look-up goes through them.
const ANSWERS: usize = 32 * VARIANTS;

/// Memory of a key besides its text.
const SLOT: usize = 192;

/// Counters of invalidations, 64 KiB. Keys share them, so an answer may be dropped if other
/// keys of its counter were invalidated twice while it was fetched.
const GENERATIONS: usize = 1 << 13;

/// Steps of the hand under one lock.
const STEPS: usize = 64;

/// Most evictions for one allocation: enough small answers to make room for the largest, in
/// about a millisecond.
const EVICTIONS: usize = 1 << 10;

/// The kept answers of an agent.
#[derive(Debug)]
pub struct Store {
    shards: [Mutex<Shard>; SHARDS],
    /// The lower 16 bits count; the others are the last key's upper hash bits.
    generations: Box<[AtomicU64]>,
    hasher: RandomState,
    bytes: AtomicU64,
    entries: AtomicU64,
    limit: u64,
    /// The shard whose hand moves next.
    next: AtomicU64,
}

#[derive(Debug, Default)]
pub struct Shard {
    slots: HashMap<Key, Slot>,
    /// Each key of `slots` once, in the order of the hand.
    hand: VecDeque<Key>,
}

#[derive(Debug)]
struct Slot {
    answers: Vec<Arc<Stored>>,
    used: bool,
    _charge: Charge,
}

/// A key's counter when its request was forwarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Generation(u64);

impl Generation {
    /// After one more invalidation, of the key with this hash.
    fn next(self, hash: u64) -> Self {
        Self((hash & !0xffff) | (self.0.wrapping_add(1) & 0xffff))
    }

    /// Whether the key with this hash may have been invalidated until `now`.
    fn is_over(self, now: Self, hash: u64) -> bool {
        let only_another = now.0 & !0xffff != hash & !0xffff && now.0 & 0xffff == self.next(0).0;
        now != self && !only_another
    }
}

impl Store {
    /// An empty store for `limit` bytes; 0 stores nothing.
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

    /// Bytes in use, with headers and overhead.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// Answers kept.
    pub fn entries(&self) -> u64 {
        self.entries.load(Relaxed)
    }

    /// The bound on [`bytes`](Self::bytes).
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// The newest answer to a request with these fields, where there is only one route.
    pub fn find(&self, key: &Key, request: &HeaderMap) -> Option<Arc<Stored>> {
        self.find_for(key, Asker::new(0, request, Credentials::None))
    }

    /// The newest answer that a request may get.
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

    /// Read this before forwarding a request, for [`Self::insert`].
    pub fn generation(&self, key: &Key) -> Generation {
        Generation(self.counter(self.hash(key)).load(Relaxed))
    }

    /// Stores an answer, replacing the one with the same variant, unless its key was
    /// invalidated since `asked`. Returns whether it was stored.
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

    /// Invalidates a key, including answers that are being fetched.
    pub fn invalidate(&self, key: &Key) {
        let mut shard = self.shard(key);
        let hash = self.hash(key);
        self.counter(hash)
            .update(Relaxed, Relaxed, |last| Generation(last).next(hash).0);
        if let Some(slot) = shard.slots.get_mut(key) {
            // The slot stays, so that the hand has each key once.
            self.entries.fetch_sub(slot.answers.len() as u64, Relaxed);
            slot.answers.clear();
        }
    }

    /// Evicts an entry; false if there is none.
    fn evict(&self) -> bool {
        let first = self.next.fetch_add(1, Relaxed) as usize;
        // Up to two rounds, as the first may only clear the marks of used entries.
        (0..2 * SHARDS).any(|step| {
            let mut shard = lock(&self.shards[(first + step) % SHARDS]);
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
        lock(&self.shards[self.hash(key) as usize % SHARDS])
    }

    /// The lower 16 bits select shard and counter, the others identify the key.
    fn hash(&self, key: &Key) -> u64 {
        self.hasher.hash_one(key)
    }

    fn counter(&self, hash: u64) -> &AtomicU64 {
        &self.generations[hash as usize % GENERATIONS]
    }
}

/// A panic cannot leave a shard's maps inconsistent.
fn lock(shard: &Mutex<Shard>) -> MutexGuard<'_, Shard> {
    shard.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Slot {
    /// Adds an answer in place of the one with its route and variant, or else of the oldest if there are too many.
    fn add(&mut self, answer: Arc<Stored>) {
        let (answers, head) = (&mut self.answers, &answer.head);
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
    /// Moves the hand to the next unused entry and removes it; `None` if there is none.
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

/// A share of the store's limit, returned when dropped.
#[derive(Debug)]
pub struct Charge {
    store: Arc<Store>,
    bytes: u64,
}

impl Charge {
    /// Takes `bytes` of the limit; `None` if there is no room even after evictions.
    pub fn of(store: &Arc<Store>, bytes: usize) -> Option<Self> {
        let mut charge = Self {
            store: store.clone(),
            bytes: 0,
        };
        charge.grow(bytes).then_some(charge)
    }

    /// Takes more; false, and as before, if there is no room.
    pub fn grow(&mut self, by: usize) -> bool {
        let Self { store, bytes } = self;
        let by = by as u64;
        *bytes += by;
        store.bytes.fetch_add(by, Relaxed);
        let over = || store.bytes() > store.limit;
        // Evicted answers may still be in use and free nothing yet.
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

    /// Gives so many bytes back.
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
