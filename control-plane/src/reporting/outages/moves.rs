//! Records every period in which requests leave their region although its backend is not down. Each
//! period has an event, and is listed among the outages.
//!
//! The periods have their own table in the journal. They therefore raise no alert, count towards no
//! regional outage, and are ignored by older replicas. Only the replica whose name sorts first writes
//! them, so that each event appears once.

mod period;
#[cfg(test)]
mod tests;
pub(crate) mod words;

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{BackendName, Timestamp};
use rampmeter_api::{
    store::{MovePeriod, OutageRecord},
    v1::{self, DiversionReason, EventKind, OutageCause, OutageState},
};

use self::period::Moving;
use super::{
    EVERY, cause, end,
    record::{STORED_EVERY_MS, has_been_down},
};
use crate::{
    aggregation::statistics::SPAN,
    reporting::ReportingContext,
    state::{
        events,
        isolation::is_deciding,
        journal::{Record, Tables},
    },
};

/// How long a new period is held back. Agents often move requests just before a breaker opens, and
/// those moves belong to the outage.
const HELD_BACK: Duration = Duration::from_secs(5);

/// The requests per second below which a failover plan counts as moving nothing.
const LEAST_PLANNED: f64 = 0.01;

/// Keeps the journal's periods up to date.
#[derive(Debug, Default)]
pub(super) struct Tracker {
    held_back: BTreeMap<BackendName, MovePeriod>,
}

impl Tracker {
    /// Updates the periods from the fleet's current statistics, and appends their events.
    pub(super) async fn observe(&mut self, ctx: &ReportingContext) {
        if !is_deciding(ctx) || !ctx.peers.is_first(&ctx.name) || !ctx.journal.lock().is_read {
            self.held_back.clear();
            return;
        }
        let now = ctx.clock.now();
        let moving = moving(ctx, now);
        let news = self.update(&mut ctx.journal.lock(), moving, now);
        for (name, summary) in news {
            tracing::info!(backend = %name, "{summary}");
            let event = events::of_backend(ctx, &name, EventKind::RequestsMoved, summary);
            events::append(ctx, name, vec![event]).await;
        }
    }

    /// Opens, extends and closes periods, and returns the summary of an event for each backend whose
    /// agents have a new reason to move requests.
    fn update(
        &mut self,
        tables: &mut Tables,
        mut moving: BTreeMap<BackendName, Moving>,
        now: Timestamp,
    ) -> Vec<(BackendName, String)> {
        let is_in_outage = |name: &BackendName| {
            let latest = tables.outages.of(name.as_str()).next_back();
            latest.is_some_and(|outage| explains_moves(outage, now))
        };
        moving.retain(|name, _| !is_in_outage(name));
        self.held_back.retain(|name, _| !is_in_outage(name));

        let table = &mut tables.move_periods;
        let mut periods = std::mem::take(&mut self.held_back);
        let ongoing = table.all().filter(|period| !period.has_ended);
        periods.extend(ongoing.filter_map(|period| {
            Some((BackendName::parse(&period.backend).ok()?, period.clone()))
        }));
        for name in moving.keys() {
            periods.entry(name.clone()).or_insert_with(|| {
                let latest = table.of(name.as_str()).next_back();
                let current = latest.filter(|latest| period::is_current(latest, now));
                current
                    .cloned()
                    .unwrap_or_else(|| period::begin(name.as_str(), now))
            });
        }

        let mut news = Vec::new();
        for (name, mut next) in periods {
            period::advance(&mut next, moving.get(&name), now);
            let before = table.get(&next.key());
            if before.is_none() && now.since(Timestamp::from_millis(next.start_ms)) < HELD_BACK {
                self.held_back.insert(name, next);
                continue;
            }
            let known = before.map_or(0, |before| before.reasons.len());
            news.extend(event_summary(&next, known).map(|summary| (name, summary)));
            let notable = |of: &MovePeriod| {
                (
                    of.has_ended,
                    of.reasons.len(),
                    of.update_ms / STORED_EVERY_MS,
                )
            };
            if before.map(notable) == Some(notable(&next)) {
                table.put_here(next);
            } else {
                table.put(next);
            }
        }
        news
    }
}

/// Returns the requests that agents and failover plans are moving away from each backend.
fn moving(ctx: &ReportingContext, now: Timestamp) -> BTreeMap<BackendName, Moving> {
    let mut all = BTreeMap::<_, Moving>::new();
    let diverted = ctx.statistics.diversions.all(now).into_iter();
    for view in diverted.filter(|view| view.moved_milli > 0) {
        all.entry(view.backend).or_default().add_diverted(
            view.reason,
            view.moved_milli as f64 / 1000.0,
            now,
        );
    }
    for (service, seen) in ctx.snapshots.services.all() {
        let plan = seen.steering.plan.as_ref().filter(|plan| !plan.all_home());
        for region in plan.iter().flat_map(|plan| plan.regions.keys()) {
            let (per_second, _) = seen.moved_and_shed(region.as_str());
            let reason = if seen.steering.is_drained(region.as_str(), now) {
                DiversionReason::Drain
            } else {
                DiversionReason::Plan
            };
            if per_second > LEAST_PLANNED {
                all.entry(BackendName::of(&service, region))
                    .or_default()
                    .add(reason, per_second, now);
            }
        }
    }
    all
}

/// Returns whether an outage and its events account for the moves that the statistics show at `now`.
/// An overload that only a concurrency limit deals with has no event of its own.
fn explains_moves(outage: &OutageRecord, now: Timestamp) -> bool {
    let has_event = has_been_down(outage)
        || !matches!(cause(outage.cause), OutageCause::Slow | OutageCause::Limit);
    has_event && end(outage).is_none_or(|end| now.since(end) <= SPAN + EVERY)
}

/// Describes a period's reasons after the first `known` ones. Plans and drains are left out, because
/// they have their own events.
fn event_summary(period: &MovePeriod, known: usize) -> Option<String> {
    let planned = [DiversionReason::Plan, DiversionReason::Drain].map(i32::from);
    let new = period.reasons.iter().skip(known).copied();
    let new = Vec::from_iter(new.filter(|reason| !planned.contains(reason)));
    (!new.is_empty()).then(|| {
        format!(
            "agents moved requests to another region: {}",
            words::reasons(&new)
        )
    })
}

/// Returns the parts of a period that an outage record can express.
pub(crate) fn as_outage(period: &MovePeriod) -> OutageRecord {
    let mut outage = OutageRecord::default();
    outage.backend.clone_from(&period.backend);
    outage.start_ms = period.start_ms;
    outage.update_ms = period.update_ms;
    outage.moved = period.moved.max(1.0);
    outage.state = OutageState::Moved.into();
    if period.has_ended {
        outage.end_ms = period.last_move_ms;
        outage.state = OutageState::Ended.into();
    }
    outage
}

/// Converts a period to the API message of an outage.
pub(crate) fn wire(period: &MovePeriod, now: Timestamp) -> v1::Outage {
    let mut outage = super::wire(&as_outage(period), now);
    outage.summary = words::summary(period, now);
    outage
}
