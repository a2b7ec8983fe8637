//! Builds the report on SHADOW mode from the journal's records.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use fleet_rules::Timestamp;
use rampmeter_api::{
    convert::{duration, timestamp},
    store::{ShadowCounts, ShadowIncident},
    v1,
};

use super::{record, words};
use crate::state::journal::{Tables, shadow_records::HOUR_MS};

/// The maximum number of incidents that a report lists. The totals include all of them.
const MOST_LISTED: usize = 50;

/// An incident is ongoing if it had a fault within this time.
const ONGOING_WITHIN: Duration = Duration::from_secs(5);

/// One service's records within the report's period.
#[derive(Debug, Default)]
struct Records<'a> {
    counts: ShadowCounts,
    observed_ms: u64,
    incidents: Vec<&'a ShadowIncident>,
    /// The requests that failover would have saved according to replicas of older versions, in the
    /// hours without a recorded incident. Their other figures are left out, because they count
    /// requests that timed out in an overload as served.
    saved_earlier: f64,
}

/// Builds the report for the period `span` up to `now`. `in_shadow` names the services that are
/// listed even without records.
pub(super) fn build<'a>(
    journal: &'a Tables,
    in_shadow: impl Iterator<Item = &'a str>,
    span: Duration,
    now: Timestamp,
) -> v1::GetShadowReportResponse {
    let first_ms = (now - span).as_millis() / HOUR_MS * HOUR_MS;
    let mut report = v1::GetShadowReportResponse::default();
    let mut incidents = Vec::new();
    let mut saved_earlier = 0.0;
    for (service, records) in collect(journal, in_shadow, first_ms) {
        let of_service = Vec::from_iter(records.incidents.iter().map(|one| incident(one, now)));
        report
            .services
            .push(estimate(service, &records, &of_service));
        saved_earlier += records.saved_earlier;
        incidents.extend(of_service);
    }
    report.services.sort_by(|a, b| b.saved.total_cmp(&a.saved));
    let impact = |one: &v1::ShadowIncident| words::unserved(one.outcomes) + one.harmed;
    incidents.sort_by(|a, b| impact(b).total_cmp(&impact(a)));
    incidents.truncate(MOST_LISTED);
    incidents.sort_by_key(|one| one.start_time.map(|at| (at.seconds, at.nanos)));
    report.incidents = incidents;
    // Do not claim a period that began before anything was recorded.
    let hours = journal.shadow_traffic.all().map(|hour| hour.start_ms);
    let older = journal.shadow_hours.all().map(|hour| hour.start_ms);
    let start_ms = first_ms.max(hours.chain(older).min().unwrap_or_default());
    report.start_time = Some(timestamp(Timestamp::from_millis(start_ms)));
    words::describe(&mut report, saved_earlier);
    report
}

fn collect<'a>(
    journal: &'a Tables,
    in_shadow: impl Iterator<Item = &'a str>,
    first_ms: u64,
) -> BTreeMap<&'a str, Records<'a>> {
    let mut all = BTreeMap::from_iter(in_shadow.map(|name| (name, Records::default())));
    for hour in journal
        .shadow_traffic
        .all()
        .filter(|hour| hour.start_ms >= first_ms)
    {
        let records = all.entry(&hour.service).or_default();
        record::add(&mut records.counts, &hour.counts.unwrap_or_default(), 1.0);
        records.observed_ms += hour.observed_ms;
    }
    let table = &journal.shadow_incidents;
    for service in BTreeSet::from_iter(table.all().map(|one| one.service.as_str())) {
        for one in record::incidents(table, service).filter(|one| one.end_ms >= first_ms) {
            all.entry(service).or_default().incidents.push(one);
        }
    }
    for hour in journal
        .shadow_hours
        .all()
        .filter(|hour| hour.start_ms >= first_ms)
    {
        let records = all.entry(&hour.service).or_default();
        let overlaps = |one: &&ShadowIncident| {
            one.end_ms >= hour.start_ms && one.start_ms < hour.start_ms + HOUR_MS
        };
        if !records.incidents.iter().any(overlaps) {
            records.saved_earlier += hour.saved.round();
        }
    }
    all
}

fn estimate(
    service: &str,
    records: &Records<'_>,
    incidents: &[v1::ShadowIncident],
) -> v1::ShadowEstimate {
    let sum = |of: fn(&v1::ShadowIncident) -> f64| incidents.iter().map(of).fold(0.0, |a, b| a + b);
    // An incident counts as a whole, even if it began before the period or a restart has lost some
    // of the hourly counts.
    let mut counts = ShadowCounts::default();
    for one in &records.incidents {
        record::add(&mut counts, &one.counts.unwrap_or_default(), 1.0);
    }
    counts.served = counts.served.max(records.counts.served);
    counts.failed = counts.failed.max(records.counts.failed);
    counts.abandoned = counts.abandoned.max(records.counts.abandoned);
    counts.rejected = counts.rejected.max(records.counts.rejected);
    let mut estimate = v1::ShadowEstimate::default();
    service.clone_into(&mut estimate.service);
    estimate.saved = sum(|one| one.saved) + records.saved_earlier;
    estimate.refused = sum(|one| one.refused);
    estimate.harmed = sum(|one| one.harmed);
    estimate.not_estimated = sum(|one| one.not_estimated);
    estimate.outcomes = Some(outcomes(&counts));
    estimate.observed = Some(duration(Duration::from_millis(records.observed_ms)));
    estimate.incidents = incidents.len() as u32;
    estimate
}

/// Converts an incident's sums to an estimate that agrees with the measurements: only unserved
/// requests can be saved, and only served requests can be harmed.
fn incident(record: &ShadowIncident, now: Timestamp) -> v1::ShadowIncident {
    let outcomes = outcomes(&record.counts.unwrap_or_default());
    let unserved = words::unserved(Some(outcomes));
    let within = |count: f64, most: f64| {
        if count > 0.0 {
            count.min(most).round()
        } else {
            0.0
        }
    };
    let (start, end) = (
        Timestamp::from_millis(record.start_ms),
        Timestamp::from_millis(record.end_ms),
    );
    let mut incident = v1::ShadowIncident::default();
    incident.service.clone_from(&record.service);
    incident.backends.clone_from(&record.backends);
    incident.cause = record.cause;
    incident.start_time = Some(timestamp(start));
    incident.duration = Some(duration(end.since(start)));
    incident.ongoing = now.since(end) < ONGOING_WITHIN;
    incident.outcomes = Some(outcomes);
    incident.saved_by_limit = within(record.limit_gain, unserved);
    incident.saved =
        incident.saved_by_limit + within(record.failed_over, unserved - incident.saved_by_limit);
    incident.harmed = within(
        record.harmed.max(0.0) - record.limit_gain.min(0.0),
        outcomes.served,
    );
    incident.refused =
        incident.harmed + within(record.rejected - incident.harmed, unserved - incident.saved);
    // The first seconds of every fault are unclear, which is worth no remark.
    if record.unknown > unserved / 4.0 {
        incident.not_estimated = within(record.unknown, unserved - incident.saved);
    }
    incident.throughput_per_second = record.throughput;
    let unobserved = record
        .update_ms
        .saturating_sub(record.start_ms + record.observed_ms);
    words::describe_incident(&mut incident, Duration::from_millis(unobserved));
    incident
}

fn outcomes(counts: &ShadowCounts) -> v1::ShadowOutcomes {
    let mut outcomes = v1::ShadowOutcomes::default();
    outcomes.served = counts.served.round();
    outcomes.failed = counts.failed.round();
    outcomes.abandoned = counts.abandoned.round();
    outcomes.rejected = counts.rejected.round();
    outcomes.requests = outcomes.served + words::unserved(Some(outcomes));
    outcomes
}
