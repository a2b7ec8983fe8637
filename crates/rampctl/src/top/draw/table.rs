//! Draws the table of backends in `rampctl top`, with their statistics and graphs.

use rampmeter_api::v1::Backend;
use ratatui::{layout::Rect, style::Modifier, text::Line};

use crate::{
    style::{Tone, Word},
    top::{
        condition::Condition,
        fleet::{Fleet, Highest},
        text::line,
    },
    view::{Eye, backends, graph::bar},
    words,
};

/// The minimum and maximum width, in terminal columns, of the request graph and of the failure
/// graph in a backend's row.
const GRAPH: std::ops::RangeInclusive<usize> = 5..=30;

/// The terminal width, in columns, at or above which the table has a NOTE column.
const NOTED: usize = 140;

/// The number of terminal columns reserved for the statistics in a backend's row. Long backend
/// names are truncated to leave this much space.
const FIGURES: usize = 48;

type Row<'a> = (&'a Backend, Condition);

/// Returns the heading and the visible rows of the table, scrolled so that the selected backend is
/// in view.
pub(super) fn rows(
    fleet: &Fleet,
    rows: &[Row<'_>],
    chosen: usize,
    rect: Rect,
    eye: Eye,
) -> Vec<Line<'static>> {
    let width = usize::from(rect.width);
    let room = usize::from(rect.height).saturating_sub(1);
    let top = chosen.saturating_sub(room / 2);
    let top = top.min(rows.len().saturating_sub(room));
    let shown: Vec<_> = rows.iter().skip(top).take(room).collect();
    let headings = ["  BACKEND", "STATE", "ADMISSION", "REQ/S", "FAILING", "P99"];
    let mut table = vec![headings.map(|text| Word::new(text, Tone::Faint))];
    table.extend(shown.iter().map(|(backend, is)| cells(backend, *is)));

    let widest = |column: usize| table.iter().map(|row| row[column].width()).max();
    let mut widths: [usize; 6] = std::array::from_fn(|column| widest(column).unwrap_or(0) + 1);
    // Size the name column for all rows, including hidden ones, so that its width does not change
    // while scrolling.
    let names = rows.iter().map(|(one, _)| one.name.chars().count() + 3);
    widths[0] = names.max().unwrap_or(0).max(widths[0]);
    widths[0] = widths[0].min(width.saturating_sub(FIGURES).max(12));
    let rest = width.saturating_sub(widths.iter().sum());
    let is_noted = width >= NOTED;
    let graph = if is_noted { rest / 4 } else { rest / 2 };
    let graph = graph.saturating_sub(1).min(*GRAPH.end());
    let graph = if graph < *GRAPH.start() { 0 } else { graph };

    let mut lines = Vec::with_capacity(table.len());
    for (at, cells) in table.iter().enumerate() {
        let mut words: Vec<_> = cells
            .iter()
            .zip(widths)
            .map(|(cell, width)| fit(cell, width))
            .collect();
        let backend = at.checked_sub(1).and_then(|at| shown.get(at));
        match backend {
            None if graph > 0 => {
                let titles = ["REQUESTS 15m", "FAILING 15m"];
                let short = ["REQ 15m", "ERR 15m"];
                let titles = if graph > 11 { titles } else { short };
                let titles = titles.map(|text| fit(&Word::new(text, Tone::Faint), graph + 1));
                words.extend(titles);
            }
            Some((backend, _)) if graph > 0 => {
                words.extend(graphs(&fleet.past(&backend.name, graph, eye.now)));
            }
            _ => {}
        }
        if is_noted {
            words.push(match backend {
                None => Word::new("NOTE", Tone::Faint),
                Some((backend, _)) => {
                    backends::note_with_outage(backend, &fleet.outages, eye).into()
                }
            });
        }
        let line = line(&words, eye.colour);
        lines.push(if at == chosen + 1 - top && !rows.is_empty() {
            line.style(Modifier::REVERSED)
        } else {
            line
        });
    }
    if rows.is_empty() {
        lines.push(Line::raw("  No backends match."));
    }
    lines
}

fn cells(backend: &Backend, is: Condition) -> [Word; 6] {
    let traffic = backend.traffic.unwrap_or_default();
    [
        Word::plain(format_args!("  {}", backend.name)),
        is.badge(),
        backends::admission(backend),
        words::rate(traffic.requests_per_second).into(),
        backends::failing(&traffic),
        words::wire_duration(traffic.latency_p99).into(),
    ]
}

/// Pads or truncates `word` to `width` columns, including a trailing space.
pub(super) fn fit(word: &Word, width: usize) -> Word {
    let room = width.saturating_sub(1);
    let text = if word.width() > room {
        word.text()
            .chars()
            .take(room.saturating_sub(1))
            .chain(['…'])
            .collect()
    } else {
        word.text().to_owned()
    };
    Word::new(format_args!("{text:width$}"), word.tone())
}

/// Returns a backend's two graphs: the request rate, scaled to its peak, and the failure rate,
/// scaled to 100 %.
fn graphs(past: &[Highest]) -> [Word; 4] {
    let most = past.iter().flatten().map(|(requests, _)| *requests);
    let most = most.fold(0.0, f64::max);
    let requests = past
        .iter()
        .map(|part| part.map(|(requests, _)| requests / most));
    let failing = past.iter().map(|part| part.map(|(_, failing)| failing));
    let gap = || Word::plain(" ");
    let is_well = past.iter().flatten().all(|(_, failing)| *failing == 0.0);
    let tone = if is_well { Tone::Plain } else { Tone::Bad };
    let requests = requests.map(bar).collect::<String>();
    let failing = failing.map(bar).collect::<String>();
    [requests.into(), gap(), Word::new(failing, tone), gap()]
}
