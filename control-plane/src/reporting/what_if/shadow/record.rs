//! Adds up each service's samples, by hour and by incident.
//!
//! A record states up to when it has been counted, and each sample covers the time since then. A
//! replica can therefore continue any replica's copy without counting a request twice.

use std::time::Duration;

use fleet_rules::{BackendName, Timestamp};
use rampmeter_api::store::{ShadowCounts, ShadowIncident, ShadowThroughput, ShadowTraffic};

use super::{estimate::Effect, overload::Overloaded, sample::Sample};
use crate::{
    aggregation::statistics::SPAN,
    reporting::what_if::EVERY,
    state::journal::{Record, Table, shadow_records::HOUR_MS},
    store::CallerView,
};

/// A fault that returns within this time continues its incident.
const CONTINUES_WITHIN: Duration = Duration::from_secs(30);

/// The intervals at which an incident and an hour's traffic are written to the store. A restart of
/// all replicas loses at most this much.
const INCIDENT_STORED_EVERY_MS: u64 = 5_000;
const TRAFFIC_STORED_EVERY_MS: u64 = 60_000;

/// The maximum number of backends that an incident names.
const MOST_BACKENDS: usize = 8;

/// The measurements and estimates for one service at one moment, in requests per second.
#[derive(Debug, Default)]
pub(super) struct Second {
    now: Timestamp,
    /// What clients got, averaged over the last [`SPAN`].
    rates: ShadowCounts,
    /// The successful responses of a single second.
    served: f64,
    /// The share of the backends' failures that reached clients, because no retry hid them.
    pub(super) noticed_share: f64,
    /// The effect of ENFORCE mode on each backend, with the backend's name.
    pub(super) effects: Vec<(String, Effect)>,
}

impl Second {
    /// Combines what a service's clients got with the samples of all its backends.
    pub(super) fn measure(clients: CallerView, backends: &[Sample], now: Timestamp) -> Self {
        let sum = |of: fn(&Sample) -> f64| backends.iter().map(of).sum::<f64>();
        let gave_up = sum(|one| one.failures.abandoned as f64);
        let failures = gave_up + sum(|one| one.errors() + one.failures.timeout as f64);
        let disconnects = sum(|one| one.disconnects);
        let span = SPAN.as_secs_f64();
        // Agents report a client that gave up on an overdue response as one of the service's failures.
        let abandoned = clients.failed * gave_up / failures.max(1.0);
        let rates = ShadowCounts {
            served: clients.succeeded,
            failed: clients.failed - abandoned,
            abandoned: abandoned + disconnects / span,
            rejected: clients.refused,
        };
        Self {
            now,
            served: sum(Sample::served),
            noticed_share: if failures > 0.0 {
                (unserved(&rates) * span / (failures + disconnects)).min(1.0)
            } else {
                1.0
            },
            rates,
            effects: Vec::new(),
        }
    }

    /// Returns the time that this sample covers, for a record that was last updated at `update_ms`.
    /// The part of a gap that the averages do not cover stays unobserved.
    fn covers(&self, update_ms: u64) -> Duration {
        self.now.since(Timestamp::from_millis(update_ms)).min(SPAN)
    }
}

/// Returns the number of requests that failed, were abandoned or were rejected.
pub(super) fn unserved(counts: &ShadowCounts) -> f64 {
    counts.failed + counts.abandoned + counts.rejected
}

/// Adds `times` the counts in `more` to `sum`.
pub(super) fn add(sum: &mut ShadowCounts, more: &ShadowCounts, times: f64) {
    sum.served += more.served * times;
    sum.failed += more.failed * times;
    sum.abandoned += more.abandoned * times;
    sum.rejected += more.rejected * times;
}

/// Adds a sample to the service's traffic of the current hour. An hour without requests has no record.
pub(super) fn add_to_hour(table: &mut Table<ShadowTraffic>, service: &str, second: &Second) {
    let now_ms = second.now.as_millis();
    let mut hour = ShadowTraffic::default();
    service.clone_into(&mut hour.service);
    hour.start_ms = now_ms / HOUR_MS * HOUR_MS;
    hour.update_ms = (second.now - EVERY).as_millis();
    let known = table.get(&hour.key()).cloned();
    let is_new = known.is_none();
    if is_new && second.rates == ShadowCounts::default() {
        return;
    }
    let mut hour = known.unwrap_or(hour);
    let covers = second.covers(hour.update_ms);
    add(
        hour.counts.get_or_insert_default(),
        &second.rates,
        covers.as_secs_f64(),
    );
    hour.observed_ms += covers.as_millis() as u64;
    let is_due = hour.update_ms / TRAFFIC_STORED_EVERY_MS < now_ms / TRAFFIC_STORED_EVERY_MS;
    hour.update_ms = hour.update_ms.max(now_ms);
    keep(table, hour, is_new || is_due);
}

/// Adds a sample to the service's current incident, and starts one if a backend has a fault.
pub(super) fn add_to_incident(table: &mut Table<ShadowIncident>, service: &str, second: &Second) {
    let now_ms = second.now.as_millis();
    let has_fault = second
        .effects
        .iter()
        .any(|(_, effect)| effect.cause.is_some());
    let known = current(table, service, second.now).cloned();
    let is_new = known.is_none();
    if is_new && !has_fault {
        return;
    }
    let mut incident = known.unwrap_or_else(|| {
        let mut incident = ShadowIncident::default();
        service.clone_into(&mut incident.service);
        incident.start_ms = (second.now - EVERY).as_millis();
        incident.update_ms = incident.start_ms;
        incident
    });
    let covers = second.covers(incident.update_ms);
    let seconds = covers.as_secs_f64();
    incident.observed_ms += covers.as_millis() as u64;
    incident.served_since_end += second.served * seconds;
    let counts = incident.counts.get_or_insert_default();
    if has_fault {
        incident.end_ms = incident.end_ms.max(now_ms);
        counts.served += std::mem::take(&mut incident.served_since_end);
    }
    // The averages still contain the incident's failures for `SPAN` after its end.
    if second.now.since(Timestamp::from_millis(incident.end_ms)) < SPAN {
        let mut rates = second.rates;
        rates.served = 0.0;
        add(counts, &rates, seconds);
    }
    add_effects(&mut incident, &second.effects, seconds);
    let is_due = incident.update_ms / INCIDENT_STORED_EVERY_MS < now_ms / INCIDENT_STORED_EVERY_MS;
    incident.update_ms = incident.update_ms.max(now_ms);
    keep(table, incident, is_new || is_due);
}

fn add_effects(incident: &mut ShadowIncident, effects: &[(String, Effect)], seconds: f64) {
    incident.collapsed.clear();
    let mut total = 0.0;
    for (backend, effect) in effects {
        incident.failed_over += effect.failed_over * seconds;
        incident.limit_gain += effect.limit_gain * seconds;
        incident.rejected += effect.rejected * seconds;
        incident.harmed += effect.harmed * seconds;
        incident.unknown += effect.unknown * seconds;
        if let Some(cause) = effect.cause {
            incident.cause = incident.cause.max(cause.into());
            if incident.backends.len() < MOST_BACKENDS && !incident.backends.contains(backend) {
                incident.backends.push(backend.clone());
            }
        }
        match effect.overloaded {
            Some(Overloaded::Collapsed { throughput }) => {
                let mut collapsed = ShadowThroughput::default();
                collapsed.backend.clone_from(backend);
                collapsed.per_second = throughput;
                incident.collapsed.push(collapsed);
                total += throughput;
            }
            Some(Overloaded::Queueing { throughput, .. }) => total += throughput,
            None => {}
        }
    }
    if total > 0.0 {
        incident.throughput = total;
    }
}

fn keep<R: Record>(table: &mut Table<R>, record: R, is_stored: bool) {
    if is_stored {
        table.put(record);
    } else {
        table.put_here(record);
    }
}

/// Returns a service's incidents, oldest first. Replicas notice a fault at slightly different times,
/// so each may have started a record for it. Only the first of those counts.
pub(super) fn incidents<'a>(
    table: &'a Table<ShadowIncident>,
    service: &str,
) -> impl Iterator<Item = &'a ShadowIncident> + use<'a> {
    let mut not_before = 0;
    table.of(service).filter(move |incident| {
        let is_other = incident.start_ms >= not_before;
        if is_other {
            let end = Timestamp::from_millis(incident.end_ms);
            not_before = (end + CONTINUES_WITHIN - EVERY).as_millis();
        }
        is_other
    })
}

/// Returns the incident that a fault at `now` would continue.
fn current<'a>(
    table: &'a Table<ShadowIncident>,
    service: &str,
    now: Timestamp,
) -> Option<&'a ShadowIncident> {
    let latest = incidents(table, service).last();
    latest.filter(|incident| now.since(incident.time()) < CONTINUES_WITHIN)
}

/// Returns the throughput of a backend that is collapsed, according to the current incident.
pub(super) fn throughput(
    table: &Table<ShadowIncident>,
    backend: &BackendName,
    now: Timestamp,
) -> Option<f64> {
    let mut collapsed = current(table, backend.service(), now)?.collapsed.iter();
    Some(
        collapsed
            .find(|one| one.backend == backend.as_str())?
            .per_second,
    )
}
