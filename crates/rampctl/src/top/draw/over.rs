//! Draws the overlays of `rampctl top`: the form in which the user overrides or drains a backend,
//! and the help page.

use ratatui::{
    Frame,
    layout::Rect,
    style::Modifier,
    text::Line,
    widgets::{Block, Clear},
};

use super::write;
use crate::{
    style::{Tone, Word},
    top::{
        condition::Shape,
        form::{Form, Input, Step},
        text::line,
    },
    view::Eye,
    wrap::wrap,
};

/// The width of a form in columns, including its border.
const WIDTH: u16 = 76;

const KEYS: [(&str, &str); 10] = [
    ("↑ ↓ j k", "select a backend; also PgUp, PgDn, Home, End"),
    (
        "Enter e",
        "explain the backend's state, and what happens next",
    ),
    (
        "Tab",
        "next page: service, endpoints, routes, agents, events, actions",
    ),
    ("/", "filter the rows of a page by words, such as \"open\""),
    ("o", "temporarily override the selected backend's breaker"),
    ("d", "temporarily drain the selected backend's region"),
    ("u", "undo: clear the selected backend's override or drain"),
    ("?", "show this help"),
    ("q Esc", "go back, or quit from the main page"),
    ("Ctrl-C", "quit immediately"),
];

const FIGURES: &str = "  Rates are averages over the last 10 seconds. The graphs show the request rate and the \
     failure rate over the last 15 minutes. A dot means zero.";

pub(super) fn help(frame: &mut Frame<'_>, area: Rect, eye: Eye) {
    let row = |name: String, meaning: &str, tone| {
        let words = [
            Word::new(format_args!("  {name:9}"), tone),
            Word::plain(meaning),
        ];
        line(&words, eye.colour)
    };
    let title = |text: &str| Line::raw(text.to_owned()).style(Modifier::BOLD);
    let mut lines = vec![title("Keys")];
    lines.extend(KEYS.map(|(key, does)| row(key.to_owned(), does, Tone::Plain)));
    lines.push(title("Symbols"));
    lines.extend(Shape::ALL.map(|shape| row(shape.sign().into(), shape.meaning(), shape.tone())));
    lines.push(title("Statistics"));
    let wrapped = wrap(&[Word::plain(FIGURES)], area.width.into());
    lines.extend(wrapped.iter().map(|words| line(words, eye.colour)));
    lines.push(line(
        &[Word::new("Press any key to go back", Tone::Faint)],
        eye.colour,
    ));
    write(frame, area, lines);
}

pub(super) fn form(frame: &mut Frame<'_>, area: Rect, form: &Form, eye: Eye) {
    let width = area.width.min(WIDTH);
    let lines = content(form, usize::from(width.saturating_sub(4)), eye);
    let height = u16::try_from(lines.len() + 2).unwrap_or(u16::MAX);
    let height = height.min(area.height);
    let rect = Rect {
        x: area.x + (area.width - width) / 2,
        y: area.y + (area.height - height) / 2,
        width,
        height,
    };
    let block = Block::bordered().title(format!(" {} ", form.title()));
    let inside = block.inner(rect);
    frame.render_widget(Clear, rect);
    frame.render_widget(block, rect);
    let inside = Rect {
        x: inside.x + 1,
        width: inside.width.saturating_sub(2),
        ..inside
    };
    write(frame, inside, lines);
}

fn content(form: &Form, width: usize, eye: Eye) -> Vec<Line<'static>> {
    let mut lines = Vec::new();
    let mut add = |word: Word| {
        let wrapped = wrap(&[word], width);
        lines.extend(wrapped.iter().map(|words| line(words, eye.colour)));
    };
    add(Word::plain(form.effect(eye.now)));
    add(Word::default());
    for (at, field) in form.fields.iter().enumerate() {
        let is_here = at == form.at && form.step == Step::Asking;
        let mark = if is_here { '>' } else { ' ' };
        let value = match &field.input {
            Input::Text(text) if is_here => format!("{text}▏"),
            Input::Text(text) => text.clone(),
            Input::Choice(all, at) if is_here => format!("◂ {} ▸", all[*at]),
            Input::Choice(all, at) => all[*at].clone(),
        };
        add(Word::plain(format_args!(
            "{mark} {:12} {value}",
            field.name
        )));
    }
    add(Word::default());
    if !form.error.is_empty() {
        add(Word::new(&form.error, Tone::Bad));
    }
    add(match form.step {
        Step::Asking => Word::new("Enter next  ↑↓ field  ←→ choice  Esc cancel", Tone::Faint),
        Step::Confirming => Word::new(
            format_args!("Press y to {}; any other key goes back", form.does()),
            Tone::Warn,
        ),
        Step::Sent => Word::new("Waiting for the control plane…", Tone::Faint),
    });
    lines
}
