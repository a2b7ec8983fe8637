//! Renders the table of outages.

use std::collections::BTreeMap;

use rampmeter_api::v1::{Backend, Outage, OutageState};

use crate::{
    style::{Tone, Word},
    table::Table,
    view::Eye,
};

/// The ongoing outages, keyed by backend name.
pub(crate) type Ongoing = BTreeMap<String, Outage>;

pub(crate) fn list(outages: &[Outage], eye: Eye) -> String {
    let mut table = Table::new(&["OUTAGE", "SUMMARY"]);
    for outage in outages {
        let tone = match outage.state() {
            OutageState::Ended => Tone::Plain,
            OutageState::Down if outage.drill_id.is_empty() => Tone::Bad,
            _ => Tone::Warn,
        };
        table.row([Word::plain(&outage.id), Word::new(&outage.summary, tone)]);
    }
    table.render(eye.colour)
}

/// Returns the start of the backend's ongoing outage, or the time of its last breaker state change
/// if it has no outage. During an outage, the time of the last state change would be misleading,
/// because every trial request resets that time.
pub(crate) fn since(backend: &Backend, outages: &Ongoing) -> Option<prost_types::Timestamp> {
    let outage = outages.get(&backend.name);
    outage.map_or(backend.state_time, |outage| outage.start_time)
}
