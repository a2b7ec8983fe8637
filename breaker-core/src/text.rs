//! Makes text of users safe for logs, terminals and pages.

use std::borrow::Cow;

/// Whether a character breaks a line, commands a terminal or changes the direction of text.
pub fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Spells out unprintable characters: `\n`, `\u{1b}`.
pub fn escape(text: &str) -> Cow<'_, str> {
    replace(text, &[], |c| c.escape_default().to_string())
}

/// As [`escape`], but lines and tabs stay.
pub fn escape_lines(text: &str) -> Cow<'_, str> {
    replace(text, &['\n', '\t'], |c| c.escape_default().to_string())
}

/// Escapes the unprintable characters that JSON allows in its strings. The values stay the same.
pub fn escape_json(json: &str) -> Cow<'_, str> {
    replace(json, &['\n'], |c| format!("\\u{:04x}", u32::from(c)))
}

fn replace<'t>(text: &'t str, kept: &[char], spell: fn(char) -> String) -> Cow<'t, str> {
    let is_replaced = |c: char| is_unprintable(c) && !kept.contains(&c);
    if !text.contains(is_replaced) {
        return Cow::Borrowed(text);
    }
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        match is_replaced(c) {
            true => safe += &spell(c),
            false => safe.push(c),
        }
    }
    Cow::Owned(safe)
}

/// A rate or count without decimals, thousands apart: "12,000".
pub fn whole(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut text = String::new();
    for (at, digit) in digits.char_indices() {
        let left = digits.len() - at;
        if at > 0 && left.is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_breaks_escapes_and_direction_marks_are_spelled_out() {
        let text = "a\n\x1b[2J\u{9b}\u{202e}";
        assert_eq!(escape(text), r"a\n\u{1b}[2J\u{9b}\u{202e}");
        assert_eq!(escape_lines("a\n\rb"), "a\n\\rb");
        assert_eq!(escape_json("\"\u{9b}\u{202e}\"\n"), "\"\\u009b\\u202e\"\n");
    }

    #[test]
    fn every_script_stays_as_it_is() {
        let text = "Störung 障害 תקלה 👩\u{200d}🔧 \"C:\\new\"";
        assert_eq!(escape(text), text);
    }
}
