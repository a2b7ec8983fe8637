//! rampctl's words as lines of a screen.

use ratatui::{
    style::{Color, Modifier, Style},
    text::{Line, Span},
};

use crate::{
    style::{self, Tone, Word},
    wrap::wrap,
};

/// The same as in tables. Without colour, brightness stays.
pub(super) fn look(tone: Tone, colour: bool) -> Style {
    let plain = Style::new();
    match (tone, colour) {
        (Tone::Plain, _) => plain,
        (Tone::Faint, _) => plain.add_modifier(Modifier::DIM),
        (Tone::Bad, true) => plain.fg(Color::Red).add_modifier(Modifier::BOLD),
        (Tone::Bad, false) => plain.add_modifier(Modifier::BOLD),
        (Tone::Good, true) => plain.fg(Color::Green),
        (Tone::Warn, true) => plain.fg(Color::Yellow),
        (Tone::Good | Tone::Warn, false) => plain,
    }
}

pub(super) fn span(word: &Word, colour: bool) -> Span<'static> {
    Span::styled(word.text().to_owned(), look(word.tone(), colour))
}

pub(super) fn line(words: &[Word], colour: bool) -> Line<'static> {
    words.iter().map(|word| span(word, colour)).collect()
}

/// Text as a view printed it, in lines of this width at most.
pub(super) fn page(text: &str, width: usize) -> Vec<Vec<Word>> {
    let lines = text.lines().map(style::words);
    lines.flat_map(|line| wrap(&line, width)).collect()
}
