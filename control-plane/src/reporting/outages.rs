//! Records outages. An outage lasts from the moment a backend's breaker first opens or it is first
//! throttled until the backend has its traffic back. Outage records are only for operators; no
//! decision depends on them.
//!
//! All replicas see the same breakers and statistics, so each one updates its own copy of every
//! record once per second. The [journal](crate::state::journal) merges the copies and preserves them
//! across restarts.

pub(crate) mod describe;
pub(crate) mod moves;
mod record;
pub(crate) mod region;
pub(crate) mod region_report;
mod situation;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use fleet_rules::{BackendName, Timestamp};
use rampmeter_api::{
    convert::{duration, timestamp},
    store::OutageRecord,
    v1::{self, OutageCause, OutageState},
};

use self::situation::Situation;
use super::ReportingContext;
use crate::{
    aggregation::{AggregationContext, snapshots::Snapshots, traffic::priorities::Outcomes},
    state::problem::Problem,
    state::{
        StateContext,
        config::{self, ActiveConfig},
        isolation::is_deciding,
        journal::{Journal, Record, Table},
        shutdown::pause,
    },
};

/// The interval at which outage records are updated.
const EVERY: Duration = Duration::from_secs(1);

/// If a service's configuration changed within this time before an outage began, the outage record
/// names the configuration revision that made the change.
pub(super) const JUST_AFTER: Duration = Duration::from_mins(2);

/// Opens, updates and closes outage records until the process exits.
pub(crate) async fn run(ctx: Arc<ReportingContext>) {
    let mut moves = moves::Tracker::default();
    while pause(ctx.as_ref(), EVERY).await {
        let Some(fleet) = ctx.config() else { continue };
        let ongoing = ongoing_records(&ctx.journal).into_iter();
        let mut names = BTreeSet::from_iter(ongoing.flat_map(|o| BackendName::parse(&o.backend)));
        for (name, seen) in ctx.snapshots.all() {
            if situation::may_be_in_trouble(&seen)
                || situation::is_at_limit(ctx.as_ref(), &name)
                || situation::is_overloaded(ctx.as_ref(), &name)
            {
                names.insert(name);
            }
        }
        for (_, service) in ctx.snapshots.services.all() {
            names.extend(
                service
                    .steering
                    .running_drill()
                    .map(|drill| drill.backend.clone()),
            );
        }
        for name in &names {
            observe(ctx.as_ref(), &fleet, name);
            tokio::task::consume_budget().await;
        }
        region::observe(ctx.as_ref(), &fleet).await;
        moves.observe(ctx.as_ref()).await;
    }
}

/// Updates a backend's outage record from its current state, opening or closing the record if
/// necessary.
pub(crate) fn observe(ctx: &ReportingContext, fleet: &ActiveConfig, name: &BackendName) {
    // Skip the update while the store is unreachable, because the backend's statistics are then
    // stale. Also skip it until the journal (the stored history) has been read, because the journal
    // may already contain a record of this outage.
    if !is_deciding(ctx) || !ctx.journal.lock().is_read {
        return;
    }
    let now = ctx.clock.now();
    let Some(situation) = Situation::of(ctx, fleet, name, now) else {
        return;
    };
    let trials = (ctx.name.as_str(), ctx.failed_trials.take(name));
    let change = config::last_change(&ctx.config_locks, name.service());
    let culprit = ctx.incidents.culprit(name.service());
    let outages = &mut ctx.journal.lock().outages;
    let latest = latest(outages, name.as_str());
    for mut next in record::advance(latest.clone(), name.as_str(), &situation, trials, now) {
        if let Some((revision, at)) = change.filter(|(_, at)| {
            (*at..*at + JUST_AFTER).contains(&start(&next)) && next.drill_id.is_empty()
        }) {
            next.revision = revision;
            next.revision_ms = at.as_millis();
        }
        // Services recover from the end of the chain upwards, so a later culprit is not a better one.
        if let Some(culprit) = &culprit
            && next.end_ms == 0
            && next.drill_id.is_empty()
            && (next.caused_by.is_empty()
                || ctx.incidents.culprit(&next.caused_by).as_ref() == Some(culprit))
        {
            next.caused_by = culprit.to_string();
        }
        if latest
            .as_ref()
            .is_none_or(|latest| record::is_news(latest, &next))
        {
            outages.put(next);
        } else {
            outages.put_here(next);
        }
    }
}

/// Returns a backend's most recent outage. If two replicas each opened a record for the same
/// outage, the later record is removed.
fn latest(outages: &mut Table<OutageRecord>, backend: &str) -> Option<OutageRecord> {
    loop {
        let mut newest = outages.of(backend).rev().cloned();
        let last = newest.next()?;
        let before = newest.next();
        drop(newest);
        match before {
            Some(before) if before.end_ms == 0 || before.end_ms > last.start_ms => {
                outages.remove(&last.key());
            }
            _ => return Some(last),
        }
    }
}

/// Returns the records of ongoing outages, oldest first and at most one per backend.
pub(crate) fn ongoing_records(journal: &Journal) -> Vec<OutageRecord> {
    let outages = &journal.lock().outages;
    let mut ongoing: Vec<_> = outages.all().filter(|o| o.end_ms == 0).cloned().collect();
    ongoing.dedup_by(|later, first| later.backend == first.backend);
    ongoing.sort_by_key(|outage| outage.start_ms);
    ongoing
}

/// Returns the ongoing outages as API messages, oldest first.
pub(crate) fn ongoing(ctx: &StateContext) -> Vec<v1::Outage> {
    let now = ctx.clock.now();
    ongoing_records(&ctx.journal)
        .iter()
        .map(|outage| wire(outage, now))
        .collect()
}

/// Describes each ongoing outage in one sentence, starting with the one that affects the most
/// requests. Backends that are already recovering are omitted.
pub(crate) fn problems(ctx: &AggregationContext) -> Vec<Problem> {
    let mut outages = ongoing_records(&ctx.journal);
    let now = ctx.clock.now();
    outages.retain(|outage| state(outage.state) != OutageState::Recovering);
    let hurt = |outage: &OutageRecord| {
        BackendName::parse(&outage.backend)
            .map_or(0.0, |name| hurt_per_second(&ctx.snapshots, &name))
    };
    outages.sort_by_cached_key(|outage| std::cmp::Reverse((1e3 * hurt(outage)) as u64));
    let problem = |outage: OutageRecord| Problem {
        text: describe::sentence(&outage, now),
        name: outage.backend,
        minor: false,
    };
    outages.into_iter().map(problem).collect()
}

/// Returns how many requests per second fail or are rejected across the whole service to which the
/// backend `name` belongs. This rate ranks outages by their impact.
fn hurt_per_second(snapshots: &Snapshots, name: &BackendName) -> f64 {
    let rates = snapshots
        .services
        .get(name.service())
        .map(|seen| seen.figures.rates)
        .unwrap_or_default();
    rates.failed + rates.refused
}

/// Describes a backend's ongoing outage in one sentence, or returns `None` if the backend has no
/// ongoing outage.
pub(crate) fn sentence_about(ctx: &StateContext, name: &BackendName) -> Option<String> {
    let outages = &ctx.journal.lock().outages;
    let latest = outages.of(name.as_str()).next_back();
    Some(describe::sentence(
        latest.filter(|outage| outage.end_ms == 0)?,
        ctx.clock.now(),
    ))
}

/// Converts an outage record to its API message.
pub(crate) fn wire(record: &OutageRecord, now: Timestamp) -> v1::Outage {
    let mut outage = v1::Outage {
        id: record.key(),
        backend: record.backend.clone(),
        summary: describe::summary(record, now),
        headline: describe::headline(record, now),
        state: record.state,
        first_cause: record.first_cause,
        cause: record.cause,
        start_time: Some(timestamp(start(record))),
        end_time: end(record).map(timestamp),
        after_revision: record.revision,
        failed_trials: failed_trials(record),
        ..Default::default()
    };
    [
        outage.failed_requests,
        outage.refused_requests,
        outage.moved_requests,
    ] = [record.failed, record.refused, record.moved].map(|count| count.round() as u64);
    outage.uncounted =
        (record.uncounted_ms > 0).then(|| duration(Duration::from_millis(record.uncounted_ms)));
    outage.priorities = Outcomes::from_stored(&record.priorities).map(|sums| sums.counts());
    outage.last_failure_time = last_failure(record).map(timestamp);
    outage.pops = record.pops.clone();
    outage.shadow = record.shadow;
    outage.drill_id.clone_from(&record.drill_id);
    outage.drill_actor.clone_from(&record.drill_actor);
    outage.drill_reason.clone_from(&record.drill_reason);
    outage
}

pub(crate) fn start(outage: &OutageRecord) -> Timestamp {
    Timestamp::from_millis(outage.start_ms)
}

fn end(outage: &OutageRecord) -> Option<Timestamp> {
    (outage.end_ms > 0).then(|| Timestamp::from_millis(outage.end_ms))
}

fn last_failure(outage: &OutageRecord) -> Option<Timestamp> {
    (outage.failure_ms > 0).then(|| Timestamp::from_millis(outage.failure_ms))
}

pub(crate) fn failed_trials(outage: &OutageRecord) -> u64 {
    let counts = outage.failed_trials.iter().map(|trials| trials.count);
    counts.fold(0, u64::saturating_add)
}

fn state(stored: i32) -> OutageState {
    stored.try_into().unwrap_or_default()
}

pub(crate) fn cause(stored: i32) -> OutageCause {
    stored.try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests;
