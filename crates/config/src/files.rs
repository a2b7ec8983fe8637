//! Assembles a configuration from several files, or from a team's files and the active
//! configuration. The result is a single file, because that is what control planes store and send
//! to agents.

mod folder;

use std::collections::{BTreeSet, HashMap};

pub use self::folder::read;
use crate::{
    error::{ConfigErrors, Report, locate},
    fleet,
    model::Fleet,
    owners::classes,
    rewrite,
    spelling::{Span, plain_spaces, respell},
    tree::{self, Entry, Node, Value},
};

/// The file name that messages use for the active configuration.
const ACTIVE: &str = "the active configuration";

/// One unparsed configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct File {
    /// The file's name, used in messages.
    pub name: String,
    /// The file's contents, in YAML or JSON.
    pub text: String,
}

impl File {
    /// Creates a file from its name and contents.
    pub fn new(name: impl Into<String>, text: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            text: text.into(),
        }
    }
}

/// A set of configuration files that have valid syntax, but are not validated yet.
#[derive(Debug, Clone, Default)]
pub struct Files {
    /// The concatenated text of all configuration files. The line numbers and spans in their parsed
    /// trees (`roots`) refer to this text.
    text: String,
    /// The line offset at which each file starts in the concatenated `text`, and the file's name.
    /// Messages use these to name the original file and line.
    starts: Vec<(u64, String)>,
    roots: Vec<Node>,
}

impl Files {
    /// Parses the syntax of the files.
    ///
    /// # Errors
    ///
    /// Returns the error of the first file that is not valid YAML.
    pub fn parse(files: &[File]) -> Result<Self, ConfigErrors> {
        let mut all = Self::default();
        let mut lines = 0;
        for file in files {
            let root = all.add(&file.name, &file.text, lines)?;
            all.roots.push(root);
            lines += file.text.len() as u64 + 1;
        }
        Ok(all)
    }

    /// Parses one configuration file, appends its text to that of the earlier files, and returns
    /// its tree. `lines` is added to the file's line numbers, and must exceed the line numbers of
    /// all earlier files.
    fn add(&mut self, name: &str, text: &str, lines: u64) -> Result<Node, ConfigErrors> {
        let text = plain_spaces(text);
        let mut root = tree::read(&text, name)?;
        shift(&mut root, lines, self.text.len() as u32);
        self.starts.push((lines, name.to_owned()));
        self.text += &text;
        Ok(root)
    }

    /// Returns the teams that own the services in these files. Returns `None` if any file is not a
    /// team file, which is a file that has no `pops` section and gives each of its services an
    /// owner.
    pub fn teams(&self) -> Option<BTreeSet<String>> {
        let is_team = |root: &Node| {
            root.value.get("pops").is_none()
                && (owner(&root.value).is_some()
                    || services(root)
                        .iter()
                        .all(|one| owner(&one.node.value).is_some()))
        };
        Some(self.owners()).filter(|owners| !owners.is_empty() && self.roots.iter().all(is_team))
    }

    fn owners(&self) -> BTreeSet<String> {
        let nodes = self
            .roots
            .iter()
            .flat_map(|root| services(root).iter().map(|one| &one.node).chain([root]));
        nodes
            .filter_map(|node| owner(&node.value))
            .map(str::to_owned)
            .collect()
    }

    /// Returns the owners that are listed under `owners` but have no services in these files. When
    /// the files are applied, those owners' services are kept as they are in the active
    /// configuration.
    pub fn absent_owners(&self) -> BTreeSet<String> {
        let listed = self
            .roots
            .iter()
            .filter_map(|root| root.value.get("owners"))
            .flat_map(Value::entries);
        &listed.map(|entry| entry.key.clone()).collect() - &self.owners()
    }

    /// Returns whether the files are incomplete, and must be merged with the active configuration.
    pub fn are_partial(&self) -> bool {
        self.teams().is_some() || !self.absent_owners().is_empty()
    }

    /// Validates the files as far as possible without the active configuration.
    ///
    /// # Errors
    ///
    /// Returns all errors in the files at once.
    pub fn check(self) -> Result<Fleet, ConfigErrors> {
        self.read(None, self.are_partial()).map(|(fleet, _)| fleet)
    }

    /// Merges the files with the active configuration (`active`). Returns the resulting fleet,
    /// and its text as a single file that every version can parse.
    ///
    /// # Errors
    ///
    /// Returns all errors in the result at once.
    pub fn assemble(mut self, active: Option<&str>) -> Result<(Fleet, String), ConfigErrors> {
        let active = active.filter(|_| self.are_partial());
        let live = active
            .map(|text| self.add(ACTIVE, text, u32::MAX.into()))
            .transpose()?;
        self.read(live, false)
    }

    fn read(&self, live: Option<Node>, is_partial: bool) -> Result<(Fleet, String), ConfigErrors> {
        let source = self.starts.first().map_or("", |(_, name)| name);
        let mut report = Report::new(&self.text, source, false);
        report.is_partial = is_partial;
        self.check_team_keys(&report);
        if let ([root], None) = (&self.roots[..], &live) {
            let (fleet, respelled) = fleet::read_tree(root, report)?;
            return Ok((
                fleet,
                respell(self.text.as_str().into(), respelled).into_owned(),
            ));
        }
        report.files.clone_from(&self.starts);
        let mut parts = Parts::default();
        self.roots.iter().for_each(|root| parts.add(root, &report));
        if let Some(root) = live {
            let mut live = Parts::default();
            live.add(&root, &report);
            parts = self.with_live(parts, live);
        }
        let root = parts.into_root(&report);
        let mut checked = fleet::read_tree(&root, report)?.0;
        checked.warnings = self.with_places(checked.warnings, &root);
        if is_partial {
            return Ok((checked, String::new()));
        }
        let text = rewrite::write(&root.value).unwrap_or_default();
        let (fleet, text) = fleet::read(&text, "the combined files", false)?;
        Ok((
            Fleet {
                warnings: checked.warnings,
                hazards: checked.hazards,
                ..fleet
            },
            text.into_owned(),
        ))
    }

    /// Rejects fleet-wide keys in team files. A team's `defaults`, for example, would apply to all
    /// services.
    fn check_team_keys(&self, report: &Report<'_>) {
        let are_teams = self.teams().is_some();
        let of_teams = self.roots.iter().filter(|root| {
            are_teams || (owner(&root.value).is_some() && root.value.get("pops").is_none())
        });
        for entry in of_teams.flat_map(|root| root.value.entries()) {
            if classes::is_admin_only(&entry.key) {
                report.error(
                    entry.line,
                    &entry.key,
                    "applies to the whole fleet, so a team's file cannot set it: share settings \
                     with a YAML anchor"
                        .to_owned(),
                );
            }
        }
    }

    /// Merges the contents of the submitted files (`own`) with the active configuration (`live`).
    /// Existing services keep their positions, because the earlier service wins when two routes
    /// match a request equally well.
    fn with_live(&self, mut own: Parts, live: Parts) -> Parts {
        let teams = self.teams();
        let absent = self.absent_owners();
        let names = BTreeSet::from_iter(own.services.iter().map(|entry| entry.key.clone()));
        let stays = |entry: &Entry| match (owner(&entry.node.value), &teams) {
            (Some(owner), Some(teams)) => !teams.contains(owner),
            (None, Some(_)) => !names.contains(&entry.key),
            (owner, None) => {
                owner.is_some_and(|owner| absent.contains(owner)) && !names.contains(&entry.key)
            }
        };
        let known = BTreeSet::from_iter(live.services.iter().map(|entry| entry.key.clone()));
        let mut new = std::mem::take(&mut own.services).into_iter().peekable();
        for entry in live.services {
            if stays(&entry) {
                own.services.push(entry);
            } else if names.contains(&entry.key) {
                own.services.extend(std::iter::from_fn(|| {
                    new.next_if(|entry| !known.contains(&entry.key))
                }));
                own.services.extend(new.next());
            }
        }
        own.services.extend(new);
        if teams.is_some() {
            own.sections
                .retain(|entry| live.sections.iter().all(|known| known.key != entry.key));
            own.sections.extend(live.sections);
        }
        own
    }

    /// Prefixes each warning with the name of the file that it is about. Warnings about the already
    /// active configuration are dropped, because they do not concern the submitted files.
    fn with_places(&self, warnings: Vec<String>, root: &Node) -> Vec<String> {
        let placed = warnings.into_iter().filter_map(|warning| {
            let (rest, entries) = warning
                .strip_prefix("services.")
                .map_or((&*warning, root.value.entries()), |rest| {
                    (rest, services(root))
                });
            let about = entries.iter().find(|entry| {
                rest.strip_prefix(&entry.key)
                    .is_some_and(|rest| rest.starts_with(['.', ' ', ':']))
            });
            match about.and_then(|entry| locate(&self.starts, entry.line)) {
                Some((ACTIVE, _)) => None,
                Some((file, _)) => Some(format!("{file}: {warning}")),
                None => Some(warning),
            }
        });
        placed.collect()
    }
}

/// The contents of one or more files, separated into services (each with its owner) and the other
/// top-level sections.
#[derive(Default)]
struct Parts {
    sections: Vec<Entry>,
    services: Vec<Entry>,
}

impl Parts {
    fn add(&mut self, root: &Node, report: &Report<'_>) {
        let inner = root
            .value
            .entries()
            .iter()
            .filter(|entry| entry.key == "services");
        for (key, node) in inner
            .map(|entry| ("services", &entry.node))
            .chain([("", root)])
        {
            if !matches!(node.value, Value::Map(_) | Value::Null) {
                report.error(
                    node.line,
                    key,
                    "is not a mapping: use keys with values, one per line".to_owned(),
                );
            }
        }
        let of_file = root
            .value
            .entries()
            .iter()
            .find(|entry| entry.key == "owner");
        for entry in root
            .value
            .entries()
            .iter()
            .filter(|entry| entry.key != "owner" && !entry.key.starts_with("x-"))
        {
            if entry.key != "services" {
                self.sections.push(entry.clone());
                continue;
            }
            for mut service in entry.node.value.entries().iter().cloned() {
                if service.node.value.get("owner").is_none()
                    && let Value::Map(keys) = &mut service.node.value
                {
                    keys.splice(..0, of_file.cloned());
                }
                self.services.push(service);
            }
        }
    }

    fn into_root(mut self, report: &Report<'_>) -> Node {
        for (entries, prefix) in [(&mut self.sections, ""), (&mut self.services, "services.")] {
            let mut seen = HashMap::new();
            entries.retain(|entry| {
                let other = seen.insert(entry.key.clone(), entry.line);
                if let Some(other) = other {
                    report.error(
                        entry.line.min(other),
                        &format!("{prefix}{}", entry.key),
                        format!("is also given at {}", report.line(entry.line.max(other))),
                    );
                }
                other.is_none()
            });
        }
        let mut value = Value::Map(self.sections);
        if !self.services.is_empty() {
            value.push("services", Value::Map(self.services));
        }
        Node {
            line: 0,
            span: Span::default(),
            value,
        }
    }
}

fn services(root: &Node) -> &[Entry] {
    root.value.get("services").map_or(&[], Value::entries)
}

fn owner(of: &Value) -> Option<&str> {
    match of.get("owner")? {
        Value::Text(owner) => Some(owner),
        _ => None,
    }
}

/// Adds `lines` to every line number and `bytes` to every span in a file's parsed tree, so that
/// they stay correct when the file's text is appended to other files.
fn shift(node: &mut Node, lines: u64, bytes: u32) {
    let shifted = |line: u64, span: Span| {
        (
            line + lines,
            Span {
                start: span.start + bytes,
                end: span.end + bytes,
            },
        )
    };
    (node.line, node.span) = shifted(node.line, node.span);
    if let Value::List(items) = &mut node.value {
        items.iter_mut().for_each(|item| shift(item, lines, bytes));
    }
    for entry in node.value.entries_mut() {
        (entry.line, entry.span) = shifted(entry.line, entry.span);
        shift(&mut entry.node, lines, bytes);
    }
}
