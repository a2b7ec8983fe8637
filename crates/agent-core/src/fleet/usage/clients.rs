//! Reports to the control plane which clients send the most requests to a service.

use std::collections::BTreeMap;

use fleet_rules::{Priority, Timestamp};
use rampmeter_api::v1;

use crate::admit::service::Service;

/// The maximum number of clients named in a report of a service's busiest clients. The clients with
/// the most requests are chosen.
const CLIENTS_NAMED: usize = 16;

/// Returns a report of the service's busiest clients since the last call. Clients are counted only
/// while the service's traffic is split between regions or partly rejected.
pub(super) fn callers(service: &Service, now: Timestamp) -> Option<v1::CallersReport> {
    let is_split = service
        .way
        .load()
        .plan()
        .is_some_and(|(bands, _)| bands.whole().is_none());
    let is_cut = is_split
        || service.regions.iter().any(|region| {
            let admission = region.shared.stance.load().admission(now);
            admission > 0.0 && admission < 1.0
        });
    let mut all = [0_u32; Priority::ALL.len()];
    let mut keys = BTreeMap::<_, u64>::new();
    for shard in &*service.shards {
        shard.clients.set_counting(is_cut);
        if !is_cut {
            continue;
        }
        let counts = shard.clients.take();
        for (all, count) in all.iter_mut().zip(counts.all) {
            *all = all.saturating_add(count);
        }
        for (key, count) in counts.keys {
            *keys.entry(key).or_default() += u64::from(count);
        }
    }
    if all.iter().all(|count| *count == 0) {
        return None;
    }
    let mut keys = Vec::from_iter(keys);
    keys.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let mut report = v1::CallersReport {
        service: service.name.to_string(),
        requests: all.to_vec(),
        ..Default::default()
    };
    for ((priority, key_hash), count) in keys.into_iter().take(CLIENTS_NAMED) {
        let caller = v1::Caller {
            priority: priority as u32,
            key_hash,
            share: count as f64 / f64::from(all[priority as usize]),
        };
        report.callers.push(caller);
    }
    Some(report)
}
