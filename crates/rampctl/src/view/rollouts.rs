//! Renders staged configuration rollouts, comparing the request outcomes of agents that have the
//! new configuration with those of agents that do not.

use fleet_rules::text::escape;
use rampmeter_api::v1::{ListRolloutsResponse, Rollout};

use crate::{style::Word, table::Table, view::Eye, words};

pub(crate) fn list(all: &ListRolloutsResponse, eye: Eye) -> String {
    let mut table = Table::new(&["ID", "STATE", "STARTED (UTC)", "SOURCE", "REASON"]);
    for one in &all.rollouts {
        let state = one
            .state()
            .as_str_name()
            .trim_start_matches("ROLLOUT_STATE_");
        table.row(
            [
                &one.id,
                state,
                &words::clock(one.start_time),
                &one.source,
                &one.reason,
            ]
            .map(Word::plain),
        );
    }
    table.render(eye.colour)
}

pub(crate) fn one(rollout: &Rollout, eye: Eye) -> String {
    let mut facts = Table::plain();
    let mut fact = |name: &str, text: &str| facts.row([name, text].map(Word::plain));
    fact("changes", &rollout.changes);
    fact(
        "started",
        &format!(
            "{} UTC, from {}",
            words::clock(rollout.start_time),
            rollout.source
        ),
    );
    if rollout.is_open() {
        fact(
            "stage",
            &format!(
                "{} of {}",
                words::ago(rollout.stage_start_time, eye.now),
                words::wire_duration(rollout.stage_time)
            ),
        );
    }
    for (name, list) in [
        ("confirmed", &rollout.confirmed),
        ("verified", &rollout.verified),
    ] {
        if !list.is_empty() {
            fact(name, &list.join(", "));
        }
    }
    for part in &rollout.not_verified {
        fact("not verified", part);
    }
    for note in &rollout.other_notes {
        fact("note", note);
    }
    let mut sides = Table::new(&[
        "AGENTS", "REQUESTS", "FAILED", "REJECTED", "NO ROUTE", "4XX", "SLOW", "FAILOVER",
    ]);
    let old = if rollout.watch.is_some() {
        "before"
    } else {
        "others"
    };
    for (name, counts) in [("new config", rollout.staged), (old, rollout.others)] {
        let of = counts.unwrap_or_default();
        let [failed, refused, unrouted, errors, slow, failover] = [
            of.failed,
            of.refused,
            of.unrouted,
            of.client_errors,
            of.slow,
            of.retried + of.moved,
        ]
        .map(|count| words::percent((count / of.requests.max(1.0)).into()));
        sides.row(
            [
                name.to_owned(),
                of.requests.round().to_string(),
                failed,
                refused,
                unrouted,
                errors,
                slow,
                failover,
            ]
            .map(Word::from),
        );
    }
    // A control plane of 0.3.0 sends no headline.
    let headline = Some(&rollout.headline).filter(|headline| !headline.is_empty());
    format!(
        "{}\n\n{}\n{}",
        escape(headline.unwrap_or(&rollout.summary)),
        facts.render(eye.colour),
        sides.render(eye.colour)
    )
}
