//! One spelling of a file for all readers. Agents of the first release take `20` for a number,
//! and neither `"20"` nor `2e1`; so the file that is sent to them has `20` in all cases.

use std::{borrow::Cow, collections::BTreeMap};

/// Where a value is in the file's text, in bytes; nowhere if it is empty.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Span {
    pub(crate) start: u32,
    pub(crate) end: u32,
}

impl Span {
    /// The text at this place.
    pub(crate) fn of(self, text: &str) -> &str {
        text.get(self.start as usize..self.end as usize)
            .unwrap_or_default()
    }
}

/// Values to be spelled otherwise.
pub(crate) type Respelled = BTreeMap<Span, String>;

/// The text with these values in their new spelling.
pub(crate) fn respell(text: Cow<'_, str>, values: Respelled) -> Cow<'_, str> {
    if values.is_empty() {
        return text;
    }
    let mut out = String::with_capacity(text.len());
    let mut done = 0;
    for (span, value) in values {
        out.push_str(&text[done..span.start as usize]);
        out.push_str(&value);
        done = span.end as usize;
    }
    out.push_str(&text[done..]);
    Cow::Owned(out)
}

/// The text with plain spaces where YAML wants them, for example after a colon.
/// Web pages and word processors put no-break spaces there, which look the same.
/// Those between words stay.
pub(crate) fn plain_spaces(text: &str) -> Cow<'_, str> {
    if !text.contains(is_odd_space) {
        return Cow::Borrowed(text);
    }
    let is_space = |c: char| c == ' ' || is_odd_space(c);
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(start) = rest.find(is_space) {
        let (before, from) = rest.split_at(start);
        let after = from.trim_start_matches(is_space);
        let spaces = &from[..from.len() - after.len()];
        out.push_str(before);
        let opens = out.ends_with(['\n', '\r', ':', ',', '-', '?', '{', '[']) || out.is_empty();
        let closes = after.starts_with(['\n', '\r', ':', ',', '#', '}', ']']) || after.is_empty();
        match opens || closes {
            true => out.extend(spaces.chars().map(|_| ' ')),
            false => out.push_str(spaces),
        }
        rest = after;
    }
    out.push_str(rest);
    Cow::Owned(out)
}

/// Looks like a space and is none to YAML.
pub(crate) fn is_odd_space(c: char) -> bool {
    !c.is_ascii() && c.is_whitespace() && !matches!(c, '\u{85}' | '\u{2028}' | '\u{2029}')
}

/// A character that is invisible, or that looks like one of YAML's.
pub(crate) fn misleading(text: &str) -> Option<char> {
    let zero_width = |c: char| {
        matches!(
            c,
            '\u{AD}' | '\u{200B}'..='\u{200F}' | '\u{2060}' | '\u{FEFF}'
        )
    };
    let looks_like_another =
        |c: char| matches!(c, '“' | '”' | '„' | '‘' | '’' | '\u{FF00}'..='\u{FF65}');
    text.chars().find(|c| {
        !c.is_ascii() && c.is_whitespace()
            || zero_width(*c)
            || looks_like_another(*c)
            || c.is_control() && *c != '\t'
    })
}
