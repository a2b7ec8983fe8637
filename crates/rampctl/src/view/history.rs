//! Renders the table of configuration changes for `rampctl config --history`.

use rampmeter_api::v1::{ConfigChange, GetConfigResponse};

use crate::{style::Word, table::Table, view::Eye, words};

/// Describes the source of a configuration change: an operator, or a file on a control plane
/// replica, as in `file:/etc/rampmeter/fleet.yaml on cp-a`.
fn by(change: &ConfigChange) -> String {
    match change.replica.as_str() {
        "" => change.source.clone(),
        replica => format!("{} on {replica}", change.source),
    }
}

/// Renders the configuration history, newest first.
pub(crate) fn render(config: &GetConfigResponse, eye: Eye) -> String {
    let mut table = Table::new(&["REVISION", "TIME (UTC)", "BY", "REASON", "CHANGES"]);
    // A record of format 1 may have no history.
    let only = ConfigChange {
        revision: config.revision,
        apply_time: config.apply_time,
        source: config.source.clone(),
        ..ConfigChange::default()
    };
    let none_kept = config.changes.is_empty();
    for change in config.changes.iter().chain(none_kept.then_some(&only)) {
        let reason = match change.reason.as_str() {
            "" => "-",
            reason => reason,
        };
        table.row([
            Word::plain(change.revision),
            words::clock(change.apply_time).into(),
            by(change).into(),
            Word::plain(reason),
            Word::plain(&change.summary),
        ]);
    }
    table.render(eye.colour)
}
