//! Parses `request_headers` and `response_headers`, which set, add and remove headers.

use std::{collections::BTreeSet, path::PathBuf};

use crate::{
    diff::{Shown, branch, leaf},
    keys::kind::{Kind, custom, file, header, section},
    read::At,
    tree::Value,
    values::{field_name, header_name},
};

/// The maximum length of a header value, in bytes.
const MAX_VALUE_BYTES: usize = 16 << 10;

/// The maximum number of headers that `request_headers` or `response_headers` may list under `set`.
/// The same limit applies to `add`.
const MAX_FIELDS: usize = 100;

/// The headers that control message framing or apply to a single connection. A fleet file may not
/// change them.
const FRAMING: [&str; 9] = [
    "connection",
    "content-length",
    "expect",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

section! {
    /// The headers to set, add and remove in a request or response. Names are in lower case, and each
    /// name appears only once.
    #[derive(Debug, Clone, PartialEq, Eq, Hash)]
    pub struct HeaderChanges(s, k, are_secret: bool) {
        set: Vec<(String, FieldValue)> = Vec::new() => named_values(are_secret), NeedsGrant,
            "The headers to set, replacing any existing headers of the same name. Each value is a string, or `{file: \
             PATH}` to read it from a file on each agent's host.";
        add: Vec<(String, FieldValue)> = Vec::new() => named_values(are_secret), NeedsGrant,
            "The headers to add after any existing headers of the same name.";
        remove: Vec<String> = Vec::new() => header(changeable_name).list().shown_if_set(), Confined,
            "The names of the headers to remove.";
    }
    after(fields) {
        let mut seen = BTreeSet::new();
        if let Some(name) = s.names().find(|name| !seen.insert(*name)) {
            fields.at.error(format_args!(
                "{name} is given twice: a header can only be set, added or removed once, and case does not matter in names"
            ));
        }
    }
}

/// The value of a header that is set or added.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum FieldValue {
    /// A literal value from the fleet file.
    Text(String),
    /// The path of a one-line file on each agent's host, from which the header value is read.
    File(PathBuf),
}

impl HeaderChanges {
    /// Returns whether no header is set, added or removed.
    pub fn is_empty(&self) -> bool {
        self.names().next().is_none()
    }

    /// Merges these changes with `over`, which takes precedence where both change the same header.
    #[must_use]
    pub fn with(&self, over: &Self) -> Self {
        let is_kept = |name: &String| !over.names().any(|other| other == name);
        let merged = |own: &[(String, FieldValue)], other: &[(String, FieldValue)]| {
            let kept = own.iter().filter(|(name, _)| is_kept(name));
            kept.chain(other).cloned().collect()
        };
        let removed = self.remove.iter().filter(|name| is_kept(name));
        Self {
            set: merged(&self.set, &over.set),
            add: merged(&self.add, &over.add),
            remove: removed.chain(&over.remove).cloned().collect(),
        }
    }

    /// Returns the files from which header values are read.
    pub fn files(&self) -> impl Iterator<Item = &PathBuf> {
        let values = self.set.iter().chain(&self.add);
        values.filter_map(|(_, value)| match value {
            FieldValue::File(path) => Some(path),
            FieldValue::Text(_) => None,
        })
    }

    fn names(&self) -> impl Iterator<Item = &String> {
        let written = self.set.iter().chain(&self.add).map(|(name, _)| name);
        written.chain(&self.remove)
    }
}

/// Reads a header value from a one-line file, trimming surrounding whitespace. Errors never include
/// the file's contents, which may be secret.
///
/// # Errors
///
/// Fails if the file cannot be read, or does not contain a valid header value.
pub fn read_value(path: &std::path::Path) -> Result<String, String> {
    let failed = |why: &dyn std::fmt::Display| format!("{} {why}", path.display());
    let unreadable = |error: std::io::Error| failed(&format_args!("cannot be read: {error}"));
    let text = bounded_files::read_to_string(path, MAX_VALUE_BYTES as u64).map_err(unreadable)?;
    match text.trim() {
        "" => Err(failed(&"is empty")),
        line if is_value(line) => Ok(line.to_owned()),
        _ => Err(failed(&"must have one line of printable ASCII")),
    }
}

/// The kind of `request_headers` and `response_headers`.
pub(crate) fn changes<'k>(are_secret: bool) -> Kind<'k, HeaderChanges> {
    section("header_changes", move |changes, k| {
        HeaderChanges::keys(changes, k, are_secret);
    })
}

fn named_values<'k>(are_secret: bool) -> Kind<'k, Vec<(String, FieldValue)>> {
    custom(with_values, r#""type": "object", "maxProperties": 100"#).shown(move |fields| {
        Some(branch(fields.iter().map(|(name, value)| match value {
            FieldValue::Text(text) if are_secret => (name, Shown::Secret(text.clone())),
            FieldValue::Text(text) => (name, leaf(text)),
            FieldValue::File(path) => (name, branch([("file", leaf(path.display()))])),
        })))
    })
}

/// Parses the name of a header that a fleet file is allowed to set, add or remove.
pub(crate) fn changeable_name(at: &At<'_>) -> Option<String> {
    changeable(at, header_name(at)?)
}

/// Parses a header name in `fallback.harmless_headers`, and rejects wildcards and headers that
/// carry credentials.
pub(crate) fn harmless_name(at: &At<'_>) -> Option<String> {
    let name = header_name(at)?;
    match name.as_str() {
        "authorization" | "cookie" | "proxy-authorization" => at.refuse(
            "a harmless header",
            "it carries credentials; let the backend mark shared responses with Cache-Control: public",
        ),
        _ if name.contains('*') => at.refuse("a full header name", "list each header, because wildcards are not supported"),
        _ => {
            crate::slips::harmless_header(at, &name);
            Some(name)
        }
    }
}

fn changeable(at: &At<'_>, name: String) -> Option<String> {
    match name.as_str() {
        "host" => at.error("host cannot be changed here: use host_header"),
        name if FRAMING.contains(&name) => {
            at.error(format_args!(
                "{name} is managed by the gateway: leave it out"
            ));
        }
        _ => return Some(name),
    }
    None
}

fn with_values(at: &At<'_>) -> Option<Vec<(String, FieldValue)>> {
    let entries = Vec::from_iter(at.fields()?.named());
    if entries.len() > MAX_FIELDS {
        at.error(format_args!(
            "{} headers: use {MAX_FIELDS} at most",
            entries.len()
        ));
        return None;
    }
    let field = |(name, at): &(&str, At<'_>)| {
        let name = field_name(name, at).and_then(|name| changeable(at, name));
        name.zip(value(at))
    };
    Some(entries.iter().filter_map(field).collect())
}

table! {
    fn from_file(s: PathBuf, k) {
        file, in *s => file().required("give it, for example file: /run/secrets/key"), NeedsGrant,
            "A file on each agent's host with the header's value.";
    }
}

fn value(at: &At<'_>) -> Option<FieldValue> {
    if let Value::Map(_) = at.value {
        return section("file", from_file).parse(at).map(FieldValue::File);
    }
    text_value(at)
        .inspect(|text| crate::slips::proxy_variable(at, text))
        .map(FieldValue::Text)
}

/// Parses a header value that is written directly in the fleet file.
pub(crate) fn text_value(at: &At<'_>) -> Option<String> {
    if at.value.is_null() {
        at.error("the value is missing: write NAME: VALUE, and put a value that contains a comma in quotation marks");
        return None;
    }
    let text = at.text().filter(|text| !at.is_hidden(text))?;
    let allowed = match text {
        _ if text.contains(['\r', '\n']) => "remove the line break",
        _ if text.len() > MAX_VALUE_BYTES => "use 16 KiB at most",
        _ if !is_value(text) => "use printable ASCII without leading or trailing spaces",
        _ => return Some(text.to_owned()),
    };
    at.refuse("a header value", allowed)
}

fn is_value(text: &str) -> bool {
    text.bytes().all(|byte| matches!(byte, b' '..=b'~')) && text.trim() == text
}
