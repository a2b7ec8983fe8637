//! Edits a fleet file as a YAML tree and serialises it again. The order of keys is preserved, but
//! comments and anchors are lost.

use serde::{Serialize, Serializer};
use serde_saphyr::DoubleQuoted;

use crate::{
    spelling::{Span, is_odd_space, plain_spaces},
    tree::{self, Entry, Node, Value},
};

/// Returns the fleet file `text` with the services in `names` copied into it from the fleet file
/// `other`. Returns `None` if `other` lacks one of those services.
pub fn with_services_of(text: &str, other: &str, names: &[&str]) -> Option<String> {
    let mut file = read(text)?;
    let other = read(other)?;
    for name in names {
        let service = other.get("services")?.get(name)?.clone();
        file.get_mut("services")?.push(name, service);
    }
    write(&file)
}

/// Parses a fleet file into a YAML tree. Top-level keys that start with `x-` are dropped, because
/// they serve only to define YAML anchors.
pub(crate) fn read(text: &str) -> Option<Value> {
    let mut file = tree::read(&plain_spaces(text), "").ok()?.value;
    if let Value::Map(entries) = &mut file {
        entries.retain(|entry| !entry.key.starts_with("x-"));
    }
    Some(file)
}

/// Serialises a tree so that parsing the text gives the same keys and values back. Unicode spaces
/// such as the no-break space are written as escapes within double quotes, because they could
/// otherwise be replaced with ASCII spaces before parsing (see [`plain_spaces`]).
pub(crate) fn write(file: &Value) -> Option<String> {
    if has_key_with_odd_space(file) {
        // A key with a Unicode space must be quoted, which the YAML writer cannot be told to do.
        // Write JSON instead, which quotes every key and is valid YAML.
        let json = serde_json::to_string_pretty(file).ok()?;
        return Some(escape(&json, |c| ('\u{7f}'..='\u{ffff}').contains(&c)));
    }
    Some(escape(&serde_saphyr::to_string(file).ok()?, is_odd_space))
}

fn has_key_with_odd_space(value: &Value) -> bool {
    let in_entry = |entry: &Entry| {
        entry.key.contains(is_odd_space) || has_key_with_odd_space(&entry.node.value)
    };
    value.entries().iter().any(in_entry)
        || value
            .items()
            .iter()
            .any(|item| has_key_with_odd_space(&item.value))
}

/// Replaces each character for which `is_selected` returns true with a `\uXXXX` escape. Such
/// characters must occur only within double-quoted strings, because YAML does not decode escapes
/// elsewhere.
fn escape(text: &str, is_selected: impl Fn(char) -> bool) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_selected(c) {
            escaped += &format!("\\u{:04X}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

impl Value {
    /// Returns the entries of a mapping, or an empty slice for any other value.
    pub(crate) fn entries(&self) -> &[Entry] {
        match self {
            Self::Map(entries) => entries,
            _ => &[],
        }
    }

    pub(crate) fn entries_mut(&mut self) -> &mut [Entry] {
        match self {
            Self::Map(entries) => entries,
            _ => &mut [],
        }
    }

    /// Returns the items of a list, or an empty slice for any other value.
    pub(crate) fn items(&self) -> &[Node] {
        match self {
            Self::List(items) => items,
            _ => &[],
        }
    }

    pub(crate) fn is_null(&self) -> bool {
        *self == Self::Null
    }

    /// Removes a key from a mapping.
    pub(crate) fn remove(&mut self, key: &str) {
        if let Self::Map(entries) = self {
            entries.retain(|entry| entry.key != key);
        }
    }

    /// Returns the items of a list that are strings.
    pub(crate) fn texts(&self) -> impl Iterator<Item = &str> {
        self.items().iter().filter_map(|item| match &item.value {
            Self::Text(text) => Some(text.as_str()),
            _ => None,
        })
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Self> {
        let entry = self.entries().iter().find(|entry| entry.key == key)?;
        Some(&entry.node.value)
    }

    pub(crate) fn get_mut(&mut self, key: &str) -> Option<&mut Self> {
        let entry = self
            .entries_mut()
            .iter_mut()
            .find(|entry| entry.key == key)?;
        Some(&mut entry.node.value)
    }

    /// Adds a key to a mapping.
    pub(crate) fn push(&mut self, key: &str, value: Self) {
        if let Self::Map(entries) = self {
            let key = key.to_owned();
            let line = 0;
            let span = Span::default();
            let node = Node { line, span, value };
            entries.push(Entry {
                key,
                line,
                span,
                node,
            });
        }
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => out.serialize_unit(),
            Self::Bool(value) => out.serialize_bool(*value),
            Self::Integer(value) => out.serialize_i128(*value),
            Self::Float(value) => out.serialize_f64(*value),
            Self::Text(text) if text.contains(is_odd_space) => DoubleQuoted(text).serialize(out),
            Self::Text(text) => out.serialize_str(text),
            Self::List(items) => out.collect_seq(items.iter().map(|item| &item.value)),
            Self::Map(entries) => {
                out.collect_map(entries.iter().map(|entry| (&entry.key, &entry.node.value)))
            }
        }
    }
}
