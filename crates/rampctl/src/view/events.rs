//! Renders fleet events, one per line. If the terminal is too narrow, each event's summary text
//! moves to a line of its own below the event.

use rampmeter_api::v1::{Event, EventKind};

use crate::{
    style::{Tone, Word},
    table::{self, Table},
    view::Eye,
    words, wrap,
};

/// Combines repeated events in a list that is sorted oldest first. Each group of repeats is
/// replaced by its latest event, whose summary then states the number of occurrences.
pub(crate) fn folded(events: impl IntoIterator<Item = Event>) -> Vec<Event> {
    let folded = rampmeter_api::fold(events)
        .into_iter()
        .filter_map(|folded| {
            let mut event = folded.event?;
            if folded.count > 1 {
                let since = words::utc(folded.first_time, "%T");
                event.summary = format!("({} times since {since}) {}", folded.count, event.summary);
            }
            Some(event)
        });
    folded.collect()
}

/// Renders `events` as a table in the given order, starting each line with `indent`.
pub(crate) fn table<'a>(
    events: impl Iterator<Item = &'a Event> + Clone,
    indent: &str,
    eye: Eye,
) -> String {
    let headings = ["TIME (UTC)", "SUBJECT", "SCOPE", "EVENT", "SUMMARY"];
    let mut wide = Table::new(&headings);
    for event in events.clone() {
        let [time, about, scope, what] = cells(event);
        wide.row([time, about, scope, what, Word::plain(&event.summary)]);
    }
    let mut out = String::new();
    wide.write(&mut out, indent, eye.colour);
    let Some(width) = exceeded(&out, eye) else {
        return out;
    };
    let mut narrow = Table::new(&headings[..4]);
    events.clone().for_each(|event| narrow.row(cells(event)));
    let narrow = narrow.render(eye.colour);
    if exceeded(&narrow, eye).is_some() {
        // The table is too wide for the terminal even without the summary column. Print the events
        // without aligning their columns, so that one long name does not make every row wrap.
        return events
            .map(|event| unaligned(event, indent, width, eye))
            .collect();
    }
    let summaries = events.map(|event| summary(event, indent, width));
    let below = [String::new()].into_iter().chain(summaries);
    let rows = narrow.lines().zip(below);
    rows.map(|(row, below)| format!("{indent}{row}\n{below}"))
        .collect()
}

/// Renders a single event with fixed column widths, for streamed output.
pub(crate) fn line(event: &Event, eye: Eye) -> String {
    let columns: Vec<_> = cells(event).into_iter().zip([25, 26, 16, 24]).collect();
    let wide = table::line(&columns, &Word::plain(&event.summary), eye.colour);
    let Some(width) = exceeded(&wide, eye) else {
        return wide;
    };
    unaligned(event, "", width, eye)
}

fn unaligned(event: &Event, indent: &str, width: usize, eye: Eye) -> String {
    let mut row = Table::plain();
    row.row(cells(event));
    indent.to_owned() + &row.render(eye.colour) + &summary(event, indent, width)
}

fn cells(event: &Event) -> [Word; 4] {
    [
        words::clock(event.event_time).into(),
        about(event).into(),
        words::scope(event.scope(), &event.subject).into(),
        what(event),
    ]
}

/// Returns the terminal's width if any line of `text` is too long for the terminal. Returns `None`
/// if all lines fit or there is no width limit.
fn exceeded(text: &str, eye: Eye) -> Option<usize> {
    let length = textwrap::core::display_width;
    eye.width
        .filter(|width| text.lines().any(|line| length(line) > *width))
}

fn summary(event: &Event, indent: &str, width: usize) -> String {
    let text = Word::plain(format_args!("{indent}    {}", event.summary));
    wrap::text(text.text(), width, false)
}

/// Returns the subject of an event: its backend, or its service for a service-wide event.
fn about(event: &Event) -> &str {
    match (event.backend.as_str(), event.service.as_str()) {
        ("", "") => "-",
        ("", service) => service,
        (backend, _) => backend,
    }
}

pub(crate) fn what(event: &Event) -> Word {
    match event.kind() {
        EventKind::Transition => {
            let from = event.from_state().word();
            let to = event.to_state().word();
            let tone = match to {
                "OPEN" => Tone::Bad,
                "CLOSED" => Tone::Good,
                _ => Tone::Warn,
            };
            Word::new(format_args!("{from} → {to}"), tone)
        }
        EventKind::Unspecified => Word::new("NOTICE", Tone::Warn),
        kind @ (EventKind::SuspectRequest
        | EventKind::StatusesChanged
        | EventKind::RequestsMoved) => Word::new(kind.word(), Tone::Warn),
        kind => Word::new(words::kind(kind), tone(kind)),
    }
}

fn tone(kind: EventKind) -> Tone {
    match kind {
        EventKind::RampFinished
        | EventKind::TrialSucceeded
        | EventKind::ThrottleEnded
        | EventKind::ShedEnded
        | EventKind::QuotaRecovered
        | EventKind::EndpointHealthy => Tone::Good,
        EventKind::ConfigRefused
        | EventKind::ShadowTrip
        | EventKind::SuspectVantage
        | EventKind::ThrottleSet
        | EventKind::PlanProposed
        | EventKind::QuotaExhausted
        | EventKind::EndpointUnhealthy
        | EventKind::DrillStarted => Tone::Warn,
        EventKind::ShedStarted => Tone::Bad,
        _ => Tone::Plain,
    }
}
