//! `request_headers` and `response_headers`: fields to set, add and remove.

use std::{collections::BTreeSet, path::PathBuf};

use crate::{
    diff::{Shown, branch, leaf, list},
    read::At,
    routes::field_name,
    tree::Value,
    values::{self, file, header_name},
};

/// Longest value.
const MAX_VALUE_BYTES: usize = 16 << 10;

/// Most fields under `set`, and under `add`.
const MAX_FIELDS: usize = 100;

/// Fields that frame a message or belong to one connection.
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

/// Changes of a header. Names are in lower case, and each has one change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct HeaderChanges {
    /// Each replaces all fields of its name.
    pub set: Vec<(String, FieldValue)>,
    /// Each goes behind the fields of its name.
    pub add: Vec<(String, FieldValue)>,
    /// Names to remove.
    pub remove: Vec<String>,
}

/// The value of a field that is set or added.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum FieldValue {
    /// This text.
    Text(String),
    /// The one line of this file on each agent's host.
    File(PathBuf),
}

impl HeaderChanges {
    /// Whether it changes nothing.
    pub fn is_empty(&self) -> bool {
        self.names().next().is_none()
    }

    /// These changes and those of `over`, which win where both have a name.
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

    /// The files that its values are in.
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

    /// `are_secret`: its texts are hidden.
    pub(crate) fn show(&self, are_secret: bool) -> Shown {
        let fields = |fields: &[(String, FieldValue)]| {
            branch(fields.iter().map(|(name, value)| match value {
                FieldValue::Text(text) if are_secret => (name, Shown::Secret(text.clone())),
                FieldValue::Text(text) => (name, leaf(text)),
                FieldValue::File(path) => (name, branch([("file", leaf(path.display()))])),
            }))
        };
        let removed = (!self.remove.is_empty()).then(|| ("remove", leaf(list(&self.remove))));
        let written = [("set", fields(&self.set)), ("add", fields(&self.add))];
        branch(written.into_iter().chain(removed))
    }
}

/// The value that a file has: its one line, without spaces around it. The error does not repeat the file's text.
///
/// # Errors
/// The file cannot be read, or its text is no value of a header field.
pub fn read_value(path: &std::path::Path) -> Result<String, String> {
    let failed = |why: &dyn std::fmt::Display| format!("{} {why}", path.display());
    let unreadable = |error: std::io::Error| failed(&format_args!("cannot be read: {error}"));
    let text = small_file::read_to_string(path, MAX_VALUE_BYTES as u64).map_err(unreadable)?;
    match text.trim() {
        "" => Err(failed(&"is empty")),
        line if is_value(line) => Ok(line.to_owned()),
        _ => Err(failed(&"must have one line of printable ASCII")),
    }
}

pub(crate) fn read(at: &At<'_>) -> Option<HeaderChanges> {
    let (mut fields, mut changes) = (at.fields()?, HeaderChanges::default());
    fields.read("set", &mut changes.set, with_values);
    fields.read("add", &mut changes.add, with_values);
    fields.read("remove", &mut changes.remove, |at| {
        values::list(at, changeable_name)
    });
    fields.finish();
    let mut seen = BTreeSet::new();
    if let Some(name) = changes.names().find(|name| !seen.insert(*name)) {
        at.error(format_args!(
            "{name} is given twice: a field is set, added or removed, and case does not matter in names"
        ));
    }
    Some(changes)
}

/// The name of a field that a fleet file may write or remove.
pub(crate) fn changeable_name(at: &At<'_>) -> Option<String> {
    changeable(at, header_name(at)?)
}

/// A name in `fallback.harmless_headers`.
pub(crate) fn harmless_name(at: &At<'_>) -> Option<String> {
    let name = header_name(at)?;
    match name.as_str() {
        "authorization" | "cookie" | "proxy-authorization" => at.refuse(
            "a harmless header",
            "it carries credentials; let the backend mark shared responses with Cache-Control: public",
        ),
        _ if name.contains('*') => at.refuse("a header's full name", "list each header, because wildcards are not supported"),
        _ => Some(name),
    }
}

fn changeable(at: &At<'_>, name: String) -> Option<String> {
    match name.as_str() {
        "host" => at.error("host has a key of its own: use host_header"),
        name if FRAMING.contains(&name) => {
            at.error(format_args!(
                "{name} is the gateway's to write: leave it out"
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
            "{} fields: use {MAX_FIELDS} at most",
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

fn value(at: &At<'_>) -> Option<FieldValue> {
    if let Value::Map(_) = at.value {
        let mut fields = at.fields()?;
        let path = fields.required("file", "file: /run/secrets/key", file);
        fields.finish();
        return path.map(FieldValue::File);
    }
    text_value(at)
        .inspect(|text| crate::slips::proxy_variable(at, text))
        .map(FieldValue::Text)
}

/// A field's value that the file has itself.
pub(crate) fn text_value(at: &At<'_>) -> Option<String> {
    if at.value.is_null() {
        at.error("the value is missing: write NAME: VALUE, and put a value that contains a comma in quotation marks");
        return None;
    }
    let text = at.text().filter(|text| !at.is_hidden(text))?;
    let allowed = match text {
        _ if text.contains(['\r', '\n']) => "it has a line break; write it on one line",
        _ if text.len() > MAX_VALUE_BYTES => "use 16 KiB at most",
        _ if !is_value(text) => "use printable ASCII without outer spaces",
        _ => return Some(text.to_owned()),
    };
    at.refuse("a header field's value", allowed)
}

fn is_value(text: &str) -> bool {
    text.bytes().all(|byte| matches!(byte, b' '..=b'~')) && text.trim() == text
}
