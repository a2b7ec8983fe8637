//! Records the outage of a whole region. A single record covers the time during which [several of
//! its services are down](fleet_rules::region), so that operators see one incident instead of one
//! per backend.

use std::collections::{BTreeMap, BTreeSet};

use fleet_rules::{
    BackendName, Timestamp,
    region::{Sign, is_down},
};
use rampmeter_api::{
    convert::timestamp,
    store::OutageRecord,
    v1::{AffectedService, Fate, RegionOutage},
};

use super::{
    describe, end, hurt_per_second,
    record::{CONTINUES_WITHIN, has_been_down},
    start,
};
use crate::{
    aggregation::AggregationContext,
    reporting::{
        ReportingContext,
        what_if::{self, prediction::in_words},
    },
    state::{
        config::ActiveConfig,
        isolation::is_deciding,
        journal::{Journal, Record, records, time},
    },
};

/// The interval at which the record of an ongoing region outage is written to the store, in
/// milliseconds.
const STORED_EVERY_MS: u64 = 10_000;

/// A service that has failed over is reported as shedding load if more than this fraction of its
/// requests is rejected.
const SHEDS_FROM: f64 = 0.05;

/// Opens, updates and closes the outage records of all regions.
pub(super) async fn observe(ctx: &ReportingContext, fleet: &ActiveConfig) {
    if !is_deciding(ctx) || !ctx.journal.lock().is_read {
        return;
    }
    let backends = ctx.snapshots.all();
    let now = ctx.clock.now();
    let troubled = backends
        .iter()
        .filter(|(_, seen)| seen.is_down())
        .map(|(name, _)| name.region().to_owned());
    for region in BTreeSet::from_iter(
        troubled.chain(
            ongoing(&ctx.journal)
                .into_iter()
                .map(|outage| outage.region),
        ),
    ) {
        let signs = Vec::from_iter(
            backends
                .iter()
                .filter(|(name, _)| name.region() == region)
                .map(|(name, seen)| (name, seen.sign(now))),
        );
        let before = latest(&ctx.journal, &region);
        let mut outage = if is_down(signs.iter().map(|(_, sign)| *sign)) {
            advance(ctx, fleet, before.clone(), &region, &signs).await
        } else {
            let Some(mut ended) = before.clone().filter(|outage| outage.end_time.is_none()) else {
                continue;
            };
            ended
                .services
                .iter_mut()
                .for_each(|service| service.hurt_per_second = 0.0);
            ended.end_time = Some(timestamp(now));
            ended
        };
        outage.services.sort_by_key(|one| {
            std::cmp::Reverse((
                (1e3 * one.hurt_per_second) as u64,
                one.failed_requests + one.refused_requests,
            ))
        });
        outage.update_time = Some(timestamp(now));
        describe(&mut outage, now);
        let notable =
            |outage: &RegionOutage| (outage.end_time, outage.time().as_millis() / STORED_EVERY_MS);
        let outages = &mut ctx.journal.lock().region_outages;
        if before.is_some_and(|before| notable(&before) == notable(&outage)) {
            outages.put_here(outage);
        } else {
            outages.put(outage);
        }
    }
}

/// Returns the updated outage record of a region that is down. Continues the `latest` outage if it
/// is ongoing or ended recently, and otherwise opens a new one.
async fn advance(
    ctx: &ReportingContext,
    fleet: &ActiveConfig,
    latest: Option<RegionOutage>,
    region: &str,
    signs: &[(&BackendName, Sign)],
) -> RegionOutage {
    let now = ctx.clock.now();
    let mut records = super::ongoing_records(&ctx.journal);
    records.retain(|record| {
        record
            .backend
            .split_once('/')
            .is_some_and(|(_, own)| own == region)
    });
    let is_drill = 2 * records
        .iter()
        .filter(|record| !record.drill_id.is_empty())
        .count()
        > records.len();
    let ended = latest
        .as_ref()
        .and_then(|latest| latest.end_time)
        .map(|at| time(Some(at)));
    let continued = latest.filter(|latest| {
        ended.is_none_or(|at| now.since(at) < CONTINUES_WITHIN && latest.drill == is_drill)
    });
    let mut outage = continued.unwrap_or_else(|| {
        // A region's outage starts with the earliest recent outage of one of its backends. Backends
        // that have been down for a long time are ignored.
        let starts = records
            .iter()
            .map(start)
            .filter(|at| now.since(*at) < CONTINUES_WITHIN);
        let began = starts.min().unwrap_or(now).max(ended.unwrap_or_default());

        RegionOutage {
            id: format!(
                "{region}@{}Z",
                records::date_and_time(began).replace(' ', "T")
            ),
            region: region.to_owned(),
            start_time: Some(timestamp(began)),
            ..Default::default()
        }
    });
    let mut services = BTreeMap::from_iter(
        outage
            .services
            .drain(..)
            .map(|one| (one.service.clone(), one)),
    );
    for (name, sign) in signs {
        if matches!(sign, Sign::Down | Sign::Failing) {
            let service = services.entry(name.service().to_owned()).or_default();
            service.service = name.service().to_owned();
            service.recovered = false;
            service.set_fate(fate(ctx, fleet, name, *sign));
        }
        if let Some(service) = services.get_mut(name.service()) {
            service.recovered |= *sign == Sign::Serving;
            count(ctx, name, time(outage.start_time), service);
        }
        tokio::task::consume_budget().await;
    }
    outage.services = services.into_values().collect();
    outage.serving = signs
        .iter()
        .filter(|(_, sign)| *sign == Sign::Serving)
        .count() as u32;
    let failures = records.iter().filter_map(super::last_failure);
    let known = outage.last_failure_time.map(|at| time(Some(at)));
    outage.last_failure_time = failures.chain(known).max().map(timestamp);
    outage.end_time = None;
    outage.drill = is_drill;
    outage
}

/// Determines what happens to the traffic of a backend that is down or failing. For example, the
/// traffic may be moved to another region, or shed (rejected).
fn fate(ctx: &ReportingContext, fleet: &ActiveConfig, name: &BackendName, sign: Sign) -> Fate {
    let service = fleet.file.services.get_key_value(name.service());
    let planned = service.and_then(|(service, _)| {
        what_if::service_loss(
            ctx,
            fleet,
            service,
            name.region(),
            what_if::Question::Outage,
        )?
        .now
    });
    let rates = ctx
        .snapshots
        .services
        .get(name.service())
        .map(|seen| seen.figures.rates)
        .unwrap_or_default();
    // The prediction rules out a region after a few failed requests in a row. Requests that other
    // regions actually serve are better evidence that the service has somewhere to go.
    let is_served_elsewhere = rates.succeeded > rates.failed + rates.refused
        && service.is_some_and(|(_, service)| {
            let mut others = service
                .backends
                .values()
                .filter(|other| other.name != *name);
            others.any(|other| {
                ctx.snapshots
                    .get(&other.name)
                    .is_some_and(|seen| !seen.is_down() && seen.figures.demand_milli > 0)
            })
        });
    let planned = planned.unwrap_or_default();
    match planned.fate() {
        _ if planned.writes_wait => Fate::NeedsApproval,
        Fate::Nowhere if !is_served_elsewhere => Fate::Nowhere,
        fate @ (Fate::Shed | Fate::NeedsApproval | Fate::Stays) => fate,
        _ if sign == Sign::Failing
            && ctx.statistics.diversions.moved(name, ctx.clock.now()) <= rates.failed
            && hurt_per_second(&ctx.snapshots, name) > 0.0 =>
        {
            Fate::Stays
        }
        _ if rates.refused > SHEDS_FROM * (rates.succeeded + rates.refused) => Fate::Shed,
        _ => Fate::Moved,
    }
}

fn count(
    ctx: &AggregationContext,
    name: &BackendName,
    began: Timestamp,
    service: &mut AffectedService,
) {
    service.hurt_per_second = hurt_per_second(&ctx.snapshots, name);
    service.failed_requests = 0;
    service.refused_requests = 0;
    for record in ctx
        .journal
        .lock()
        .outages
        .of(name.as_str())
        .rev()
        .take_while(|record| end(record).is_none_or(|at| at > began))
        .filter(|record| !is_earlier_overload(record, began))
    {
        service.failed_requests += record.failed.round() as u64;
        service.refused_requests += record.refused.round() as u64;
    }
}

/// Returns a region's most recent outage. If two replicas each opened a record for the same outage,
/// the later record is removed.
pub(crate) fn latest(journal: &Journal, region: &str) -> Option<RegionOutage> {
    let outages = &mut journal.lock().region_outages;
    let twins = outages
        .of(region)
        .skip_while(|outage| outage.end_time.is_some())
        .skip(1);
    for id in Vec::from_iter(twins.map(Record::key)) {
        outages.remove(&id);
    }
    outages.of(region).next_back().cloned()
}

/// Returns the ongoing outage of each region that is down.
pub(crate) fn ongoing(journal: &Journal) -> Vec<RegionOutage> {
    let mut ongoing = Vec::from_iter(
        journal
            .lock()
            .region_outages
            .all()
            .filter(|outage| outage.end_time.is_none())
            .cloned(),
    );
    ongoing.dedup_by(|later, first| later.region == first.region);
    ongoing
}

/// Returns the region outage that overlaps with a backend's outage, if there is one.
pub(crate) fn around(journal: &Journal, record: &OutageRecord) -> Option<RegionOutage> {
    let (_, region) = record.backend.split_once('/')?;
    journal
        .lock()
        .region_outages
        .of(region)
        .rfind(|outage| overlap(outage, record))
        .cloned()
}

/// Sets an outage's `headline`, `details` and `summary`. The summary must keep the form
/// "HEADLINE: DETAILS", because older clients split it at the first ": ".
fn describe(outage: &mut RegionOutage, now: Timestamp) {
    let (headline, details) = headline_and_details(outage, now);
    outage.summary = format!("{headline}: {details}");
    outage.headline = headline;
    outage.details = details;
}

/// Returns a headline, such as "us-east is down since 16:54 UTC", and a description of what
/// happened to the region's services.
fn headline_and_details(outage: &RegionOutage, now: Timestamp) -> (String, String) {
    let region = &outage.region;
    let began = time(outage.start_time);
    let has_ended = outage.end_time.is_some();
    let fates = outage
        .services
        .iter()
        .filter(|one| has_ended || !one.recovered)
        .map(AffectedService::fate);
    let what = if outage.drill {
        "in a drill"
    } else if outage.serving as usize > fates.clone().count() {
        "partly down"
    } else {
        "down"
    };
    let counts = in_words(fates, true);
    let headline = if has_ended {
        let failure = outage.last_failure_time.filter(|_| !outage.drill);
        let failure = failure.map(|at| time(Some(at)));
        let from = format!("{} UTC", records::date_and_time(began));
        let period = describe::period(began, failure, now, &from);
        format!("{region} was {what} {period}")
    } else {
        format!("{region} is {what} since {}", describe::clock(began, now))
    };
    let details = match (has_ended, outage.serving) {
        (true, _) | (false, 0) => counts,
        (false, serving) => format!("{counts}; {serving} more still served there"),
    };
    (headline, details)
}

/// Returns the lower-case name of a `Fate` (what happened to a service's traffic in a region
/// outage), as used in metrics and tables.
pub(crate) fn word(fate: Fate) -> String {
    fate.as_str_name()
        .trim_start_matches("FATE_")
        .to_lowercase()
}

/// Returns the outages of the region's backends that overlap with the region's outage, in the order
/// of its services.
pub(crate) fn backend_outages(journal: &Journal, outage: &RegionOutage) -> Vec<OutageRecord> {
    let outages = &journal.lock().outages;
    let mut found = Vec::new();
    for one in &outage.services {
        let backend = format!("{}/{}", one.service, outage.region);
        found.extend(
            outages
                .of(&backend)
                .filter(|record| overlap(outage, record))
                .cloned(),
        );
    }
    found
}

fn overlap(outage: &RegionOutage, record: &OutageRecord) -> bool {
    time(outage.start_time) <= record.time()
        && start(record) <= outage.time()
        && !is_earlier_overload(record, time(outage.start_time))
}

/// Returns whether a record is about an overload that is older than a region's outage, which `began`
/// at the given time and so cannot have caused it.
fn is_earlier_overload(record: &OutageRecord, began: Timestamp) -> bool {
    !has_been_down(record) && start(record) < began
}

#[cfg(test)]
mod tests {
    use rampmeter_api::v1::OutageState;

    use super::*;

    #[test]
    fn an_earlier_overload_is_no_part_of_a_regions_outage() {
        let outage = RegionOutage {
            start_time: Some(timestamp(Timestamp::from_millis(200_000))),
            update_time: Some(timestamp(Timestamp::from_millis(300_000))),
            ..Default::default()
        };
        let mut record = OutageRecord {
            update_ms: 203_000,
            ..Default::default()
        };
        for (start_ms, worst, belongs) in [
            (100_000, OutageState::Throttled, false),
            (201_000, OutageState::Throttled, true),
            (100_000, OutageState::Down, true),
        ] {
            (record.start_ms, record.worst_state) = (start_ms, worst.into());
            assert_eq!(overlap(&outage, &record), belongs, "{record:?}");
        }
    }

    #[test]
    fn older_clients_can_split_the_summary_into_headline_and_details() {
        let now = Timestamp::from_millis(90_000);
        let mut service = AffectedService::default();
        service.set_fate(Fate::Moved);
        let mut outage = RegionOutage {
            region: "east".to_owned(),
            services: vec![service; 2],
            start_time: Some(timestamp(Timestamp::from_millis(60_000))),
            ..Default::default()
        };
        let mut check = |drill, serving, end: Option<Timestamp>, expected: (&str, &str)| {
            outage.drill = drill;
            outage.serving = serving;
            outage.end_time = end.map(timestamp);
            describe(&mut outage, now);
            let parts = (outage.headline.as_str(), outage.details.as_str());
            assert_eq!(parts, expected);
            assert_eq!(outage.summary.split_once(": "), Some(expected));
        };
        let moved = "2 services moved";
        check(false, 0, None, ("east is down since 00:01 UTC", moved));
        check(true, 0, None, ("east is in a drill since 00:01 UTC", moved));
        let some = "2 services moved; 3 more still served there";
        check(
            false,
            3,
            None,
            ("east is partly down since 00:01 UTC", some),
        );
        let ended = "east was down for 30 s from 1970-01-01 00:01:00 UTC";
        check(false, 1, Some(now), (ended, moved));
    }
}
