//! Merges fleet files that are already parsed. A control plane combines the same few files many
//! times while rollouts run side by side, and reading YAML costs far more than merging it.

use std::sync::Arc;

use super::{Merged, by_key, is_forbidden, is_same, normalise};
use crate::{
    error::Report,
    fleet,
    model::Fleet,
    rewrite,
    spelling::plain_spaces,
    tree::{self, Node, Value},
};

/// A valid fleet file, in a form that can be merged.
#[derive(Debug)]
pub struct Document {
    root: Node,
    fleet: Arc<Fleet>,
}

/// The change from one fleet file to another.
#[derive(Debug)]
pub struct Edit {
    /// The files before and after the change. To save memory, unchanged services are left empty.
    trees: [Value; 2],
    fleets: [Arc<Fleet>; 2],
}

/// Why an edit does not produce a new file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotApplied {
    /// The file already has everything that the edit changes.
    Contained,
    /// The file has changed the same keys, or the result is invalid or exceeds a team's permissions.
    Conflict,
}

impl Document {
    /// Parses a file as [`Fleet::parse_lenient`] does. Returns `None` if the file is invalid.
    pub fn parse(text: &str) -> Option<Self> {
        let text = plain_spaces(text);
        let mut root = tree::read(&text, "").ok()?;
        let fleet = validate(&root, &text)?;
        normalise(&mut root.value);
        Some(Self { root, fleet })
    }

    /// Returns the file's contents.
    pub fn fleet(&self) -> &Arc<Fleet> {
        &self.fleet
    }

    /// Returns the file as text, without its comments.
    pub fn write(&self) -> Option<String> {
        rewrite::write(&self.root.value)
    }

    /// Applies an edit that was made to another version of this file.
    ///
    /// # Errors
    ///
    /// Fails where [`merge`](super::merge) would fail, report a conflict or take nothing.
    pub fn apply(&self, edit: &Edit) -> Result<Self, NotApplied> {
        let mut root = self.root.clone();
        let merged = Merged::of_trees(&edit.trees[0], &mut root.value, &edit.trees[1]);
        if !merged.conflicts.is_empty() {
            return Err(NotApplied::Conflict);
        }
        if merged.taken.is_empty() {
            return Err(NotApplied::Contained);
        }
        let fleet = validate(&root, "").ok_or(NotApplied::Conflict)?;
        if is_forbidden(&edit.fleets[0], [&self.fleet, &edit.fleets[1]], &fleet) {
            return Err(NotApplied::Conflict);
        }
        Ok(Self { root, fleet })
    }
}

/// Validates a tree. Only the wording of messages depends on its `text`.
fn validate(root: &Node, text: &str) -> Option<Arc<Fleet>> {
    let (fleet, _) = fleet::read_tree(root, Report::new(text, "", true)).ok()?;
    Some(Arc::new(fleet))
}

impl Edit {
    /// Returns the change from `before` to `after`.
    pub fn between(before: &Document, after: &Document) -> Self {
        let trees = [(before, after), (after, before)].map(|(own, other)| {
            let others = by_key(other.root.value.get("services").unwrap_or(&Value::Null));
            let mut tree = own.root.value.clone();
            let services = tree.get_mut("services").into_iter();
            for entry in services.flat_map(Value::entries_mut) {
                let other = others.get(entry.key.as_str()).copied();
                if is_same(Some(&entry.node.value), other) {
                    entry.node.value = Value::Null;
                }
            }
            tree
        });
        Self {
            trees,
            fleets: [before.fleet.clone(), after.fleet.clone()],
        }
    }

    /// Returns the contents of the file before the change.
    pub fn base(&self) -> &Arc<Fleet> {
        &self.fleets[0]
    }
}
