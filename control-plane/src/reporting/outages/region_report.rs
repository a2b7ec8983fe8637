//! Renders a region's outage as a Markdown report for a post-mortem.
//!
//! The cause and most of the timeline come from the outage records of the region's backends, which
//! are kept for much longer than events.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
};

use fleet_rules::{Timestamp, text::whole};
use rampmeter_api::{
    store::OutageRecord,
    v1::{Event, Fate, RegionOutage},
};

use super::{cause, describe, end, start};
use crate::state::journal::{records::date_and_time, time};

/// The maximum number of services that one line names.
const NAMED: usize = 10;

/// Renders the report. `records` are the outages of the region's backends. `actions` are operators'
/// actions, configuration changes and events about endpoints, or `None` if they could not be read from the store.
pub(crate) fn markdown(
    outage: &RegionOutage,
    records: &[OutageRecord],
    actions: Option<&[Event]>,
) -> String {
    let RegionOutage {
        region, summary, ..
    } = outage;
    let missing = match actions {
        Some(_) => "",
        None => "Operators' actions are missing because the store is unreachable. ",
    };
    format!(
        "# Outage of {region}, {} UTC\n\n{summary}.\n\n## Cause\n\n{}\n## Impact\n\n{}\n\
         Requests are counted from the time each backend's breaker opened.\n\n## Timeline\n\n{}\n\
         {missing}Run `rampctl outage SERVICE/{region}` for all events of one backend.\n",
        date_and_time(time(outage.start_time)),
        causes(records),
        impact(outage, records),
        timeline(outage, records, actions.unwrap_or_default()),
    )
}

fn service(record: &OutageRecord) -> &str {
    record.backend.split('/').next().unwrap_or_default()
}

fn names(services: &BTreeSet<&str>) -> String {
    let named = Vec::from_iter(services.iter().copied().take(NAMED)).join(", ");
    match services.len().saturating_sub(NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// Lists how the services failed, starting with the most common cause.
fn causes(records: &[OutageRecord]) -> String {
    if records.is_empty() {
        return "The outages of the region's backends are no longer stored.\n".to_owned();
    }
    let mut causes = BTreeMap::<_, BTreeSet<_>>::new();
    for record in records {
        let mut text = describe::causes(record);
        if record.revision > 0 {
            let _ = write!(
                text,
                ", just after configuration revision {}",
                record.revision
            );
        }
        causes.entry(text).or_default().insert(service(record));
    }
    let mut causes = Vec::from_iter(causes);
    causes.sort_by_key(|(_, services)| Reverse(services.len()));
    let mut text = String::new();
    for (cause, services) in causes {
        let _ = writeln!(text, "* {}: {cause}.", names(&services));
    }
    text
}

fn impact(outage: &RegionOutage, records: &[OutageRecord]) -> String {
    let mut moved = BTreeMap::<_, f64>::new();
    for record in records {
        *moved.entry(service(record)).or_default() += record.moved;
    }
    let mut text = "| Service | Outcome | Failed requests | Rejected requests | Moved requests |\n|---|---|---|---|---|\n".to_owned();
    for one in &outage.services {
        let moved = moved.get(one.service.as_str()).copied().unwrap_or_default();
        let outcome = match one.fate() {
            Fate::Shed => "partly shed",
            Fate::NeedsApproval => "awaiting approval",
            Fate::Stays => "not moved",
            Fate::Nowhere if moved >= 1.0 => "moved until no other region was available",
            Fate::Nowhere => "no other region",
            _ => "moved",
        };
        let counts = [
            one.failed_requests as f64,
            one.refused_requests as f64,
            moved,
        ];
        let _ = writeln!(
            text,
            "| {} | {outcome} | {} |",
            one.service,
            counts.map(whole).join(" | ")
        );
    }
    text
}

/// Renders the timeline. Services to which the same thing happened in the same second share a row.
fn timeline(outage: &RegionOutage, records: &[OutageRecord], actions: &[Event]) -> String {
    let mut rows = BTreeMap::<_, BTreeSet<_>>::new();
    let mut add = |at: Timestamp, what: String, service| {
        rows.entry((date_and_time(at), what))
            .or_default()
            .extend(service);
    };
    for record in records {
        let cause = describe::cause(cause(record.first_cause));
        add(
            start(record),
            format!("The outage began: {cause}"),
            Some(service(record)),
        );
        if let Some(end) = end(record) {
            add(
                end,
                "Traffic had returned".to_owned(),
                Some(service(record)),
            );
        }
    }
    for action in actions {
        add(
            time(action.event_time),
            describe::plain(&action.summary),
            None,
        );
    }
    if outage.end_time.is_some() {
        add(
            time(outage.end_time),
            "The region no longer counted as down".to_owned(),
            None,
        );
    }
    let mut text = "| Time (UTC) | What | Services |\n|---|---|---|\n".to_owned();
    for ((at, what), services) in rows {
        let _ = writeln!(text, "| {at} | {what} | {} |", names(&services));
    }
    text
}

#[cfg(test)]
mod tests {
    use rampmeter_api::{
        convert::timestamp,
        v1::{AffectedService, OutageCause},
    };

    use super::*;

    #[test]
    fn the_report_has_a_cause_the_moved_requests_and_a_timeline() {
        let records = ["cart", "pay"].map(|service| {
            let mut record = OutageRecord {
                backend: format!("{service}/east"),
                start_ms: 1000,
                end_ms: 9000,
                first_cause: OutageCause::Connect.into(),
                ..Default::default()
            };
            record.cause = record.first_cause;
            record.moved = 601.0;
            record
        });
        let mut pay = AffectedService {
            service: "pay".to_owned(),
            ..Default::default()
        };
        pay.set_fate(Fate::Nowhere);
        let outage = RegionOutage {
            services: vec![pay],
            ..Default::default()
        };
        let drain = Event {
            event_time: Some(timestamp(Timestamp::from_millis(5000))),
            summary: "drained: a | b".to_owned(),
            ..Event::default()
        };
        let text = markdown(&outage, &records, Some(&[drain.clone(), drain]));
        for part in [
            "* cart, pay: connections fail.",
            "| pay | moved until no other region was available | 0 | 0 | 601 |",
            "| 1970-01-01 00:00:01 | The outage began: connections fail | cart, pay |\n\
             | 1970-01-01 00:00:05 | drained: a \\| b |  |\n\
             | 1970-01-01 00:00:09 | Traffic had returned | cart, pay |",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }
}
