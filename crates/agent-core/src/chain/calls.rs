//! Counts one core's requests to a service by the service that made them, without a lock.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use rampmeter_api::v1;

use crate::admit::service::Service;

/// The number of calling services that are told apart. Further ones count as unknown.
const CALLERS: usize = 32;

/// The first row is for unknown callers. Each other row is claimed by a caller's first request.
#[derive(Debug, Default)]
pub(crate) struct Calls([Row; CALLERS]);

#[derive(Debug, Default)]
struct Row {
    caller: AtomicU32,
    /// The counters of a `CallsRow`, in the order in which [`report`] reads them.
    counts: [AtomicU64; 5],
}

impl Calls {
    /// Counts a request. `at_backend` is `None` if the agent never sent it.
    pub(super) fn add(
        &self,
        caller: u32,
        waited: Duration,
        at_backend: Option<Duration>,
        has_failed: bool,
    ) {
        let is_own = |row: &&Row| {
            let before = row.caller.compare_exchange(0, caller, Relaxed, Relaxed);
            before.is_ok() || before == Err(caller)
        };
        let own = (caller != 0).then(|| self.0[1..].iter().find(is_own));
        let row = own.flatten().unwrap_or(&self.0[0]);
        let is_sent = at_backend.is_some();
        let amounts = [
            waited.as_micros() as u64,
            u64::from(has_failed),
            u64::from(is_sent),
            at_backend.unwrap_or_default().as_micros() as u64,
            u64::from(is_sent && has_failed),
        ];
        for (count, amount) in row.counts.iter().zip(amounts) {
            count.fetch_add(amount, Relaxed);
        }
    }
}

/// Removes and returns the requests that all cores have counted for `service`, if there are any.
pub(crate) fn report(service: &Service) -> Option<v1::AttemptsReport> {
    let mut rows = BTreeMap::<u32, v1::CallsRow>::new();
    let tables = service.shards.iter().filter_map(|shard| shard.calls.get());
    for row in tables.flat_map(|calls| &calls.0) {
        let counts = row.counts.each_ref().map(|count| count.swap(0, Relaxed));
        if counts != [0; 5] {
            let caller = row.caller.load(Relaxed);
            let sum = rows.entry(caller).or_default();
            sum.caller = caller;
            sum.waited_us += counts[0];
            sum.unserved += counts[1];
            sum.sent += counts[2];
            sum.at_backend_us += counts[3];
            sum.failed += counts[4];
        }
    }
    (!rows.is_empty()).then(|| v1::AttemptsReport {
        service: service.name.to_string(),
        calls: rows.into_values().collect(),
        ..Default::default()
    })
}
