//! Defines styled text, which is coloured on a terminal and plain elsewhere.

use std::fmt;

/// The severity of a piece of text, which determines its colour.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Tone {
    /// Normal text, without colour.
    #[default]
    Plain,
    /// A healthy state, shown in green.
    Good,
    /// A degraded or transitional state, shown in yellow.
    Warn,
    /// A problem that needs urgent attention, shown in bold red.
    Bad,
    /// Secondary text such as headings, shown dimmed.
    Faint,
}

impl Tone {
    /// Returns the tone's ANSI style code, or `None` for plain text.
    fn code(self) -> Option<&'static str> {
        match self {
            Self::Plain => None,
            Self::Good => Some("32"),
            Self::Warn => Some("33"),
            Self::Bad => Some("1;31"),
            Self::Faint => Some("2"),
        }
    }
}

/// A piece of text with a tone, which determines its colour. Control characters in the text are
/// replaced, so that external text such as reasons and versions cannot send commands to the
/// terminal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Word {
    text: String,
    tone: Tone,
}

impl Word {
    pub(crate) fn new(text: impl fmt::Display, tone: Tone) -> Self {
        let text = text.to_string();
        Self {
            text: text
                .chars()
                .map(|c| {
                    if fleet_rules::text::is_unprintable(c) {
                        '�'
                    } else {
                        c
                    }
                })
                .collect(),
            tone,
        }
    }

    pub(crate) fn plain(text: impl fmt::Display) -> Self {
        Self::new(text, Tone::Plain)
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    pub(crate) fn tone(&self) -> Tone {
        self.tone
    }

    /// Returns the text's width in terminal columns, counting one column per character. This
    /// approximation keeps tables aligned, because names are ASCII and free text appears only in a
    /// table's last column.
    pub(crate) fn width(&self) -> usize {
        self.text.chars().count()
    }

    /// Appends the text to `out`, padded with spaces to `width` columns.
    pub(crate) fn write(&self, out: &mut String, width: usize, colour: bool) {
        match self.tone.code().filter(|_| colour && !self.text.is_empty()) {
            Some(code) => *out += &format!("\x1b[{code}m{}\x1b[0m", self.text),
            None => *out += &self.text,
        }
        out.extend(std::iter::repeat_n(' ', width.saturating_sub(self.width())));
    }
}

/// Parses text with ANSI colour codes, as written by [`Word::write`], back into lines of styled pieces.
pub(crate) fn lines(text: &str) -> Vec<Vec<Word>> {
    let tones = [Tone::Good, Tone::Warn, Tone::Bad, Tone::Faint];
    let mut tone = Tone::Plain;
    let words = |line: &str| {
        let mut parts = line.split("\x1b[");
        let mut words = Vec::from_iter(parts.next().map(|text| Word::new(text, tone)));
        for (code, text) in parts.filter_map(|part| part.split_once('m')) {
            let known = tones.into_iter().find(|tone| tone.code() == Some(code));
            tone = known.unwrap_or_default();
            words.push(Word::new(text, tone));
        }
        words.retain(|word| !word.text.is_empty());
        words
    };
    text.split('\n').map(words).collect()
}

impl<T: fmt::Display> From<T> for Word {
    fn from(text: T) -> Self {
        Self::plain(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_written_line_reads_as_the_same_words() {
        let all = [
            Word::plain("a "),
            Word::new("OPEN", Tone::Bad),
            Word::plain(" b "),
            Word::new("c\x1b[2J", Tone::Faint),
        ];
        let mut line = String::new();
        for word in &all {
            word.write(&mut line, 0, true);
        }
        assert_eq!(lines(&line), [all]);
    }
}
