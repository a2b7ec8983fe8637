//! Reading the tree key by key, so that every mistake is reported and not only
//! the first.

use std::{collections::HashSet, fmt};

use breaker_core::text::escape;

use crate::{
    error::Report,
    secrets,
    spelling::{Span, misleading},
    tree::{Entry, Node, Value},
};

/// A value at a place in the file.
#[derive(Clone)]
pub(crate) struct At<'a> {
    /// `services.payments.breaker`.
    pub(crate) path: String,
    /// Where the value is; the key's line for a mapping or list.
    pub(crate) line: u64,
    pub(crate) value: &'a Value,
    pub(crate) report: &'a Report<'a>,
    pub(crate) span: Span,
}

impl<'a> At<'a> {
    pub(crate) fn root(node: &'a Node, report: &'a Report<'a>) -> Self {
        Self {
            path: String::new(),
            line: node.line,
            value: &node.value,
            report,
            span: node.span,
        }
    }

    /// For messages about another place: `services.pay.routes[0] (line 7)`.
    pub(crate) fn place(&self) -> String {
        format!("{} ({})", self.path, self.report.line(self.line))
    }

    /// Reports an error here.
    pub(crate) fn error(&self, message: impl fmt::Display) {
        self.report
            .error(self.line, &self.path, message.to_string());
    }

    /// Reports that the value is not `what`; `allowed` describes valid ones.
    pub(crate) fn refuse<T>(
        &self,
        what: impl fmt::Display,
        allowed: impl fmt::Display,
    ) -> Option<T> {
        let hint = match self.value {
            Value::Text(text) if looks_like_number(text) && text.starts_with('0') => {
                ", without a zero in front"
            }
            Value::Text(text) if looks_like_number(text) && text.contains('_') => ", without _",
            _ => "",
        };
        let character = match self.value {
            Value::Text(text) => misleading_note(text),
            _ => String::new(),
        };
        self.error(format_args!(
            "{} is not {what}: {allowed}{hint}{character}",
            self.shown()
        ));
        None
    }

    /// The value for messages: numbers as they were typed.
    pub(crate) fn shown(&self) -> String {
        let typed = self.span.of(self.report.text).trim();
        match self.value {
            // A token's file may have been given by mistake.
            Value::Text(_) if self.path.is_empty() => "the file".to_owned(),
            Value::Text(_) | Value::Integer(_) | Value::Float(_)
                if secrets::may_be_secret_at(&self.path) =>
            {
                "it".to_owned()
            }
            Value::Text(text) if typed == text && looks_like_number(text) => typed.to_owned(),
            Value::Integer(_) | Value::Float(_) if looks_like_number(typed) => typed.to_owned(),
            value => value.to_string(),
        }
    }

    /// Sets the spelling of this value for older readers.
    pub(crate) fn respell(&self, value: impl fmt::Display) {
        self.report.respell(self.span, value.to_string());
    }

    /// Warns about the value here.
    pub(crate) fn warn(&self, message: impl fmt::Display) {
        self.report.warn(format!("{}: {message}", self.path));
    }

    /// The mapping here; nothing at all counts as an empty one.
    pub(crate) fn fields(&self) -> Option<Fields<'a>> {
        match self.value {
            Value::Map(entries) => Some(Fields::new(self.clone(), entries)),
            Value::Null => Some(Fields::new(self.clone(), &[])),
            _ => self.refuse("a mapping", "use keys with values, one a line"),
        }
    }

    /// The list here.
    pub(crate) fn items(&self) -> Option<Vec<At<'a>>> {
        let Value::List(items) = self.value else {
            return self.refuse("a list", "use [..., ...], or one item a line after a dash");
        };
        let item = |(index, node): (usize, &'a Node)| At {
            path: format!("{}[{index}]", self.path),
            line: node.line,
            value: &node.value,
            report: self.report,
            span: node.span,
        };
        Some(items.iter().enumerate().map(item).collect())
    }

    /// Nothing is in the list or mapping here.
    pub(crate) fn is_empty(&self) -> bool {
        match self.value {
            Value::List(items) => items.is_empty(),
            Value::Map(entries) => entries.is_empty(),
            _ => false,
        }
    }

    /// Reports a secret that a viewer's copy of the file lacks, and returns whether `text` is one.
    pub(crate) fn is_hidden(&self, text: &str) -> bool {
        let is_hidden = text.starts_with(secrets::HIDDEN) && !self.report.lenient;
        if is_hidden {
            self.error("the secret is hidden in this copy of the file: read the file as an admin");
        }
        is_hidden
    }

    /// The text here.
    pub(crate) fn text(&self) -> Option<&'a str> {
        match self.value {
            Value::Text(text) => {
                crate::slips::variable(self, text);
                Some(text)
            }
            Value::Bool(_) | Value::Integer(_) | Value::Float(_) => {
                self.refuse("text", "put it in quotation marks")
            }
            Value::Null | Value::List(_) | Value::Map(_) => self.refuse("text", "use one word"),
        }
    }
}

/// A note on a character that looks like another, for an error about `text`; or nothing.
pub(crate) fn misleading_note(text: &str) -> String {
    let is_unseen = |c: &char| !matches!(c, '\r' | '\n');
    misleading(text).filter(is_unseen).map_or_else(String::new, |c| {
        let code = u32::from(c);
        format!("; it has the character U+{code:04X}, which looks like another or like none: type it anew")
    })
}

fn looks_like_number(text: &str) -> bool {
    let part = |byte: u8| byte.is_ascii_alphanumeric() || b"+-._".contains(&byte);
    let digit = text.trim_start_matches(['+', '-', '.']).as_bytes().first();
    text.len() <= 40 && digit.is_some_and(u8::is_ascii_digit) && text.bytes().all(part)
}

/// The keys of a mapping that are still to be read.
pub(crate) struct Fields<'a> {
    pub(crate) at: At<'a>,
    entries: Vec<&'a Entry>,
    known: Vec<&'static str>,
}

impl<'a> Fields<'a> {
    fn new(at: At<'a>, all: &'a [Entry]) -> Self {
        let mut seen = HashSet::new();
        let mut entries = Vec::new();
        for entry in all {
            if seen.insert(entry.key.as_str()) {
                entries.push(entry);
            } else {
                let at = child(&at, entry);
                at.report
                    .error(entry.line, &at.path, "the key is given twice".to_owned());
            }
        }
        Self {
            at,
            entries,
            known: Vec::new(),
        }
    }

    /// The value of a key that this version knows.
    pub(crate) fn get(&mut self, key: &'static str) -> Option<At<'a>> {
        self.known.push(key);
        let entry = self.entries.iter().find(|entry| entry.key == key)?;
        let given = entry.node.value != Value::Null;
        given.then(|| child(&self.at, entry))
    }

    /// Reads a key into `into`, which keeps its value if the key is absent or
    /// wrong. Whether the key was there.
    pub(crate) fn read<T>(
        &mut self,
        key: &'static str,
        into: &mut T,
        parse: impl FnOnce(&At<'a>) -> Option<T>,
    ) -> bool {
        let Some(at) = self.get(key) else {
            return false;
        };
        if let Some(value) = parse(&at) {
            *into = value;
        }
        true
    }

    /// The value of a key; `None` if it is absent or wrong.
    pub(crate) fn optional<T>(
        &mut self,
        key: &'static str,
        parse: impl FnOnce(&At<'a>) -> Option<T>,
    ) -> Option<T> {
        parse(&self.get(key)?)
    }

    /// The same, with an error if it is absent.
    pub(crate) fn required<T>(
        &mut self,
        key: &'static str,
        example: &str,
        parse: impl FnOnce(&At<'a>) -> Option<T>,
    ) -> Option<T> {
        let at = self.get(key);
        if at.is_none() {
            self.at.error(format_args!(
                "{key} is missing: give it, for example {example}"
            ));
        }
        parse(&at?)
    }

    /// Sets the spelling of a key for older readers.
    pub(crate) fn respell_key(&self, key: &str, older: &str) {
        let entry = self.entries.iter().find(|entry| entry.key == key);
        let has_older = self.entries.iter().any(|entry| entry.key == older);
        match entry {
            Some(entry) if has_older => {
                child(&self.at, entry)
                    .error(format_args!("{older} is its older name: give only {key}"));
            }
            // In quotes, as the file may be JSON.
            Some(entry) if entry.span.of(self.at.report.text).starts_with('"') => {
                self.at.report.respell(entry.span, format!("{older:?}"));
            }
            Some(entry) => self.at.report.respell(entry.span, older.to_owned()),
            None => {}
        }
    }

    /// Refuses a key that is known elsewhere.
    pub(crate) fn forbid(&mut self, key: &str, why: &str) {
        let Some(index) = self.entries.iter().position(|entry| entry.key == key) else {
            return;
        };
        let entry = self.entries.remove(index);
        let at = child(&self.at, entry);
        at.report.error(entry.line, &at.path, why.to_owned());
    }

    /// Every key with its value, where the keys are names.
    pub(crate) fn named(self) -> impl Iterator<Item = (&'a str, At<'a>)> {
        let Self { at, entries, .. } = self;
        entries
            .into_iter()
            .map(move |entry| (entry.key.as_str(), child(&at, entry)))
    }

    /// Skips the keys that begin with `x-`: they hold anchors for reuse.
    pub(crate) fn skip_extensions(&mut self) {
        self.entries.retain(|entry| !entry.key.starts_with("x-"));
    }

    /// Reports the keys that no reader has used.
    pub(crate) fn finish(self) {
        for entry in &self.entries {
            if !self.known.contains(&entry.key.as_str()) {
                self.unknown(entry);
            }
        }
    }

    fn unknown(&self, entry: &Entry) {
        let at = child(&self.at, entry);
        let key = entry.key.as_str();
        let (start, _) = key.split_once([':', '=']).unwrap_or_default();
        let is_digits = key.bytes().all(|byte| byte.is_ascii_digit());
        let message = match nearest(key, &self.known) {
            _ if misleading(key).is_some() => format!("unknown key{}", misleading_note(key)),
            _ if self.known.contains(&start) => {
                format!("unknown key: write \"{start}: \", with a space after the colon")
            }
            _ if is_digits && entry.node.value == Value::Null => {
                "unknown key: a comma ends a value here: write 0.5, and 1000 without one".to_owned()
            }
            Some(known) => format!("unknown key: did you mean {known:?}?"),
            None => format!("unknown key: allowed are {}", self.known.join(", ")),
        };
        match at.report.lenient {
            true => at.report.warn(format!("{}: {message}", at.path)),
            false => at.report.error(entry.line, &at.path, message),
        }
    }
}

fn child<'a>(parent: &At<'a>, entry: &'a Entry) -> At<'a> {
    let key = secrets::shown_key(&parent.path, entry);
    let key: String = escape(key).chars().take(80).collect();
    let path = match parent.path.is_empty() {
        true => key,
        false => format!("{}.{key}", parent.path),
    };
    let line = match entry.node.value {
        Value::List(_) | Value::Map(_) | Value::Null => entry.line,
        _ => entry.node.line,
    };
    At {
        path,
        line,
        value: &entry.node.value,
        report: parent.report,
        span: entry.node.span,
    }
}

/// The known key that `key` was probably meant to be.
fn nearest<'k>(key: &str, known: &[&'k str]) -> Option<&'k str> {
    // openDuration, OPEN-DURATION.
    let letters = |key: &str| {
        let letters = key.chars().filter(char::is_ascii_alphanumeric);
        letters.collect::<String>().to_ascii_lowercase()
    };
    if let Some(same) = known.iter().find(|known| letters(known) == letters(key)) {
        return Some(same);
    }
    // A third of the letters may be wrong; a key of a novel's length is none.
    let limit = (key.len() / 3).clamp(1, 4);
    let close = |known: &&'k str| Some((distance(key, known, limit)?, *known));
    known.iter().filter_map(close).min().map(|(_, known)| known)
}

/// Levenshtein distance, if it is at most `limit`.
fn distance(a: &str, b: &str, limit: usize) -> Option<usize> {
    if a.len().abs_diff(b.len()) > limit {
        return None;
    }
    Some(strsim::levenshtein(a, b)).filter(|found| *found <= limit)
}
