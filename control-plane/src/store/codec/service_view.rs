//! Encodes and decodes one replica's snapshot of a service's demand and request outcomes.

use fleet_rules::{ByPriority, plan::RegionOrder};
use prost::Message;
use rampmeter_api::store as stored;

use super::{
    Decoded, Entry, Field, parse,
    view::{deltas, read_latency},
};
use crate::store::{CallerView, QuotaView, ServiceView};

/// Encodes one replica's statistics for a service (demand and request outcomes), to be shared with
/// other replicas through the store.
pub(crate) fn encode_service_view(view: &ServiceView) -> Vec<u8> {
    let (drill_id, drill) = view.drill.clone().unwrap_or_default();
    let rates = view.rates;
    let recent = view.recent;
    stored::ServiceSnapshotRecord {
        origins: view.origins.write(),
        succeeded_milli: milli(rates.succeeded),
        failed_milli: milli(rates.failed),
        refused_milli: milli(rates.refused),
        shed_milli: milli(rates.shed),
        shadowed_milli: milli(rates.shadowed),
        drill_id,
        drill_requests: whole(drill.succeeded + drill.failed + drill.refused),
        drill_succeeded: whole(drill.succeeded),
        drill_failed: whole(drill.failed),
        drill_shed: whole(drill.shed),
        drill_shadowed: whole(drill.shadowed),
        recent_succeeded: whole(recent.succeeded),
        recent_failed: whole(recent.failed),
        recent_refused: whole(recent.refused),
        recent_shed: whole(recent.shed),
        recent_shadowed: whole(recent.shadowed),
        over_quota_milli: milli(rates.over_quota),
        latency_index_deltas: deltas(&view.latency),
        latency_counts: view.latency.iter().map(|(_, count)| *count).collect(),
        quotas: view.quotas.write(),
    }
    .encode_to_vec()
}

/// Decodes the statistics for a service (demand and request outcomes) that one replica wrote to the
/// store.
pub(crate) fn decode_service_view(bytes: &[u8]) -> Decoded<ServiceView> {
    let snapshot: stored::ServiceSnapshotRecord = parse("service snapshot", bytes)?;
    let answered = snapshot
        .drill_succeeded
        .saturating_add(snapshot.drill_failed);
    let drill = CallerView {
        succeeded: snapshot.drill_succeeded as f64,
        failed: snapshot.drill_failed as f64,
        refused: snapshot.drill_requests.saturating_sub(answered) as f64,
        shed: snapshot.drill_shed as f64,
        shadowed: snapshot.drill_shadowed as f64,
        over_quota: 0.0,
    };
    Ok(ServiceView {
        origins: Field::read("origins", snapshot.origins)?,
        rates: CallerView {
            succeeded: from_milli(snapshot.succeeded_milli),
            failed: from_milli(snapshot.failed_milli),
            refused: from_milli(snapshot.refused_milli),
            shed: from_milli(snapshot.shed_milli),
            shadowed: from_milli(snapshot.shadowed_milli),
            over_quota: from_milli(snapshot.over_quota_milli),
        },
        recent: CallerView {
            succeeded: snapshot.recent_succeeded as f64,
            failed: snapshot.recent_failed as f64,
            refused: snapshot.recent_refused as f64,
            shed: snapshot.recent_shed as f64,
            shadowed: snapshot.recent_shadowed as f64,
            over_quota: 0.0,
        },
        drill: (!snapshot.drill_id.is_empty()).then_some((snapshot.drill_id, drill)),
        latency: read_latency(&snapshot.latency_index_deltas, &snapshot.latency_counts)?,
        quotas: Field::read("quotas", snapshot.quotas)?,
    })
}

impl Entry<RegionOrder, stored::OriginSnapshot> for ByPriority {
    fn write(&self, order: &RegionOrder) -> stored::OriginSnapshot {
        stored::OriginSnapshot {
            order: order.write(),
            demand_rps: Field::write(self),
        }
    }

    fn read(stored: stored::OriginSnapshot) -> Decoded<(RegionOrder, Self)> {
        Ok((
            Field::read("order", stored.order)?,
            Field::read("demand", stored.demand_rps)?,
        ))
    }
}

impl Entry<u64, stored::QuotaSnapshot> for QuotaView {
    fn write(&self, key: &u64) -> stored::QuotaSnapshot {
        mirror! {
            @write self, stored::QuotaSnapshot { wanted = wanted_rps, admitted = admitted_rps, agents }
            { key_hash: *key, fair: true, }
        }
    }

    fn read(stored: stored::QuotaSnapshot) -> Decoded<(u64, Self)> {
        Ok((
            stored.key_hash,
            mirror!(@read stored, Self { wanted = wanted_rps, admitted = admitted_rps, agents }),
        ))
    }
}

/// Converts a rate to a whole number of thousandths for storage, so that 1.5 becomes 1500. NaN
/// becomes 0.
fn milli(rate: f64) -> u64 {
    whole(rate * 1_000.0)
}

fn from_milli(milli: u64) -> f64 {
    milli as f64 / 1_000.0
}

fn whole(count: f64) -> u64 {
    count.round() as u64
}
