//! Describes an outage for operators, as a single sentence or as a Markdown report.

use std::{fmt::Write, time::Duration};

use fleet_rules::{
    Timestamp,
    text::{span, whole},
};
use rampmeter_api::{
    store::OutageRecord,
    v1::{self, EventKind, OutageCause, OutageState},
};

use super::{end, failed_trials, last_failure, start, state};
use crate::{
    aggregation::traffic::priorities::Outcomes,
    reporting::priorities::served_shares,
    state::journal::{
        Record,
        records::{date_and_time, utc},
        time,
    },
};

/// A shorter time between an outage's last failure and its end is not shown separately.
const NOTABLE_RECOVERY: Duration = Duration::from_secs(10);

/// Describes an outage in one sentence, such as "payments/us-east is down since 18:30 UTC (11 min):
/// …".
pub(super) fn sentence(outage: &OutageRecord, now: Timestamp) -> String {
    let verb = if end(outage).is_some() { "was" } else { "is" };
    format!("{} {verb} {}", outage.backend, summary(outage, now))
}

/// Describes an outage without naming its backend, such as "down since 18:30 UTC (11 min): connections fail".
pub(super) fn headline(outage: &OutageRecord, now: Timestamp) -> String {
    let is_drill = !outage.drill_id.is_empty();
    let began = clock(start(outage), now);
    let took = lasted(outage, now);
    let what = |stored| match state(stored) {
        _ if is_drill => format!("in a drill by {}", outage.drill_actor),
        OutageState::Throttled => "throttled".to_owned(),
        OutageState::DownAtPops => format!("down at {}", outage.pops.join(", ")),
        _ => "down".to_owned(),
    };
    let when = match (end(outage), state(outage.state)) {
        (Some(end), _) => {
            let failure = last_failure(outage).filter(|_| !is_drill);
            let period = period(start(outage), failure, end, &began);
            format!("{} {period}", what(outage.worst_state))
        }
        (None, OutageState::Recovering) => {
            format!(
                "recovering, after being {} since {began} ({took})",
                what(outage.worst_state)
            )
        }
        (None, _) => format!("{} since {began} ({took})", what(outage.state)),
    };
    let why = if is_drill {
        outage.drill_reason.clone()
    } else {
        causes(outage)
    };
    format!("{when}: {why}")
}

/// Adds details to the [`headline`], such as "34 trials failed; 12 requests failed, 19,400 moved".
pub(super) fn summary(outage: &OutageRecord, now: Timestamp) -> String {
    let mut parts = vec![headline(outage, now)];
    if !outage.caused_by.is_empty() {
        parts.push(format!(
            "the cause is {}, where its calls lead",
            outage.caused_by
        ));
    }
    match failed_trials(outage) {
        0 => {}
        1 => parts.push("1 trial failed".to_owned()),
        trials => parts.push(format!("{} trials failed", whole(trials as f64))),
    }
    parts.push(cost(outage));
    if let Some(sums) = Outcomes::from_stored(&outage.priorities) {
        let shares = served_shares(&sums);
        parts.push(format!("while requests were lost, {shares} were served"));
    }
    if outage.revision > 0 {
        let after =
            Duration::from_millis(outage.start_ms.saturating_sub(outage.revision_ms).max(1000));
        parts.push(format!(
            "the outage began {} after configuration revision {}",
            span(after),
            outage.revision
        ));
    }
    if outage.shadow {
        parts.push("the breaker is in SHADOW mode, so it does not affect traffic".to_owned());
    }
    if !outage.drill_id.is_empty() && state(outage.state) == OutageState::Down {
        parts.push(format!(
            "run `rampctl drill stop {} --reason …` to end the drill",
            outage.drill_id
        ));
    }
    parts.join("; ")
}

/// Describes when an outage that has ended took place, such as "for 5 min from 18:30 UTC". An open breaker
/// hides the moment of the repair, so its wait for the next trial does not count as downtime.
pub(super) fn period(
    start: Timestamp,
    last_failure: Option<Timestamp>,
    end: Timestamp,
    began: &str,
) -> String {
    let whole = span(end.since(start));
    match last_failure.filter(|at| end.since(*at) >= NOTABLE_RECOVERY) {
        Some(at) => format!(
            "for at least {} from {began}, and in use again after {whole}",
            span(at.since(start).max(Duration::from_secs(1)))
        ),
        None => format!("for {whole} from {began}"),
    }
}

/// Returns the description of an outage cause, worded to follow a colon.
pub(crate) const fn cause(cause: OutageCause) -> &'static str {
    match cause {
        OutageCause::Connect => "connections fail",
        OutageCause::Timeout => "requests time out",
        OutageCause::Reset => "connections are reset",
        OutageCause::Http5xx => "the backend returns 5xx errors",
        OutageCause::Grpc => "the backend returns gRPC errors",
        OutageCause::Abandoned => "clients give up waiting",
        OutageCause::Overload => "the backend returns 503 or 429",
        OutageCause::Slow => "the backend responds slowly",
        OutageCause::HealthChecks => "every endpoint fails its health checks",
        OutageCause::Failures => "requests fail",
        OutageCause::Limit => {
            "limits.max_concurrency, fleet_concurrency, endpoint_concurrency or max_connections is reached"
        }
        OutageCause::Drill => "a drill",
        _ => "the cause is unknown",
    }
}

/// Returns the value of the metric label `cause` for an outage cause. The values must keep the
/// wording of earlier releases, because queries and alert routes match them.
pub(crate) const fn cause_label(of: OutageCause) -> &'static str {
    match of {
        OutageCause::Reset => "connections break",
        OutageCause::Http5xx => "it answers with 5xx",
        OutageCause::Grpc => "it answers with gRPC errors",
        OutageCause::Abandoned => "callers give up waiting",
        OutageCause::Overload => "it answers 503 or 429",
        OutageCause::Slow => "it is slow",
        OutageCause::Limit => {
            "limits.max_concurrency, fleet_concurrency or max_connections is reached"
        }
        other => cause(other),
    }
}

pub(super) fn causes(outage: &OutageRecord) -> String {
    let [first, latest] =
        [outage.first_cause, outage.cause].map(|stored| cause(super::cause(stored)));
    if first == latest {
        latest.to_owned()
    } else {
        format!("{latest} (at first: {first})")
    }
}

/// Describes an outage's impact on requests, such as "12 requests failed, 3 rejected, 19,400
/// moved".
fn cost(outage: &OutageRecord) -> String {
    let mut text = match &*whole(outage.failed) {
        "0" => "no request failed".to_owned(),
        "1" => "1 request failed".to_owned(),
        failed => format!("{failed} requests failed"),
    };
    for (count, what) in [(outage.refused, "rejected"), (outage.moved, "moved")] {
        if count > 0.5 {
            let _ = write!(text, ", {} {what}", whole(count));
        }
    }
    if outage.uncounted_ms > 0 {
        let _ = write!(
            text,
            " ({} not counted)",
            span(Duration::from_millis(outage.uncounted_ms))
        );
    }
    text
}

fn lasted(outage: &OutageRecord, now: Timestamp) -> String {
    span(end(outage).unwrap_or(now).since(start(outage)))
}

/// Formats a time as "18:30 UTC", adding the date if it is not today.
pub(in crate::reporting) fn clock(at: Timestamp, now: Timestamp) -> String {
    let is_today = utc(at, "%F") == utc(now, "%F");
    utc(at, if is_today { "%R UTC" } else { "%F %R UTC" })
}

/// Renders an outage's facts and timeline as a Markdown report for a post-mortem. `events` is
/// `None` if the events could not be read from the store.
pub(crate) fn markdown(
    outage: &OutageRecord,
    events: Option<&[v1::FoldedEvent]>,
    now: Timestamp,
) -> String {
    let title = if outage.drill_id.is_empty() {
        "Outage"
    } else {
        "Drill"
    };
    let began = date_and_time(start(outage));
    let mut text = format!(
        "# {title} of {}, {began} UTC\n\n{}.\n\n| | |\n|---|---|\n",
        outage.backend,
        plain(&sentence(outage, now))
    );
    let ended = end(outage).map_or_else(|| "not yet".to_owned(), |at| date_and_time(at) + " UTC");
    let failed = last_failure(outage)
        .map_or_else(|| "not known".to_owned(), |at| date_and_time(at) + " UTC");
    let service = outage.backend.split('/').next().unwrap_or_default();
    for (name, value) in [
        ("Began", began + " UTC"),
        ("Last failure", failed),
        ("Ended", ended),
        ("Lasted, with the recovery", lasted(outage, now)),
        (
            "First cause",
            cause(super::cause(outage.first_cause)).to_owned(),
        ),
        ("Last cause", cause(super::cause(outage.cause)).to_owned()),
        ("Failed trials", whole(failed_trials(outage) as f64)),
        (
            &format!("Failed requests of {service}"),
            whole(outage.failed),
        ),
        (
            &format!("Rejected requests of {service}"),
            whole(outage.refused),
        ),
        ("Requests moved to other regions", whole(outage.moved)),
        ("Id", outage.key()),
    ] {
        let _ = writeln!(text, "| {name} | {value} |");
    }
    if let Some(Outcomes(fates)) = Outcomes::from_stored(&outage.priorities) {
        text += "\nThis table covers only the time in which requests were lost.\n\n\
                 | Priority | Served | Failed | Rejected |\n|---|---|---|---|\n";
        for (priority, ..) in Outcomes(fates).unserved() {
            let counts = fates.map(|fate| whole(fate[priority])).join(" | ");
            let _ = writeln!(text, "| {} | {counts} |", priority.as_str());
        }
    }
    with_timeline(text, events)
}

/// Completes a Markdown report with the table of its `events`.
pub(super) fn with_timeline(mut text: String, events: Option<&[v1::FoldedEvent]>) -> String {
    text += "\nRequest counts are estimated from rates and may be off by a few percent.\n\n## \
         Timeline\n\n";
    match events {
        None => text + "The events cannot be read because the store is unreachable.\n",
        Some([]) => text + "The events of this outage are no longer stored.\n",
        Some(events) => {
            text + "| Time (UTC) | What | Details |\n|---|---|---|\n"
                + &events.iter().filter_map(row).collect::<String>()
        }
    }
}

fn row(folded: &v1::FoldedEvent) -> Option<String> {
    let event = folded.event.as_ref()?;
    let clock = |at| utc(time(at), "%T");
    let what = match event.kind() {
        EventKind::Transition => format!(
            "{} → {}",
            event.from_state().word(),
            event.to_state().word()
        ),
        EventKind::Unspecified => "NOTICE".to_owned(),
        kind => kind.word().to_owned(),
    };
    let first = clock(folded.first_time);
    let details = plain(&event.summary);
    Some(match folded.count {
        1 => format!("| {first} | {what} | {details} |\n"),
        count => format!(
            "| {first} to {} | {what}, {count} times | most recent: {details} |\n",
            clock(event.event_time)
        ),
    })
}

/// Escapes operator-supplied text for Markdown, so that it cannot end a table cell or be rendered
/// as HTML, a link or formatting. An underscore inside a word, as in `FORCED_OPEN`, has no meaning
/// in Markdown and stays as it is.
pub(super) fn plain(text: &str) -> String {
    let text = fleet_rules::text::escape(text);
    let mut escaped = String::new();
    for (at, character) in text.char_indices() {
        let joins_words = character == '_'
            && text[..at].ends_with(char::is_alphanumeric)
            && text[at + 1..].starts_with(char::is_alphanumeric);
        if "\\|<>[]*_~&`".contains(character) && !joins_words {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}
