//! Keeps a fleet file's secrets out of diffs, messages and API responses.
//!
//! The values of `health_check.headers`, `role_check.headers` and `request_headers` are secrets, which
//! only admins get. A route's paths, and the values of its `headers` and `query` conditions, are private:
//! its owner sees them too. Text that is logged or stored names a route by its
//! [title](crate::model::RouteEntry::title) instead.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, HashMap},
};

use crate::{
    model::Fleet,
    rewrite,
    tree::{Entry, Value},
};

/// Whose routes a reader may see.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Sight {
    /// The reader is an admin.
    All,
    /// The reader has a role in these teams.
    Owners(BTreeSet<String>),
}

impl Sight {
    /// The sight for text that every viewer can read.
    pub const PUBLIC: Self = Self::Owners(BTreeSet::new());

    /// Returns whether the reader may see the routes of a service with this owner.
    pub fn includes(&self, owner: Option<&str>) -> bool {
        match self {
            Self::All => true,
            Self::Owners(teams) => owner.is_some_and(|owner| teams.contains(owner)),
        }
    }
}

/// The placeholder that is shown instead of a private path. It is valid wherever a path is.
const HIDDEN_PATH: &str = "/(hidden)";

/// The keys of a route, and of its `redirect`, whose values are paths.
pub(crate) const PATH_KEYS: [&str; 5] = [
    "path",
    "path_prefix",
    "path_regex",
    "path_rewrite",
    "prefix_rewrite",
];

/// Returns whether `text` stands for a value that the reader of a file may not see.
pub fn is_placeholder(text: &str) -> bool {
    text.starts_with(HIDDEN) || text.starts_with(HIDDEN_PATH)
}

/// Returns the placeholder for the value at a key path, if that value is a private part of a route.
fn placeholder_at(path: &str) -> Option<&'static str> {
    let (_, below) = path.split_once(".routes[")?.1.split_once("].")?;
    if PATH_KEYS.contains(&below.trim_start_matches("redirect.")) {
        Some(HIDDEN_PATH)
    } else {
        let is_private =
            below.starts_with("headers.") || below.starts_with("query.") || below == "respond.body";
        is_private.then_some(HIDDEN)
    }
}

/// The placeholder that is shown instead of a secret.
pub(crate) const HIDDEN: &str = "<hidden>";

/// The fleet file key under which health check headers are configured. All values under this key
/// are treated as secrets.
pub const PROBE_HEADERS: &str = "health_check.headers";

/// Substrings of header and query parameter names that suggest a credential. Such a condition's value is
/// hidden from its owner too. Stored route keys depend on this list, so it must not change.
const SECRET_NAMES: [&str; 9] = [
    "auth",
    "cookie",
    "credential",
    "key",
    "pass",
    "secret",
    "session",
    "signature",
    "token",
];

fn names_check_headers(text: &str) -> bool {
    text.contains(PROBE_HEADERS) || text.contains("role_check.headers")
}

fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_NAMES.iter().any(|part| name.contains(part))
}

/// Returns the text to display for a route's condition on the header or query parameter `name`:
/// either `value`, or a placeholder if `name` suggests that the value is a secret.
pub fn shown<'v>(name: &str, value: &'v str) -> &'v str {
    if is_secret_name(name) { HIDDEN } else { value }
}

/// Returns whether the value at a key path, such as `defaults.health_check.headers.cookie`, is a
/// secret.
pub(crate) fn is_secret_at(path: &str) -> bool {
    let of_route = path
        .split_once("].headers.")
        .or(path.split_once("].query."));
    let is_value = |key: &str| !key.starts_with(".remove") && !key.ends_with(".file");
    path.split_once(".request_headers")
        .is_some_and(|(_, key)| is_value(key))
        || names_check_headers(path)
        || of_route.is_some_and(|(_, name)| is_secret_name(name))
}

/// Returns whether the value at the key path `path` might be a secret, so that error messages must
/// not quote it. This covers more keys than [`is_secret_at`], because a typing mistake can move a
/// secret to a neighbouring key.
pub(crate) fn may_be_secret_at(path: &str) -> bool {
    holds_secrets(path)
        || is_secret_at(path)
        || placeholder_at(path).is_some()
        || holds_paths(path)
        || path.contains(HIDDEN)
}

/// Returns whether `path` is that of a route, of a list of routes or of a redirect.
fn holds_paths(path: &str) -> bool {
    let list = path.trim_end_matches(|c: char| c.is_ascii_digit() || "[]".contains(c));
    list.ends_with(".routes") || path.ends_with("].redirect")
}

/// Returns whether the mapping at `path` may have secrets among its values.
fn holds_secrets(path: &str) -> bool {
    path.contains(".request_headers")
        || names_check_headers(path)
        || path.ends_with("].headers")
        || path.ends_with("].query")
}

/// Returns the key of `entry` for use in errors and warnings, or a placeholder if the key might be
/// part of a secret. `parent` is the path of the entry's mapping.
///
/// YAML reads part of an unquoted secret as a key if the secret contains a comma or braces, or if
/// the space after a colon is missing. In a mapping that may contain secrets, a key is therefore
/// shown only if it is an ordinary name and has a value.
pub(crate) fn shown_key<'e>(parent: &str, entry: &'e Entry) -> &'e str {
    if holds_paths(parent) {
        return entry.key.split([':', '=', '/']).next().unwrap_or_default();
    }
    if !holds_secrets(parent) {
        return &entry.key;
    }
    let is_name = entry
        .key
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    let is_inside_value = [".request_headers.set.", ".request_headers.add."]
        .iter()
        .any(|part| parent.contains(part));
    if is_name && !entry.node.value.is_null() && (!is_inside_value || entry.key == "file") {
        &entry.key
    } else {
        HIDDEN
    }
}

/// Hides the user name and password in a URL, whose scheme may be missing. Returns `None` if `text`
/// is not a URL with credentials.
pub(crate) fn hide_in_url(text: &str) -> Option<String> {
    let (before, host) = text.rsplit_once('@')?;
    match before.split_once("://") {
        Some((scheme, _)) => Some(format!("{scheme}://{HIDDEN}@{host}")),
        None => before.contains(':').then(|| format!("{HIDDEN}@{host}")),
    }
}

/// Returns the text of a fleet file for a reader who is not an admin, with placeholders for its secrets
/// and for the routes that are out of `sight`. Comments and YAML anchors could contain either, so they
/// are left out.
pub fn hide_in_file(text: &str, sight: &Sight) -> String {
    let owner_in = |value: &Value| match value.get("owner") {
        Some(Value::Text(owner)) => Some(owner.clone()),
        _ => None,
    };
    let hide = || {
        let mut file = rewrite::read(text)?;
        let of_file = owner_in(&file);
        let mut hidden = HashMap::new();
        for section in file.entries_mut() {
            if !["services", "owners"].contains(&section.key.as_str()) {
                hide_below(&section.key, &mut section.node.value, false, &mut hidden);
                continue;
            }
            for entry in section.node.value.entries_mut() {
                let owner = match section.key.as_str() {
                    "owners" => Some(entry.key.clone()),
                    _ => owner_in(&entry.node.value).or(of_file.clone()),
                };
                let sees_routes = sight.includes(owner.as_deref());
                hide_below(
                    &section.key,
                    &mut entry.node.value,
                    sees_routes,
                    &mut hidden,
                );
            }
        }
        rewrite::write(&file)
    };
    hide().unwrap_or_default()
}

/// Replaces the secrets below `path` with placeholders. Different secrets get differently numbered
/// placeholders, because two routes that differ only in a secret would otherwise look like
/// duplicates.
fn hide_below(
    path: &str,
    value: &mut Value,
    sees_routes: bool,
    hidden: &mut HashMap<String, usize>,
) {
    match value {
        Value::Map(entries) => {
            for entry in entries {
                let path = format!("{path}.{}", entry.key);
                hide_below(&path, &mut entry.node.value, sees_routes, hidden);
            }
        }
        Value::List(items) => {
            for item in items {
                hide_below(&format!("{path}[]"), &mut item.value, sees_routes, hidden);
            }
        }
        Value::Text(text) => {
            let of_route = placeholder_at(path).filter(|_| !sees_routes && text != "/");
            if let Some(placeholder) = is_secret_at(path).then_some(HIDDEN).or(of_route) {
                let next = hidden.len() + 1;
                *text = format!(
                    "{placeholder}{}",
                    hidden.entry(text.clone()).or_insert(next)
                );
            }
        }
        _ => {}
    }
}

/// Replaces secrets with placeholders in `lines`, the diff between the two configurations in
/// `fleets`.
pub(crate) fn hide_in_diff(lines: &mut [String], fleets: [&Fleet; 2]) {
    // Replace the longest secrets first, because one secret may be a prefix of another.
    let mut secrets = BTreeSet::new();
    let mut add = |name: String, value: &str| {
        secrets.insert((
            Reverse(value.len()),
            format!("{name}{value}"),
            name + HIDDEN,
        ))
    };
    for service in fleets
        .iter()
        .flat_map(|fleet| fleet.services.values().chain([&fleet.defaults]))
    {
        let checks = service.health_check.iter().chain(&service.role_check);
        for (name, value) in checks.flat_map(|check| &check.headers) {
            add(format!("{name}: "), value);
        }
        let headers = service
            .routes
            .iter()
            .flat_map(|route| route.headers.iter().chain(&route.query));
        for (name, value) in headers.filter(|(name, _)| is_secret_name(name)) {
            add(format!("{name}="), &format!("{value:?}"));
        }
    }
    for line in lines
        .iter_mut()
        .filter(|line| names_check_headers(line) || line.contains(".routes."))
    {
        for (_, shown, hidden) in &secrets {
            if line.contains(shown) {
                *line = line.replace(shown, hidden);
            }
        }
    }
}

/// Removes secrets from a sentence that an earlier release has stored, by cutting it off where it starts
/// to list health check headers or a route's conditions.
pub fn hide_in_summary(summary: &mut String) {
    let key = format!("{PROBE_HEADERS}: [");
    if let Some(at) = summary.find(&key).filter(|_| !summary.contains(HIDDEN)) {
        summary.replace_range(at + key.len().., &format!("{HIDDEN}] …"));
    }
    let is_private = |at: &usize| {
        let (before, conditions) = summary.split_at(*at);
        let rest = ["path /", "path_prefix /", "path_regex "]
            .iter()
            .find_map(|key| conditions.strip_prefix(key));
        before.ends_with(['[', '"', '('])
            && rest.is_some_and(|rest| !rest.starts_with([']', '"', ')']))
    };
    if let Some(at) = summary
        .match_indices("path")
        .map(|(at, _)| at)
        .find(is_private)
    {
        summary.replace_range(at.., &format!("{HIDDEN} …"));
    }
}
