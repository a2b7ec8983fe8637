//! Helpers for reading the parsed YAML tree key by key. Errors are recorded instead of returned, so
//! that all of them are reported and not only the first.

use crate::spelling::misleading_note;
use std::{collections::HashSet, fmt};

use fleet_rules::text::escape;

use crate::{
    error::Report,
    secrets,
    spelling::{Span, misleading},
    tree::{Entry, Node, Value},
};

/// A value in a configuration file, together with its location, so that errors about the value can
/// name its key and line.
#[derive(Clone)]
pub(crate) struct At<'a> {
    /// The path of the value's key, such as `services.payments.breaker`.
    pub(crate) path: String,
    /// The line number that messages give for the value. For a mapping or list, this is the line of
    /// its key.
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

    /// Formats this location for use in a message about another key, such as
    /// `services.pay.routes[0] (line 7)`.
    pub(crate) fn location(&self) -> String {
        format!("{} ({})", self.path, self.report.line(self.line))
    }

    /// Reports an error at this location.
    pub(crate) fn error(&self, message: impl fmt::Display) {
        self.report
            .error(self.line, &self.path, message.to_string());
    }

    /// Reports an error saying that the value is not of the expected kind, and returns `None`.
    /// `what` names that kind, such as "a feature", and `allowed` describes the valid values.
    pub(crate) fn refuse<T>(
        &self,
        what: impl fmt::Display,
        allowed: impl fmt::Display,
    ) -> Option<T> {
        let hint = match self.value {
            Value::Text(text) if looks_like_number(text) && text.starts_with('0') => {
                ", without a leading zero"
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

    /// Formats the value for a message. Numbers appear as they were typed, and secrets are not
    /// shown.
    pub(crate) fn shown(&self) -> String {
        let typed = self.span.of(self.report.text).trim();
        match self.value {
            // Do not quote the file's text in the message, because the user may have passed a file
            // with a secret token by mistake.
            Value::Text(_) if self.path.is_empty() => "the file".to_owned(),
            Value::Text(_) | Value::Integer(_) | Value::Float(_)
                if secrets::may_be_secret_at(&self.path) =>
            {
                "the value".to_owned()
            }
            Value::Text(text) if typed == text && looks_like_number(text) => typed.to_owned(),
            Value::Integer(_) | Value::Float(_) if looks_like_number(typed) => typed.to_owned(),
            value => value.to_string(),
        }
    }

    /// Records that this value's text must be replaced with `value`, an equivalent spelling that
    /// older Rampmeter versions can parse.
    pub(crate) fn respell(&self, value: impl fmt::Display) {
        self.report.respell(self.span, value.to_string());
    }

    /// Reports a warning about this value.
    pub(crate) fn warn(&self, message: impl fmt::Display) {
        self.report.warn(format!("{}: {message}", self.path));
    }

    /// Reports a mistake of a route that can open a door. A new file is rejected for it, and a stored file
    /// gets a warning. `id` identifies the mistake within its service, wherever the route is listed.
    pub(crate) fn hazard(&self, id: impl fmt::Debug, message: impl fmt::Display) {
        let (routes, _) = self.path.rsplit_once('[').unwrap_or((&self.path, ""));
        let id = format!("{routes} {id:?}");
        self.report
            .hazard(id, self.line, &self.path, message.to_string());
        self.warn(message);
    }

    /// Returns this value as a mapping, or reports an error. A null value counts as an empty
    /// mapping.
    pub(crate) fn fields(&self) -> Option<Fields<'a>> {
        match self.value {
            Value::Map(entries) => Some(Fields::new(self.clone(), entries)),
            Value::Null => Some(Fields::new(self.clone(), &[])),
            _ => self.refuse("a mapping", "use keys with values, one per line"),
        }
    }

    /// Returns the items of this list, or reports an error if the value is not a list.
    pub(crate) fn items(&self) -> Option<Vec<At<'a>>> {
        let Value::List(items) = self.value else {
            return self.refuse(
                "a list",
                "use [..., ...], or one item per line after a dash",
            );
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

    /// Returns the keys and values of this mapping, including empty values. Unlike
    /// [`fields`](Self::fields), this reports no errors, and returns nothing for other values.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&'a str, At<'a>)> {
        let entries = self.value.entries().iter();
        entries.map(|entry| (entry.key.as_str(), child(self, entry)))
    }

    /// Returns the value of `key` in this mapping, without reporting errors.
    pub(crate) fn find(&self, key: &str) -> Option<At<'a>> {
        let entry = self.value.entries().iter().find(|entry| entry.key == key)?;
        Some(child(self, entry))
    }

    /// Returns whether this value is an empty list or mapping.
    pub(crate) fn is_empty(&self) -> bool {
        match self.value {
            Value::List(items) => items.is_empty(),
            Value::Map(entries) => entries.is_empty(),
            _ => false,
        }
    }

    /// Returns whether `text` is a placeholder such as `<hidden>`, and reports an error if so. Users with
    /// the viewer role get a copy of the fleet file in which this placeholder replaces each secret,
    /// and such a copy must not be applied.
    pub(crate) fn is_hidden(&self, text: &str) -> bool {
        let is_hidden = secrets::is_placeholder(text) && !self.report.lenient;
        if is_hidden {
            self.error("the secret is hidden in this copy of the file: read the file as an admin");
        }
        is_hidden
    }

    /// Returns this value as a string, or reports an error.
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

fn looks_like_number(text: &str) -> bool {
    let part = |byte: u8| byte.is_ascii_alphanumeric() || b"+-._".contains(&byte);
    let digit = text.trim_start_matches(['+', '-', '.']).as_bytes().first();
    text.len() <= 40 && digit.is_some_and(u8::is_ascii_digit) && text.bytes().all(part)
}

/// A mapping that is being parsed. It tracks which keys the parser has looked up, so that the
/// remaining keys can be reported as unknown.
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

    /// Returns the value of `key` unless it is absent or null, and marks the key as known.
    pub(crate) fn get(&mut self, key: &'static str) -> Option<At<'a>> {
        self.known.push(key);
        let entry = self.entries.iter().find(|entry| entry.key == key)?;
        let given = entry.node.value != Value::Null;
        given.then(|| child(&self.at, entry))
    }

    /// Returns whether `key` is written, even without a value.
    pub(crate) fn has(&self, key: &str) -> bool {
        self.entries.iter().any(|entry| entry.key == key)
    }

    /// Returns whether `key` is written with a value.
    pub(crate) fn is_set(&self, key: &str) -> bool {
        self.entries
            .iter()
            .any(|entry| entry.key == key && entry.node.value != Value::Null)
    }

    /// Parses the value of `key`. Returns `None` if it is absent or invalid.
    pub(crate) fn optional<T>(
        &mut self,
        key: &'static str,
        parse: impl FnOnce(&At<'a>) -> Option<T>,
    ) -> Option<T> {
        parse(&self.get(key)?)
    }

    /// Records that `key` must be rewritten to its former name `older`, so that older Rampmeter
    /// versions can parse the file. Reports an error if the mapping uses both names.
    pub(crate) fn respell_key(&self, key: &str, older: &str) {
        let entry = self.entries.iter().find(|entry| entry.key == key);
        let has_older = self.entries.iter().any(|entry| entry.key == older);
        match entry {
            Some(entry) if has_older => {
                child(&self.at, entry).error(format_args!(
                    "{older} is the older name of this key: give only {key}"
                ));
            }
            // If the key is quoted, quote its replacement too, because the file may be JSON.
            Some(entry) if entry.span.of(self.at.report.text).starts_with('"') => {
                self.at.report.respell(entry.span, format!("{older:?}"));
            }
            Some(entry) => self.at.report.respell(entry.span, older.to_owned()),
            None => {}
        }
    }

    /// Reports an error if `key` is present. Used for keys that are valid only in another section.
    pub(crate) fn forbid(&mut self, key: &str, why: &str) {
        let Some(index) = self.entries.iter().position(|entry| entry.key == key) else {
            return;
        };
        let entry = self.entries.remove(index);
        let at = child(&self.at, entry);
        at.report.error(entry.line, &at.path, why.to_owned());
    }

    /// Returns every key with its value, for mappings whose keys are user-chosen names.
    pub(crate) fn named(self) -> impl Iterator<Item = (&'a str, At<'a>)> {
        let Self { at, entries, .. } = self;
        entries
            .into_iter()
            .map(move |entry| (entry.key.as_str(), child(&at, entry)))
    }

    /// Skips the keys that start with `x-`, which exist only to define YAML anchors.
    pub(crate) fn skip_extensions(&mut self) {
        self.entries.retain(|entry| !entry.key.starts_with("x-"));
    }

    /// Ends the parsing of this mapping, and reports every key that the parser did not look up as
    /// unknown.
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
                "unknown key: a comma ends a value here, so write numbers without commas, such \
                 as 0.5 or 1000"
                    .to_owned()
            }
            Some(known) => format!("unknown key: did you mean {known:?}?"),
            None => format!("unknown key: allowed are {}", self.known.join(", ")),
        };
        if at.report.lenient {
            at.report.warn(format!("{}: {message}", at.path));
        } else {
            at.report.error(entry.line, &at.path, message);
        }
    }
}

fn child<'a>(parent: &At<'a>, entry: &'a Entry) -> At<'a> {
    let key = secrets::shown_key(&parent.path, entry);
    let key: String = escape(key).chars().take(80).collect();
    let path = if parent.path.is_empty() {
        key
    } else {
        format!("{}.{key}", parent.path)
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

/// Returns the known key that `key` is most likely a misspelling of.
fn nearest<'k>(key: &str, known: &[&'k str]) -> Option<&'k str> {
    // First look for a key that differs only in case or punctuation, such as `openDuration` or
    // `OPEN-DURATION`.
    let letters = |key: &str| {
        let letters = key.chars().filter(char::is_ascii_alphanumeric);
        letters.collect::<String>().to_ascii_lowercase()
    };
    if let Some(same) = known.iter().find(|known| letters(known) == letters(key)) {
        return Some(same);
    }
    // Treat a known key as the intended one if it is within an edit distance of a third of the
    // typed key's length. Cap the distance at four, so that a very long key is not matched with an
    // unrelated one.
    let limit = (key.len() / 3).clamp(1, 4);
    let close = |known: &&'k str| Some((distance(key, known, limit)?, *known));
    known.iter().filter_map(close).min().map(|(_, known)| known)
}

/// Returns the Levenshtein distance between `a` and `b`, if it is at most `limit`.
fn distance(a: &str, b: &str, limit: usize) -> Option<usize> {
    if a.len().abs_diff(b.len()) > limit {
        return None;
    }
    Some(strsim::levenshtein(a, b)).filter(|found| *found <= limit)
}
