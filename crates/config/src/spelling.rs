//! Normalises how values are written, such as `"20"` or `2e1` to `20`. The stored digests of fleet
//! files are hashes of this text, so a change here would make an old file on disk look new.

use std::{borrow::Cow, collections::BTreeMap};

/// The byte range of a value in the file's text. An empty span means that the location is unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Span {
    pub(crate) start: u32,
    pub(crate) end: u32,
}

impl Span {
    /// Returns the part of `text` that the span covers.
    pub(crate) fn of(self, text: &str) -> &str {
        text.get(self.start as usize..self.end as usize)
            .unwrap_or_default()
    }
}

/// Maps the location of each value in the fleet file that needs normalising to its replacement
/// text, such as `20` for `2e1`.
pub(crate) type Respelled = BTreeMap<Span, String>;

/// Returns the fleet file `text` with each span in `values` replaced by its normalised spelling.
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

/// Replaces Unicode spaces with ASCII spaces where YAML syntax needs them, for example after a
/// colon. Text copied from web pages and word processors often has no-break spaces there. Spaces
/// between words are left unchanged.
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
        if opens || closes {
            out.extend(spaces.chars().map(|_| ' '));
        } else {
            out.push_str(spaces);
        }
        rest = after;
    }
    out.push_str(rest);
    Cow::Owned(out)
}

/// Returns whether `c` is a Unicode space, such as the no-break space, that looks like an ordinary
/// space but is not whitespace in YAML.
pub(crate) fn is_odd_space(c: char) -> bool {
    !c.is_ascii() && c.is_whitespace() && !matches!(c, '\u{85}' | '\u{2028}' | '\u{2029}')
}

/// Returns the first character in `text` that is invisible or only resembles YAML punctuation, such
/// as a curly quotation mark, so that an error message can point it out.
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

/// Returns a note to append to an error if `text` contains an invisible or lookalike character, or
/// else an empty string.
pub(crate) fn misleading_note(text: &str) -> String {
    let is_unseen = |c: &char| !matches!(c, '\r' | '\n');
    misleading(text)
        .filter(is_unseen)
        .map_or_else(String::new, |c| {
            let code = u32::from(c);
            format!(
                "; the text contains the character U+{code:04X}, which is invisible or looks like \
             another character: retype it"
            )
        })
}
