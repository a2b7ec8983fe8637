//! Renders traffic splits, such as canary releases.

use rampmeter_api::v1::{Split, SplitOutcomes};

use crate::{style::Word, table::Table, view::Eye, words};

pub(crate) fn list(splits: &[Split], eye: Eye) -> String {
    let mut table = Table::new(&[
        "SERVICE", "TARGET", "SHARE", "STATE", "FAILED", "SLOW", "NOTE",
    ]);
    for split in splits {
        // Formats the share of requests with a given outcome, such as failure, at the target to
        // which the split diverts traffic. The share at the original service follows for
        // comparison.
        let compared = |count: fn(&SplitOutcomes) -> f64| {
            let [target, own] = [split.target_outcomes, split.service_outcomes].map(|outcomes| {
                let outcomes = outcomes.filter(|outcomes| outcomes.requests > 0.0);
                outcomes.map(|of| words::percent((count(&of) / of.requests).min(1.0)))
            });
            target.map_or_else(String::new, |target| {
                format!("{target} (service {})", own.as_deref().unwrap_or("idle"))
            })
        };
        let (state, change) = if split.rolled_back {
            ("ROLLED_BACK", "rolled back")
        } else {
            ("RUNNING", "resumed")
        };
        let note = split.update_time.map(|at| {
            format!(
                "{change} {} ago by {}: {}",
                words::ago(Some(at), eye.now),
                split.actor,
                split.reason
            )
        });
        table.row([
            Word::plain(&split.service),
            Word::plain(&split.target),
            words::percent(split.share).into(),
            Word::plain(state),
            compared(|outcomes| outcomes.failed).into(),
            compared(|outcomes| outcomes.slow).into(),
            note.unwrap_or_default().into(),
        ]);
    }
    table.render(eye.colour)
}

/// Renders a confirmation line for each split that was just rolled back or resumed.
pub(crate) fn changed(splits: &[Split], eye: Eye) -> String {
    let mut table = Table::plain();
    for split in splits {
        let share = if split.rolled_back {
            "none".to_owned()
        } else {
            words::percent(split.share)
        };
        table.row([format!(
            "{} receives {share} of the split traffic of {}",
            split.target, split.service
        )
        .into()]);
    }
    table.render(eye.colour)
}
