//! Converts rampctl's styled text into ratatui lines, so that `top` can reuse the output of other
//! commands.

use ratatui::{
    style::{Color, Modifier, Style},
    text::{Line, Span},
};

use crate::style::{Tone, Word};

/// Returns the ratatui style for a tone, matching the colours of rampctl's tables. If colour is
/// off, bold and dim still apply.
pub(super) fn style_of(tone: Tone, colour: bool) -> Style {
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
    Span::styled(word.text().to_owned(), style_of(word.tone(), colour))
}

pub(super) fn line(words: &[Word], colour: bool) -> Line<'static> {
    words.iter().map(|word| span(word, colour)).collect()
}
