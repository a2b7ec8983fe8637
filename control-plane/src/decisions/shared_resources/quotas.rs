//! Passes the request counts for quotas between replicas. Rates would be enough to divide a quota,
//! but the quota's token bucket must count every request exactly once. Counts are therefore sent in
//! numbered batches. Each update repeats the last few batches in case another replica has missed
//! one.

use std::collections::{BTreeMap, VecDeque};

use fleet_rules::ids::ServiceName;
use rampmeter_api::store::QuotaCountsSnapshot;

use super::Others;
use crate::{aggregation::statistics::quotas::QuotaCounts, store::ReplicaId};

/// The number of recent batches of request counts that a replica repeats each time it shares its
/// usage, in case another replica has missed a batch.
const BATCHES: usize = 8;

/// The maximum number of quota keys in one batch of request counts, which limits the data that a
/// replica shares to about 100 KiB. The keys that are closest to exhausting their quota are kept.
const KEYS: usize = 200;

/// The maximum number of request counts from other replicas that are buffered. The counts stay in
/// the buffer until the task that divides quotas among agents collects them.
const WAITING: usize = 20_000;

#[derive(Debug, Default)]
pub(super) struct Quotas {
    /// This replica's request counts that have not yet been sent to other replicas, keyed by
    /// service and quota key. Each comes with the rate that its quota allows.
    unsent: BTreeMap<(ServiceName, u64), (QuotaCounts, f64)>,
    batches: VecDeque<Vec<QuotaCountsSnapshot>>,
    batch: u64,
    /// For each other replica, the sequence number of the newest batch of request counts that has
    /// been read, so that no batch is counted twice.
    read: BTreeMap<ReplicaId, u64>,
    of_others: BTreeMap<String, Vec<(u64, QuotaCounts)>>,
}

impl Quotas {
    /// Queues this replica's request counts for a service's quota to be sent to other replicas, and
    /// returns the counts received from those replicas. Each item of `own` is a quota key, its
    /// counts and the rate that the quota allows.
    pub(super) fn exchange(
        &mut self,
        service: &ServiceName,
        own: impl Iterator<Item = (u64, QuotaCounts, f64)>,
    ) -> Vec<(u64, QuotaCounts)> {
        for (key, counts, rate) in own.filter(|(_, counts, _)| counts.wanted > 0.0) {
            let unsent = self.unsent.entry((service.clone(), key));
            unsent.or_insert((QuotaCounts::default(), rate)).0 += counts;
        }
        self.of_others.remove(service.as_str()).unwrap_or_default()
    }

    /// Puts the unsent request counts into a new numbered batch, and returns the most recent
    /// batches to share with other replicas.
    pub(super) fn snapshot(&mut self) -> Vec<QuotaCountsSnapshot> {
        self.batch += 1;
        let mut unsent = Vec::from_iter(std::mem::take(&mut self.unsent));
        let used = |(counts, rate): &(QuotaCounts, f64)| counts.wanted / rate;
        unsent.sort_by(|(_, a), (_, b)| used(b).total_cmp(&used(a)));
        let entries = unsent.into_iter().take(KEYS);
        let entries = entries.map(|((service, key), (counts, _))| QuotaCountsSnapshot {
            batch: self.batch,
            service: service.to_string(),
            key_hash: key,
            wanted: counts.wanted,
            admitted: counts.admitted,
        });
        self.batches.push_front(entries.collect());
        self.batches.truncate(BATCHES);
        self.batches.iter().flatten().cloned().collect()
    }

    /// Discards the pending batches of request counts. Call this when they could not be written to
    /// the store. If they were sent later, other replicas would read them all at once and mistake
    /// them for a burst.
    pub(super) fn drop_batches(&mut self) {
        self.batches.clear();
    }

    /// Collects the request counts in the other replicas' batches, skipping the batches that have
    /// already been read.
    pub(super) fn learn(&mut self, others: &Others) {
        if self.of_others.values().map(Vec::len).sum::<usize>() > WAITING {
            self.of_others.clear();
        }
        let before = std::mem::take(&mut self.read);
        for (replica, snapshot) in others {
            let read = before.get(replica).copied().unwrap_or_default();
            let newest = snapshot.quotas.iter().map(|entry| entry.batch).max();
            let newest = newest.unwrap_or(read);
            self.read.insert(replica.clone(), newest);
            // Read all of the other replica's batches of request counts if its batch number went
            // down. That replica has then restarted under its old name, and numbers its batches
            // from 1 again.
            let read = if newest < read { 0 } else { read };
            for entry in snapshot.quotas.iter().filter(|entry| entry.batch > read) {
                let wanted = entry.wanted;
                let admitted = entry.admitted;
                let of_service = self.of_others.entry(entry.service.clone()).or_default();
                of_service.push((entry.key_hash, QuotaCounts { wanted, admitted }));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rampmeter_api::store::UsageSnapshot;

    use super::*;

    #[test]
    fn each_request_reaches_another_replica_once_despite_missed_or_repeated_registers_and_a_restart()
     {
        let pay = ServiceName::new("pay").unwrap();
        let mut writer = Quotas::default();
        let mut reader = Quotas::default();
        let mut total = QuotaCounts::default();
        for (step, reads) in [1, 0, 0, 2, 1, 2, 1].into_iter().enumerate() {
            if step == 5 {
                writer = Quotas::default();
            }
            let counts = QuotaCounts {
                wanted: 3.0,
                admitted: 2.0,
            };
            writer.exchange(&pay, [(7, counts, 10.0)].into_iter());
            let snapshot = UsageSnapshot {
                quotas: writer.snapshot(),
                ..Default::default()
            };
            let others = [(ReplicaId::new("writer"), snapshot)];
            (0..reads).for_each(|_| reader.learn(&others));
            for (_, counts) in reader.exchange(&pay, std::iter::empty()) {
                total += counts;
            }
        }
        assert_eq!((total.wanted, total.admitted), (21.0, 14.0));
    }
}
