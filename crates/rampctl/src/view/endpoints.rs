//! Renders the output of `rampctl endpoint`, which shows the endpoints that operators have drained
//! of traffic.

use rampmeter_api::v1::EndpointDrain;

use crate::{style::Word, table::Table, view::Eye, words};

pub(crate) fn list(drains: &[EndpointDrain], eye: Eye) -> String {
    let mut table = Table::new(&["ENDPOINT", "BACKEND", "EXPIRES", "BY", "REASON"]);
    for drain in drains {
        table.row([
            Word::plain(&drain.endpoint),
            Word::plain(&drain.backend),
            words::until(drain.expire_time, eye.now)
                .unwrap_or_default()
                .into(),
            Word::plain(&drain.actor),
            Word::plain(&drain.reason),
        ]);
    }
    table.render(eye.colour)
}

/// Renders a confirmation line for each endpoint drain that was just set or cleared.
pub(crate) fn changed(drains: &[EndpointDrain], eye: Eye) -> String {
    let mut table = Table::plain();
    for drain in drains {
        let what = match words::until(drain.expire_time, eye.now) {
            Some(ends) => format!("receives no new requests; the drain expires {ends}"),
            None => "receives requests again".to_owned(),
        };
        table.row([format!("{} of {} {what}", drain.endpoint, drain.backend).into()]);
    }
    table.render(eye.colour)
}
