//! Wraps long lines of styled text to the terminal's width.

use crate::style::{self, Tone, Word};

/// Wraps each line of rendered text to `width` columns, preserving its colours.
pub(crate) fn text(text: &str, width: usize, colour: bool) -> String {
    let mut out = String::new();
    for line in text
        .lines()
        .flat_map(|line| wrap(&style::words(line), width))
    {
        for word in line {
            word.write(&mut out, 0, colour);
        }
        out += "\n";
    }
    out
}

/// Wraps a line like [`wrap`], but returns at most `most` lines. Truncated text ends with an
/// ellipsis.
pub(crate) fn cut(line: &[Word], width: usize, most: usize) -> Vec<Vec<Word>> {
    let mut lines = wrap(line, width);
    if lines.len() > most {
        lines = wrap(line, width.saturating_sub(1));
        lines.truncate(most);
        if let Some(last) = lines.last_mut() {
            last.push(Word::plain("…"));
        }
    }
    lines
}

/// Wraps a line at spaces to fit `width` columns. In a table row, continuation lines are indented
/// to the row's second column, so that the table stays readable. In other text, continuation lines
/// keep the original line's indent.
pub(crate) fn wrap(line: &[Word], width: usize) -> Vec<Vec<Word>> {
    let chars = line
        .iter()
        .flat_map(|word| word.text().chars().map(|char| (char, word.tone())));
    let chars: Vec<_> = chars.collect();
    let mut rest = chars.as_slice();
    let indent = hanging(rest).filter(|column| *column <= width / 2);
    let indent = vec![(' ', Tone::Plain); indent.unwrap_or_default()];
    let mut lines = Vec::new();
    let mut start = [].as_slice();
    loop {
        let room = width.saturating_sub(start.len()).max(1);
        if rest.len() <= room {
            lines.push(words(start.iter().chain(rest)));
            return lines;
        }
        let space = rest[..=room].iter().rposition(|(char, _)| *char == ' ');
        // Do not break within leading spaces, which would produce a blank line.
        let is_text = |at: &usize| rest[..*at].iter().any(|(char, _)| *char != ' ');
        let end = space.filter(is_text).unwrap_or(room);
        lines.push(words(start.iter().chain(&rest[..end])));
        let skipped = rest[end..].iter().take_while(|(char, _)| *char == ' ');
        rest = &rest[end + skipped.count()..];
        start = &indent;
    }
}

/// Returns the indent for the continuation lines of a wrapped `line`. A gap of two spaces marks a
/// table row, and the indent is then the start of the second column. Without such a gap, the indent
/// is the position of the first non-space character.
fn hanging(line: &[(char, Tone)]) -> Option<usize> {
    let is_space = |at: usize| line.get(at).is_some_and(|(char, _)| *char == ' ');
    let text = (0..line.len()).find(|at| !is_space(*at))?;
    let gap = (text..line.len()).find(|at| is_space(*at) && is_space(at + 1));
    let column = gap.and_then(|gap| (gap..line.len()).find(|at| !is_space(*at)));
    Some(column.unwrap_or(text))
}

fn words<'a>(chars: impl Iterator<Item = &'a (char, Tone)>) -> Vec<Word> {
    let mut all: Vec<(String, Tone)> = Vec::new();
    for (char, tone) in chars {
        match all.last_mut().filter(|(_, last)| last == tone) {
            Some((text, _)) => text.push(*char),
            None => all.push((char.to_string(), *tone)),
        }
    }
    let words = all.into_iter().map(|(text, tone)| Word::new(text, tone));
    words.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_that_is_cut_says_so() {
        let line = [Word::plain("one two three")];
        assert_eq!(cut(&line, 8, 1), [["one two", "…"].map(Word::plain)]);
        assert_eq!(cut(&line, 13, 1), [line]);
    }

    #[test]
    fn long_lines_go_on_below_their_second_column() {
        for (line, width, expected) in [
            ("short", 9, &["short"][..]),
            ("one two three", 8, &["one two", "three"]),
            ("one two three", 7, &["one two", "three"]),
            ("unbroken", 5, &["unbro", "ken"]),
            (
                "why   it failed and failed",
                18,
                &["why   it failed", "      and failed"],
            ),
            ("   so it is", 8, &["   so it", "   is"]),
            ("", 5, &[""]),
        ] {
            let lines = wrap(&[Word::plain(line)], width);
            let text = |line: &Vec<Word>| line.iter().map(Word::text).collect::<String>();
            let lines: Vec<_> = lines.iter().map(text).collect();
            assert_eq!(lines, expected, "{line:?} in {width}");
        }
    }
}
