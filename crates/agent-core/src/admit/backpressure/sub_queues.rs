//! Decides the order in which queued requests are served.
//!
//! Requests are ordered first by [sub-queue](SubQueueId), which depends on a request's priority and
//! on how much backend time it demands. Within a sub-queue, the oldest request goes first. If not
//! all requests can be served in time, the newest goes first instead, because its client has the
//! most time left.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use fleet_rules::{
    Priority, Timestamp,
    backpressure::Grant,
    rules::{Exception, Mechanism},
};
use tokio::sync::Notify;

use super::weights::{SubQueueId, Weights};

/// Requests arrive together if they do so in the same period of this many milliseconds.
const TOGETHER_MS: u64 = 20;

/// The sort key of a queued request: its sub-queue (`SubQueueId`) and its arrival sequence number.
pub(super) type Key = (SubQueueId, u64);

/// One request that waits in a backend's queue.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) key: Key,
    pub(super) arrived: Timestamp,
    pub(super) bytes: usize,
    /// A random number in `[0, 1)` that decides which queued requests are served when the backend
    /// cannot serve them all. Lower numbers are preferred.
    pub(super) luck: f64,
    /// Whether the request's random number (`luck`) is a hash of its shed key, which typically
    /// identifies the user. If so, the number is the same at every agent.
    pub(super) has_shed_key: bool,
    pub(super) wake: Notify,
    /// Whether the request has been removed from the queue and must be rejected.
    pub(super) is_refused: AtomicBool,
}

#[derive(Debug, Default)]
pub(super) struct SubQueues {
    asleep: BTreeMap<Key, Arc<Entry>>,
    /// The waiting requests that have a shed key (typically a user ID), ordered by sub-queue, then
    /// by the key's hash (`luck`), then by arrival. This order lets all agents serve the same users
    /// during an overload.
    by_luck: BTreeSet<(SubQueueId, u64, u64)>,
    /// The number of queued requests per priority, including those that were woken but have not run
    /// yet.
    pub(super) counts: [u32; Priority::ALL.len()],
    pub(super) bytes: usize,
    pub(super) arrivals: u64,
    pub(super) weights: Weights,
    pub(super) grant: Option<Grant>,
    /// Whether clients have recently given up waiting. If so, the queue serves the newest request
    /// first.
    pub(super) clients_leave: bool,
    /// Requests that arrived before this time have waited long enough to pass lighter requests.
    pub(super) starving_before: Timestamp,
    /// Whether the next free slot may go to such a request. Lighter requests keep every other slot.
    is_turn_of_starving: bool,
}

impl Entry {
    /// Returns the number in `[0, 1)` that decides on a rejection on arrival. Without a shed key, requests
    /// that arrive together share it, because their client may need all of them.
    fn luck_on_arrival(&self) -> f64 {
        if self.has_shed_key {
            return self.luck;
        }
        let slot = self.arrived.as_millis() / TOGETHER_MS;
        // Multiples of the golden ratio spread evenly.
        (slot.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 11) as f64 / (1_u64 << 53) as f64
    }

    fn by_luck(&self) -> (SubQueueId, u64, u64) {
        (self.key.0, self.luck.to_bits(), self.key.1)
    }
}

impl SubQueues {
    pub(super) fn len(&self) -> u32 {
        self.counts.iter().sum()
    }

    pub(super) fn woken(&self) -> u32 {
        self.len() - self.asleep.len() as u32
    }

    /// Queues a request, or rejects it at once if the backend has no capacity for it.
    pub(super) fn add(&mut self, entry: &Arc<Entry>) {
        let line = entry.key.0;
        self.counts[line.priority as usize] += 1;
        self.bytes += entry.bytes;
        self.put_to_sleep(entry);
        let rejected = self
            .grant
            .map_or(0.0, |grant| grant.rejected[line.priority as usize]);
        if rejected > 0.0 && entry.luck_on_arrival() >= self.weights.share_of(line, 1.0 - rejected)
        {
            self.refuse(entry.key);
        }
    }

    pub(super) fn put_to_sleep(&mut self, entry: &Arc<Entry>) {
        self.asleep.insert(entry.key, entry.clone());
        self.by_luck
            .extend(entry.has_shed_key.then(|| entry.by_luck()));
    }

    pub(super) fn remove(&mut self, entry: &Entry) {
        self.take(entry.key);
        self.counts[entry.key.0.priority as usize] -= 1;
        self.bytes -= entry.bytes;
    }

    fn take(&mut self, key: Key) -> Option<Arc<Entry>> {
        let entry = self.asleep.remove(&key)?;
        self.by_luck.remove(&entry.by_luck());
        Some(entry)
    }

    /// Returns whether the backend has enough capacity to eventually serve every request in this
    /// sub-queue.
    fn fits(&self, line: SubQueueId) -> bool {
        self.grant.is_none_or(|grant| {
            self.weights
                .fits(line, grant.served[line.priority as usize])
        })
    }

    /// Returns whether a queued request has been randomly selected for forwarding to the backend.
    /// Random selection is used when the agent's share of the concurrency limit is less than one
    /// request.
    pub(super) fn is_drawn(&self, entry: &Entry) -> bool {
        self.grant
            .is_some_and(|grant| entry.luck < grant.chance[entry.key.0.priority as usize])
    }

    /// Wakes the next queued request, and returns whether there was one. If `by_lot` is set, only
    /// requests that were randomly selected for forwarding (see `is_drawn`) are considered.
    pub(super) fn wake_next(&mut self, by_lot: bool) -> bool {
        self.is_turn_of_starving = !self.is_turn_of_starving;
        let starving = (self.is_turn_of_starving && !by_lot)
            .then(|| self.starving())
            .flatten();
        let next = starving
            .or_else(|| self.next(by_lot))
            .and_then(|key| self.take(key));
        next.inspect(|entry| entry.wake.notify_one()).is_some()
    }

    /// Returns the oldest request of the highest queued priority, if that request has waited long and
    /// the backend can serve all clients. A steady backlog never empties the lighter sub-queues, so a
    /// heavier request would otherwise wait until it is rejected.
    fn starving(&self) -> Option<Key> {
        if self.grant.is_none() || self.clients_leave {
            return None;
        }
        let first = self.asleep.keys().next()?;
        let heads = std::iter::successors(self.asleep.first_key_value(), |((line, _), _)| {
            self.asleep.range((*line, u64::MAX)..).next()
        });
        let (key, entry) = heads
            .take_while(|((line, _), _)| line.priority == first.0.priority)
            .min_by_key(|((_, number), _)| *number)?;
        (entry.arrived < self.starving_before && self.fits(key.0) && Exception::Starving.decides())
            .then_some(*key)
    }

    fn next(&self, by_lot: bool) -> Option<Key> {
        let may_go = |(_, entry): &(&Key, &Arc<Entry>)| !by_lot || self.is_drawn(entry);
        let (&oldest @ (line, _), _) = self.asleep.iter().find(may_go)?;
        let (&newest, entry) = self.asleep.range(oldest..=(line, u64::MAX)).rfind(may_go)?;
        let fits = self.fits(line);
        if fits && !(self.clients_leave && Mechanism::NewestFirst.decides()) {
            Some(oldest)
        } else if !fits && entry.has_shed_key {
            // Not all queued requests can be served. Choose by the hash of the shed key (typically
            // a user ID), so that all agents serve the same users.
            self.by_luck
                .range((line, 0, 0)..)
                .next()
                .map(|(.., number)| (line, *number))
        } else {
            Some(newest)
        }
    }

    /// Makes space in the queue for a new request that belongs in sub-queue `new`, by rejecting the
    /// queued request that would be served last. Nothing is rejected if the new request would
    /// itself be last. Returns whether a request was rejected.
    pub(super) fn displace(&mut self, new: SubQueueId) -> bool {
        let Some((&newest @ (line, _), _)) = self.asleep.last_key_value() else {
            return false;
        };
        let last = if self.fits(line) && !self.clients_leave {
            (new < line).then_some(newest)
        } else {
            self.asleep
                .range((line, 0)..)
                .next()
                .map(|(key, _)| *key)
                .filter(|_| new <= line)
        };
        last.map(|key| self.refuse(key)).is_some()
    }

    /// Rejects queued requests that the backend is unlikely to serve. A request is rejected if both
    /// of these hold:
    ///
    /// * It has waited for at least [`Grant::excess_wait`].
    /// * The backend lacks the capacity to serve all requests in its sub-queue.
    pub(super) fn refuse_excess(&mut self, now: Timestamp) {
        let Some(grant) = self.grant else { return };
        let is_excess = |entry: &&Arc<Entry>| {
            now.since(entry.arrived).as_secs_f64()
                >= grant.excess_wait(entry.key.0.priority as usize)
                && !self.fits(entry.key.0)
        };
        for key in Vec::from_iter(
            self.asleep
                .values()
                .filter(is_excess)
                .map(|entry| entry.key),
        ) {
            self.refuse(key);
        }
    }

    fn refuse(&mut self, key: Key) {
        if let Some(entry) = self.take(key) {
            self.remove(&entry);
            entry.is_refused.store(true, Relaxed);
            entry.wake.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admit::{latency::request_class::RequestClass, service::RequestInfo};

    /// Returns a queue in a sustained overload that serves CRITICAL, HIGH and half of NORMAL.
    fn overloaded() -> SubQueues {
        let grant = Grant {
            served: [1.0, 1.0, 0.5, 0.0],
            ..Default::default()
        };
        SubQueues {
            grant: Some(grant),
            ..SubQueues::default()
        }
    }

    fn join(lines: &mut SubQueues, priority: Priority, client: u64, path: &str) -> Arc<Entry> {
        join_at(lines, priority, client, path, Timestamp::default())
    }

    fn join_at(
        lines: &mut SubQueues,
        priority: Priority,
        client: u64,
        path: &str,
        arrived: Timestamp,
    ) -> Arc<Entry> {
        let info = RequestInfo {
            priority,
            client,
            kind: RequestClass::of("GET", path, Some(0)),
            ..RequestInfo::default()
        };
        let takes = if path.starts_with("/report") {
            3.0
        } else {
            0.05
        };
        lines.arrivals += 1;
        let entry = Arc::new(Entry {
            key: (
                lines.weights.add(&info, path, Some(takes), Some(0.05)),
                lines.arrivals,
            ),
            arrived,
            bytes: 0,
            luck: 0.5,
            has_shed_key: false,
            wake: Notify::new(),
            is_refused: AtomicBool::new(false),
        });
        lines.add(&entry);
        entry
    }

    #[test]
    fn the_oldest_goes_first_unless_not_all_can_be_served_in_time() {
        let leaving = SubQueues {
            clients_leave: true,
            ..SubQueues::default()
        };
        for (mut lines, first) in [(SubQueues::default(), 0), (overloaded(), 1), (leaving, 1)] {
            let both = [1, 2].map(|client| join(&mut lines, Priority::Normal, client, "/"));
            assert_eq!(lines.next(false), Some(both[first].key));
        }
    }

    #[test]
    fn a_lasting_overload_refuses_the_heavy_caller_and_low_priorities_only() {
        let mut lines = overloaded();
        let heavy = (0..50)
            .map(|_| join(&mut lines, Priority::Normal, 1, "/"))
            .max_by_key(|entry| entry.key)
            .unwrap();
        let [light, critical, low] = [
            (Priority::Normal, 2),
            (Priority::Critical, 1),
            (Priority::Low, 3),
        ]
        .map(|(priority, client)| join(&mut lines, priority, client, "/"));
        assert!(critical.key < light.key && light.key < heavy.key);
        lines.refuse_excess(Timestamp::from_millis(2000));
        assert_eq!(
            [critical, light, heavy, low].map(|entry| entry.is_refused.load(Relaxed)),
            [false, false, true, true]
        );
    }

    #[test]
    fn requests_that_will_not_be_served_are_rejected_on_arrival_in_whole_groups() {
        let shares = [0.0, 0.4, 0.6, 1.0];
        for priority in Priority::ALL {
            let mut rejected = 0.0;
            for group in 0..100 {
                let mut lines = overloaded();
                lines.grant.as_mut().unwrap().rejected = shares;
                let [first, second] = [1, 5].map(|ms| {
                    let arrived = Timestamp::from_millis(group * TOGETHER_MS + ms);
                    join_at(&mut lines, priority, 1, "/", arrived)
                        .is_refused
                        .load(Relaxed)
                });
                assert_eq!((second, lines.len()), (first, if first { 0 } else { 2 }));
                rejected += f64::from(u8::from(first)) / 100.0;
            }
            let expected = shares[priority as usize];
            assert!(
                (rejected - expected).abs() < 0.03,
                "{priority:?}: {rejected}"
            );
        }
    }

    #[test]
    fn a_hot_resource_waits_behind_others_but_a_popular_fixed_path_does_not() {
        let mut lines = overloaded();
        let mut round = |client: u64| {
            [
                "/order/100",
                &format!("/order/{}", 101 + client),
                "/home",
                "/api/2/search",
                "/cart",
            ]
            .map(|path| join(&mut lines, Priority::Normal, client, path).key.0)
        };
        for client in 0..50 {
            round(client);
        }
        let [hot, others @ ..] = round(50);
        assert_eq!(others, [others[0]; 4]);
        assert!(hot > others[0]);
    }

    #[test]
    fn an_expensive_route_waits_last_and_is_named() {
        let mut lines = overloaded();
        for client in 0..20 {
            join(&mut lines, Priority::Normal, client, "/report/1234");
        }
        let item = join(&mut lines, Priority::Normal, 1, "/item/1");
        assert_eq!(lines.next(false), Some(item.key));
        spend(&mut lines, 3.0, 0.05);
        let (url, _, share) = lines.weights.heavy_url().unwrap();
        assert_eq!((url, (100.0 * share).round()), (reports(), 87.0));
    }

    #[test]
    fn a_client_is_charged_for_the_time_that_its_requests_really_take() {
        let mut lines = overloaded();
        for client in (0..400).map(|nth| nth % 40) {
            lines
                .weights
                .spent(client, 0, if client == 0 { 0.9 } else { 0.05 });
            join(&mut lines, Priority::Normal, client, "/");
        }
        let [slow, quick] = [0, 1].map(|client| join(&mut lines, Priority::Normal, client, "/"));
        assert!(quick.key < slow.key);
    }

    /// Returns the hash of the URL of all reports.
    fn reports() -> u64 {
        RequestClass::of("GET", "/report/1", Some(0)).url
    }

    /// Ends 100 requests, of which every tenth is a report. The times are in seconds.
    fn spend(lines: &mut SubQueues, on_report: f32, on_item: f32) {
        for nth in 0..100 {
            let (path, seconds) = match nth % 10 {
                4 => ("/report/1234", on_report),
                _ => ("/item/1", on_item),
            };
            let url = RequestClass::of("GET", path, Some(0)).url;
            lines.weights.spent(nth, url, seconds);
        }
    }

    #[test]
    fn a_path_with_a_high_baseline_is_not_named_if_it_takes_no_longer_than_others() {
        let mut lines = overloaded();
        for client in 0..20 {
            join(&mut lines, Priority::Normal, client, "/report/1234");
            join(&mut lines, Priority::Normal, client, "/item/1");
        }
        assert_eq!(lines.weights.heavy_url(), None, "nothing was measured");
        spend(&mut lines, 3.0, 3.0);
        assert_eq!(lines.weights.heavy_url(), None);
        spend(&mut lines, 9.0, 3.0);
        assert_eq!(lines.weights.heavy_url().unwrap().0, reports());
    }
}
