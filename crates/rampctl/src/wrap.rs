//! Wraps long lines of styled text to the terminal's width.

use textwrap::{Options, WordSplitter};

use crate::style::{self, Word};

/// Wraps each line of rendered text to `width` columns, preserving its colours.
pub(crate) fn text(text: &str, width: usize, colour: bool) -> String {
    let mut out = String::new();
    for line in page(text, width) {
        for word in line {
            word.write(&mut out, 0, colour);
        }
        out += "\n";
    }
    out
}

/// Parses rendered text into styled lines, wrapped to `width` columns.
pub(crate) fn page(text: &str, width: usize) -> Vec<Vec<Word>> {
    let lines = text.lines().flat_map(style::lines);
    lines.flat_map(|line| wrap(&line, width)).collect()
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
    let plain: String = line.iter().map(Word::text).collect();
    let text = plain.trim_start();
    // A gap of two spaces marks a table row.
    let second_column = text
        .trim_end()
        .find("  ")
        .map(|gap| text[gap..].trim_start());
    let indent = plain.chars().count() - second_column.unwrap_or(text).chars().count();
    let indent = " ".repeat(if indent <= width / 2 { indent } else { 0 });
    let options = Options::new(width.max(1)).subsequent_indent(&indent);
    let options = options.word_splitter(WordSplitter::NoHyphenation);
    let mut coloured = String::new();
    for word in line {
        word.write(&mut coloured, 0, true);
    }
    style::lines(&textwrap::fill(&coloured, options))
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
    fn a_colour_continues_on_the_next_line() {
        let bad = |text| [Word::new(text, style::Tone::Bad)];
        assert_eq!(wrap(&bad("one two"), 4), [bad("one"), bad("two")]);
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
