//! Keeps a fleet file's secrets out of diffs, error messages, and API responses to users with the
//! viewer role.
//!
//! All values of `health_check.headers`, `role_check.headers` and `request_headers` count as
//! secrets. A value in a route's `headers` or `query` conditions counts as one if its name suggests
//! a secret, such as `x-api-key`.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, HashMap},
};

use crate::{
    model::Fleet,
    rewrite,
    tree::{self, Entry, Value},
};

/// The placeholder that is shown instead of a secret.
pub(crate) const HIDDEN: &str = "<hidden>";

/// The fleet file key under which health check headers are configured. All values under this key
/// are treated as secrets.
pub const PROBE_HEADERS: &str = "health_check.headers";

/// Substrings of header and query parameter names that suggest a secret value.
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
    holds_secrets(path) || is_secret_at(path) || path.contains(HIDDEN)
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

/// Returns the text of a fleet file with its secrets replaced by placeholders. If the file has
/// secrets, it is serialised anew, which also drops its comments and YAML anchors.
pub fn hide_in_file(text: &str) -> String {
    let hide = || {
        let mut file = rewrite::read(text)?;
        let mut hidden = HashMap::new();
        hide_below("", &mut file, &mut hidden);
        if hidden.is_empty() && !has_anchored_secret(text) {
            Some(text.to_owned())
        } else {
            rewrite::write(&file)
        }
    };
    hide().unwrap_or_default()
}

/// Returns whether a top-level `x-` key, which holds YAML anchors, may contain a secret. For
/// example, an anchor may still hold the value of a header that has been removed.
fn has_anchored_secret(text: &str) -> bool {
    fn has_secret(entry: &Entry) -> bool {
        let value = &entry.node.value;
        is_secret_name(&entry.key)
            || ["headers", "request_headers", "set", "add"].contains(&entry.key.as_str())
            || value.entries().iter().any(has_secret)
    }
    let is_anchor = |entry: &&Entry| entry.key.starts_with("x-");
    text.contains("x-")
        && tree::read(text, "").is_ok_and(|root| {
            root.value
                .entries()
                .iter()
                .filter(is_anchor)
                .any(has_secret)
        })
}

/// Replaces the secrets below `path` with placeholders. Different secrets get differently numbered
/// placeholders, because two routes that differ only in a secret would otherwise look like
/// duplicates.
fn hide_below(path: &str, value: &mut Value, hidden: &mut HashMap<String, usize>) {
    match value {
        Value::Map(entries) => {
            for entry in entries {
                hide_below(
                    &format!("{path}.{}", entry.key),
                    &mut entry.node.value,
                    hidden,
                );
            }
        }
        Value::List(items) => {
            for item in items {
                hide_below(&format!("{path}[]"), &mut item.value, hidden);
            }
        }
        Value::Text(text) if is_secret_at(path) => {
            let next = hidden.len() + 1;
            *text = format!("{HIDDEN}{}", hidden.entry(text.clone()).or_insert(next));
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

/// Removes secrets from a stored summary of a configuration change, by cutting the summary off
/// where it starts to list health check headers. This is needed because the release at commit
/// e8bd73a stored the values of those headers without hiding them.
pub fn hide_in_summary(summary: &mut String) {
    let key = format!("{PROBE_HEADERS}: [");
    if let Some(at) = summary.find(&key).filter(|_| !summary.contains(HIDDEN)) {
        summary.replace_range(at + key.len().., &format!("{HIDDEN}] …"));
    }
}
