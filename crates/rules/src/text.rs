//! Escapes user-supplied text so that it is safe to show in logs, terminals and web pages.

use std::{borrow::Cow, fmt::Display};

/// The number of names that [`some_of`] lists.
const LISTED: usize = 3;

/// Returns whether a character is a line break, a terminal control character, or a text direction
/// mark.
pub fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces unprintable characters with escape sequences such as `\n` and `\u{1b}`.
pub fn escape(text: &str) -> Cow<'_, str> {
    replace(text, &[], |c| c.escape_default().to_string())
}

/// Escapes like [`escape`], but keeps newlines and tabs.
pub fn escape_lines(text: &str) -> Cow<'_, str> {
    replace(text, &['\n', '\t'], |c| c.escape_default().to_string())
}

/// Replaces the unprintable characters that JSON allows inside strings with `\u` escapes, so that
/// the text is safe to show in a terminal. The JSON still decodes to the same values.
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
        if is_replaced(c) {
            safe += &spell(c);
        } else {
            safe.push(c);
        }
    }
    Cow::Owned(safe)
}

/// Formats a length of time with a precision that suits it, for example "90 s" or "3 h 5 min".
pub fn span(span: std::time::Duration) -> String {
    match span.as_secs() {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Formats a number without decimals and with thousands separators, for example "12,000".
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

/// Lists the first few of `names` and counts the rest, as in "a, b, c and 12 more".
pub fn some_of(names: impl IntoIterator<Item = impl Display>) -> String {
    let mut names = names.into_iter();
    let first = names.by_ref().take(LISTED).map(|name| name.to_string());
    let first = Vec::from_iter(first).join(", ");
    match names.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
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
