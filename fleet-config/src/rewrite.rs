//! Edits a fleet file as a YAML tree and serialises it again. The order of keys is preserved, but
//! comments and anchors are lost.

use serde::{Serialize, Serializer};

use crate::{
    spelling::{Span, plain_spaces},
    tree::{self, Entry, Node, Value},
};

/// Copies the services `names` from the fleet file `other` into the fleet file `text`. Returns
/// `None` if one of them is missing.
pub fn with_services_of(text: &str, other: &str, names: &[&str]) -> Option<String> {
    let (mut file, other) = (read(text)?, read(other)?);
    for name in names {
        let service = other.get("services")?.get(name)?.clone();
        file.get_mut("services")?.push(name, service);
    }
    write(&file)
}

/// Parses a file into a tree, dropping the `x-` keys that only define anchors.
pub(crate) fn read(text: &str) -> Option<Value> {
    let mut file = tree::read(&plain_spaces(text), "").ok()?.value;
    if let Value::Map(entries) = &mut file {
        entries.retain(|entry| !entry.key.starts_with("x-"));
    }
    Some(file)
}

pub(crate) fn write(file: &Value) -> Option<String> {
    serde_saphyr::to_string(file).ok()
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
            let (key, line, span) = (key.to_owned(), 0, Span::default());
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
            Self::Text(text) => out.serialize_str(text),
            Self::List(items) => out.collect_seq(items.iter().map(|item| &item.value)),
            Self::Map(entries) => {
                out.collect_map(entries.iter().map(|entry| (&entry.key, &entry.node.value)))
            }
        }
    }
}
