//! Passes each report on to the other replicas once.
//!
//! A replica numbers its agents' reports, and repeats them in its snapshots until all other
//! replicas have confirmed them in theirs. A reader skips the numbers that it has already read.

use std::{
    collections::{BTreeMap, VecDeque},
    hash::{BuildHasher, RandomState},
    time::Duration,
};

use fleet_rules::Timestamp;
use prost::Message;
use rampmeter_api::v1;

/// How long a report is repeated for a replica that does not confirm it.
pub(crate) const REPEATED_FOR: Duration = Duration::from_secs(3);

/// How long a replica remembers what it has read from a replica whose snapshot has disappeared.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);

/// The maximum size of the unconfirmed reports, in bytes. Reports that are not urgent may use only
/// half of it, so that faults still find room.
const MAX_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(crate) struct Forwarding {
    instance: u64,
    has_others: bool,
    /// The unconfirmed reports, encoded, each with the time at which it arrived.
    reports: VecDeque<(Timestamp, Vec<u8>)>,
    /// The number of the first entry in `reports`.
    first: u64,
    bytes: usize,
    /// For each other replica's instance, the number of the next report to read, and when its
    /// snapshot was last seen.
    read: BTreeMap<u64, (u64, Timestamp)>,
}

impl Default for Forwarding {
    fn default() -> Self {
        Self {
            instance: RandomState::new().hash_one(()),
            has_others: false,
            reports: VecDeque::new(),
            first: 0,
            bytes: 0,
            read: BTreeMap::new(),
        }
    }
}

impl Forwarding {
    /// Queues the report that `encode` returns, unless there is no other replica or no room.
    pub(crate) fn push(
        &mut self,
        is_urgent: bool,
        now: Timestamp,
        encode: impl FnOnce() -> Vec<u8>,
    ) {
        let room = if is_urgent { MAX_BYTES } else { MAX_BYTES / 2 };
        if self.has_others && self.bytes < room {
            let encoded = encode();
            self.bytes += encoded.len();
            self.reports.push_back((now, encoded));
        }
    }

    /// Returns whether there was another replica at the last exchange.
    pub(crate) const fn has_others(&self) -> bool {
        self.has_others
    }

    /// Returns this replica's encoded `AttemptsSnapshot`, or nothing if it is alone.
    pub(crate) fn snapshot(&mut self, has_others: bool, now: Timestamp) -> Vec<u8> {
        self.has_others = has_others;
        self.drop_while(|_, at| now.since(at) >= REPEATED_FOR);
        if !has_others {
            return Vec::new();
        }
        let mut snapshot = v1::AttemptsSnapshot {
            instance: self.instance,
            first: self.first,
            reports: Vec::from_iter(self.reports.iter().map(|(_, bytes)| bytes.clone())),
            ..Default::default()
        };
        let read = self.read.iter();
        (snapshot.read_instances, snapshot.read_until) =
            read.map(|(instance, (next, _))| (*instance, *next)).unzip();
        snapshot.encode_to_vec()
    }

    /// Drops the reports that all `others` have confirmed, and returns their reports that this
    /// replica has not read yet, each with the index of its sender.
    pub(crate) fn learn<'a>(
        &mut self,
        others: &'a [v1::AttemptsSnapshot],
        now: Timestamp,
    ) -> Vec<(usize, &'a [u8])> {
        let confirmed = others.iter().map(|other| {
            let mut read = other.read_instances.iter().zip(&other.read_until);
            let own = read.find(|(instance, _)| **instance == self.instance);
            own.map_or(0, |(_, next)| *next)
        });
        // Without other replicas, nothing is kept.
        let confirmed = confirmed.min().unwrap_or(u64::MAX);
        self.drop_while(|number, _| number < confirmed);
        self.read
            .retain(|_, (_, seen)| now.since(*seen) < REMEMBERED_FOR);
        let mut unread = Vec::new();
        for (sender, other) in others.iter().enumerate() {
            let (next, seen) = self.read.entry(other.instance).or_default();
            let known = next.saturating_sub(other.first) as usize;
            unread.extend(
                other
                    .reports
                    .iter()
                    .skip(known)
                    .map(|bytes| (sender, &bytes[..])),
            );
            *next = (*next).max(other.first.saturating_add(other.reports.len() as u64));
            *seen = now;
        }
        unread
    }

    fn drop_while(&mut self, is_done: impl Fn(u64, Timestamp) -> bool) {
        while let Some((_, bytes)) = self
            .reports
            .pop_front_if(|(at, _)| is_done(self.first, *at))
        {
            self.bytes -= bytes.len();
            self.first += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::from_millis(1_000_000);

    fn snapshot(replica: &mut Forwarding) -> v1::AttemptsSnapshot {
        v1::AttemptsSnapshot::decode(&replica.snapshot(true, NOW)[..]).expect("valid")
    }

    fn push(replica: &mut Forwarding, urgent: bool) {
        replica.push(urgent, NOW, || vec![0; 1000]);
    }

    #[test]
    fn each_report_is_read_once_and_repeated_until_all_have_confirmed_it() {
        let [mut a, mut b, mut c] = [(); 3].map(|()| Forwarding::default());
        snapshot(&mut a);
        for _ in 0..2 {
            push(&mut a, true);
            assert_eq!(b.learn(&[snapshot(&mut a)], NOW).len(), 1);
            assert!(b.learn(&[snapshot(&mut a)], NOW).is_empty());
        }
        a.learn(&[snapshot(&mut b), snapshot(&mut c)], NOW);
        assert_eq!(c.learn(&[snapshot(&mut a)], NOW).len(), 2);
        a.learn(&[snapshot(&mut b), snapshot(&mut c)], NOW);
        assert!(snapshot(&mut a).reports.is_empty());
        let mut restarted = Forwarding::default();
        snapshot(&mut restarted);
        push(&mut restarted, true);
        assert_eq!(b.learn(&[snapshot(&mut restarted)], NOW).len(), 1);
    }

    #[test]
    fn unconfirmed_reports_are_bounded_and_leave_room_for_faults() {
        let mut replica = Forwarding::default();
        snapshot(&mut replica);
        (0..2000).for_each(|_| push(&mut replica, false));
        let calm = replica.reports.len();
        (0..2000).for_each(|_| push(&mut replica, true));
        assert!(replica.reports.len() > calm && replica.bytes < MAX_BYTES + 2000);
        replica.snapshot(true, NOW + REPEATED_FOR);
        assert_eq!(replica.bytes, 0);
    }
}
