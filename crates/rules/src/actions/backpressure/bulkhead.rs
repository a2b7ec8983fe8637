//! Keeps the slow requests of one client or route from occupying all of a backend's workers.
//!
//! The order of a queue cannot do that, because every slow request that gets in keeps its worker. A
//! client or route is therefore capped if its requests have used most of the time of all requests in
//! flight, and others have waited behind them for longer than a pause lasts. Its requests must also be
//! much older than the others, and stay older, because a stall or a slow database ages all requests alike.
//!
//! The cap starts at half of the requests that it had in flight, and rises slowly while nobody waits.
//! Agents enforce it as a share of requests to admit, which works for any number of agents.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::AddAssign,
};

use super::{BEYOND_PAUSE, GROWTH, Limit, NEAR, NO_QUEUE_IN_FLIGHT, blend, cohorts::NOISE};
use crate::rules::Mechanism;

/// A number of requests in flight, and the sum of their ages in seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Held {
    /// The number of requests.
    pub requests: f64,
    /// The sum of their ages.
    pub seconds: f64,
}

impl Held {
    /// Returns `requests` whose ages add up to `seconds`.
    pub const fn new(requests: f64, seconds: f64) -> Self {
        Self { requests, seconds }
    }

    fn age(self) -> f64 {
        self.seconds / self.requests.max(1.0)
    }
}

impl AddAssign for Held {
    fn add_assign(&mut self, other: Self) {
        *self = Self::new(self.requests + other.requests, self.seconds + other.seconds);
    }
}

/// The requests that have been in flight for a second or more, and all those under a [`Cap`].
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Holders {
    /// All of these requests.
    pub all: Held,
    /// The requests by the hash of their client, of their URL, and of their method and route.
    pub by_key: BTreeMap<u64, Held>,
    /// The keys that belong to clients.
    pub clients: BTreeSet<u64>,
}

impl Holders {
    /// Adds the requests of another agent.
    pub fn add(&mut self, other: &Self) {
        self.all += other.all;
        self.clients.extend(&other.clients);
        for (key, held) in &other.by_key {
            *self.by_key.entry(*key).or_default() += *held;
        }
    }

    /// Multiplies all requests by `factor`.
    pub fn scale(&mut self, factor: f64) {
        for held in self.by_key.values_mut().chain([&mut self.all]) {
            *held = Held::new(factor * held.requests, factor * held.seconds);
        }
    }

    fn besides(&self, held: Held) -> Held {
        Held::new(
            self.all.requests - held.requests,
            self.all.seconds - held.seconds,
        )
    }

    /// Returns the key whose old requests have used most of the time, if there are other requests. A client
    /// goes before a URL or route that is about as old, because other clients may need those.
    fn dominant(&self) -> Option<(u64, Held)> {
        let dominates = |(_, held): &(&u64, &Held)| {
            let others = self.besides(**held);
            held.requests.min(others.requests) > NO_QUEUE_IN_FLIGHT
                && held.seconds > others.seconds
                && held.age() > 2.0 * others.age()
        };
        let keys = self.by_key.iter().filter(dominates);
        let rank = |(key, held): &(&u64, &Held)| {
            held.age() * if self.clients.contains(key) { 1.1 } else { 1.0 }
        };
        let (key, held) = keys.max_by(|a, b| rank(a).total_cmp(&rank(b)))?;
        Some((*key, *held))
    }
}

/// The cap on one client or route.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Cap {
    /// The key in [`Holders::by_key`].
    pub key: u64,
    /// The share of its requests that agents admit.
    pub admitted: f64,
}

/// Decides on one backend's [`Cap`].
#[derive(Debug, Clone, Copy, Default)]
pub struct Bulkhead {
    /// The key that is capped, or that will be if others keep waiting.
    key: Option<u64>,
    is_enforced: bool,
    /// The number of requests that the key may have in flight.
    slots: f64,
    /// The key's requests per second, and those that have arrived since `at`.
    rate: f64,
    arrived: f64,
    /// When the key was found or, once it is capped, when the cap was last needed.
    since: f64,
    at: f64,
}

impl Bulkhead {
    /// Counts requests of the capped key, whether or not they were admitted.
    pub fn count_arrivals(&mut self, requests: f64) {
        self.arrived += requests;
    }

    /// Returns the number of requests that the capped key may have in flight.
    pub const fn slots(&self) -> f64 {
        self.slots
    }

    /// Adopts the capped key and its slots from whoever decides, so that [`Self::decide`] can continue from
    /// them.
    pub fn follow(&mut self, capped: Option<(u64, f64)>, now: f64) {
        (self.key, self.slots) = capped.map_or((None, 0.0), |(key, slots)| (Some(key), slots));
        (self.is_enforced, self.since) = (capped.is_some(), now);
    }

    /// Returns the cap, or `None` if none is needed. Call this once per time step while there is a
    /// `limit` or a cap.
    pub fn decide(&mut self, holders: &Holders, limit: Option<&Limit>, now: f64) -> Option<Cap> {
        let passed = (now - std::mem::replace(&mut self.at, now)).clamp(1e-3, 1.0);
        let arrived = std::mem::take(&mut self.arrived);
        blend(&mut self.rate, arrived / passed, passed);
        let others_wait = limit.is_some_and(|limit| {
            limit.demand.waiting > 0.0 || limit.latency > 2.0 * limit.memory.base + NOISE
        });
        if let Some((key, held)) = limit.and_then(|_| holders.dominant()) {
            // A cap is lowered again only after the previous one has taken effect.
            let is_too_high = self.is_enforced && others_wait && NEAR * held.requests < self.slots;
            // The cap of a URL or route is narrowed to a client that accounts for it.
            let capped = self.key.filter(|capped| !holders.clients.contains(capped));
            let capped = capped.and_then(|capped| holders.by_key.get(&capped));
            if holders.clients.contains(&key)
                && capped.is_some_and(|all| held.seconds > NEAR * all.seconds)
            {
                self.key = Some(key);
            }
            if self.key.is_none() || (self.key == Some(key) && is_too_high) {
                (self.key, self.slots, self.since) = (Some(key), held.requests / 2.0, now);
            }
        }
        let key = self.key?;
        let held = holders.by_key.get(&key).copied().unwrap_or_default();
        let is_slower = held.age() >= holders.besides(held).age().max(1.0);
        if self.is_enforced && is_slower && held.requests > self.slots / 2.0 {
            self.since = now;
        } else if now - self.since >= BEYOND_PAUSE {
            self.is_enforced =
                !self.is_enforced && is_slower && others_wait && held.requests > self.slots;
            (self.key, self.since) = (self.is_enforced.then_some(key), now);
        }
        let free = self.slots - held.requests;
        if self.is_enforced && !others_wait && free > -1.0 {
            // A cap that is too high stalls every client, whereas one that is too low affects only one.
            self.slots *= 1.0 + GROWTH / 10.0 * passed;
        }
        // The free slots fill within about a second.
        let admitted = (free / self.rate.max(1.0)).clamp(0.0, 1.0);
        (self.is_enforced && Mechanism::Bulkhead.decides()).then_some(Cap { key, admitted })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOW: u64 = 7;

    /// Returns the requests of the client `SLOW` and of all others, each as a number and a mean age.
    fn holders(slow: (f64, f64), others: (f64, f64)) -> Holders {
        let [slow, mut all] = [slow, others].map(|(count, age)| Held::new(count, count * age));
        all += slow;
        let by_key = BTreeMap::from([(SLOW, slow), (1, all)]);
        Holders {
            all,
            by_key,
            clients: BTreeSet::new(),
        }
    }

    /// Runs the bulkhead for `seconds`, in which the slow client sends 5 requests per second.
    fn run(bulkhead: &mut Bulkhead, seconds: u32, holders: &Holders, waiting: f64) -> Option<Cap> {
        let mut limit = Limit::default();
        limit.demand.waiting = waiting;
        let steps = (0..10 * seconds).map(|_| {
            bulkhead.count_arrivals(0.5);
            bulkhead.decide(holders, Some(&limit), bulkhead.at + 0.1)
        });
        steps.fold(None, |_, cap| cap)
    }

    fn capped() -> Bulkhead {
        let mut bulkhead = Bulkhead::default();
        let full = holders((32.0, 5.0), (20.0, 1.5));
        assert_eq!(run(&mut bulkhead, 2, &full, 10.0), None);
        let cap = run(&mut bulkhead, 2, &full, 10.0).unwrap();
        assert_eq!((cap.key, cap.admitted, bulkhead.slots()), (SLOW, 0.0, 16.0));
        bulkhead
    }

    #[test]
    fn a_capped_client_keeps_half_of_its_slots_until_its_requests_are_quick_again() {
        let mut bulkhead = capped();
        let cap = run(&mut bulkhead, 110, &holders((15.0, 7.0), (0.0, 0.0)), 0.0).unwrap();
        assert!((0.5..1.0).contains(&cap.admitted), "{cap:?}");
        assert_eq!(bulkhead.slots().round(), 20.0);
        let quick = holders((12.0, 0.1), (0.0, 0.0));
        assert_eq!(run(&mut bulkhead, 4, &quick, 0.0), None);
    }

    #[test]
    fn a_client_is_capped_instead_of_the_url_that_only_it_makes_slow() {
        const CLIENT: u64 = SLOW - 1;
        let url = holders((32.0, 5.0), (20.0, 1.5));
        let mut both = url.clone();
        both.by_key.insert(CLIENT, url.by_key[&SLOW]);
        both.clients.insert(CLIENT);
        for mut bulkhead in [Bulkhead::default(), capped()] {
            assert_eq!(run(&mut bulkhead, 4, &both, 10.0).unwrap().key, CLIENT);
        }
    }

    #[test]
    fn the_cap_halves_once_if_others_wait_again() {
        let mut bulkhead = capped();
        run(&mut bulkhead, 5, &holders((16.0, 7.0), (9.0, 1.2)), 5.0);
        assert_eq!(bulkhead.slots(), 8.0);
    }

    #[test]
    fn a_stall_a_pause_or_an_only_client_leads_to_no_cap() {
        let stall = holders((80.0, 3.0), (20.0, 3.0));
        let only_client = holders((80.0, 3.0), (0.0, 0.0));
        for holders in [stall, only_client] {
            assert_eq!(run(&mut Bulkhead::default(), 5, &holders, 10.0), None);
        }
        let mut bulkhead = Bulkhead::default();
        run(&mut bulkhead, 2, &holders((32.0, 5.0), (20.0, 1.5)), 10.0);
        let resumed = holders((32.0, 5.0), (0.0, 0.0));
        assert_eq!(run(&mut bulkhead, 2, &resumed, 0.0), None);
    }

    #[test]
    fn a_route_that_was_older_only_for_a_moment_is_not_capped() {
        let all_slow = holders((40.0, 1.4), (6.0, 1.5));
        let mut bulkhead = Bulkhead::default();
        run(&mut bulkhead, 1, &holders((40.0, 3.0), (4.0, 1.1)), 10.0);
        assert_eq!(run(&mut bulkhead, 3, &all_slow, 10.0), None);
        assert_eq!(run(&mut capped(), 4, &all_slow, 10.0), None);
    }
}
