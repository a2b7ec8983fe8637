//! Performs a three-way merge of two fleet files that were changed independently from a common
//! base.
//!
//! Each service, POP and owner is merged as one unit, and so is every other top-level key. Two
//! changes to the same service therefore conflict even if they touch different settings, because
//! nobody has reviewed the combination.

mod parsed;

use std::collections::{BTreeSet, HashMap};

pub use self::parsed::{Document, Edit, NotApplied};
use crate::{
    model::Fleet,
    owners, rewrite,
    tree::{Entry, Value},
};

/// The top-level keys of a fleet file whose entries are merged one by one. Every other top-level
/// key is merged as a whole.
const COLLECTIONS: [&str; 3] = ["services", "pops", "owners"];

/// The result of a merge: a valid fleet file that combines the changes made in two files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Merged {
    /// The text of the merged file.
    pub text: String,
    /// The keys whose value was taken from the non-preferred file (`other`), such as
    /// `services.payments`.
    pub taken: Vec<String>,
    /// The keys that both files changed, to different values. The merged file uses the value from
    /// the preferred file.
    pub conflicts: Vec<String>,
}

/// Why two files cannot be merged at all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MergeError {
    /// Each file's changes are valid on their own, but the merged file would be invalid.
    Invalid,
    /// A team made a change in one file that it would not have been permitted to make after the
    /// changes in the second file.
    Forbidden,
}

/// Merges two fleet files that were both derived from `base`, by applying the changes made in
/// `other` to `preferred`. Where the changes conflict, `preferred` wins.
///
/// # Errors
///
/// Fails if the merged file would be invalid, or if merging would let a team make a change that it
/// has no permission for.
pub fn merge(base: &str, preferred: &str, other: &str) -> Result<Merged, MergeError> {
    let base_tree = read(base)?;
    let mut tree = read(preferred)?;
    let other_tree = read(other)?;
    let mut merged = Merged::of_trees(&base_tree, &mut tree, &other_tree);
    if merged.taken.is_empty() {
        preferred.clone_into(&mut merged.text);
        return Ok(merged);
    }
    merged.text = rewrite::write(&tree).ok_or(MergeError::Invalid)?;
    let parse = |text| Fleet::parse_lenient(text, "").map_err(|_| MergeError::Invalid);
    let base = parse(base)?;
    let result = parse(&merged.text)?;
    let preferred = parse(preferred)?;
    let other = parse(other)?;
    if is_forbidden(&base, [&preferred, &other], &result) {
        return Err(MergeError::Forbidden);
    }
    Ok(merged)
}

fn read(text: &str) -> Result<Value, MergeError> {
    let mut file = rewrite::read(text).ok_or(MergeError::Invalid)?;
    normalise(&mut file);
    Ok(file)
}

/// Prepares a fleet file for merging. Removes its `x-` keys, and moves its top-level `owner` key into
/// each service that has no owner of its own, as happens when several files are assembled into one.
fn normalise(file: &mut Value) {
    if let Value::Map(entries) = file {
        entries.retain(|entry| !entry.key.starts_with("x-"));
    }
    let owner = file.entries().iter().find(|entry| entry.key == "owner");
    if let Some(owner) = owner.cloned() {
        file.remove("owner");
        let services = file.get_mut("services").into_iter();
        for service in services.flat_map(Value::entries_mut) {
            if service.node.value.get("owner").is_none()
                && let Value::Map(keys) = &mut service.node.value
            {
                keys.insert(0, owner.clone());
            }
        }
    }
}

impl Merged {
    /// Applies the changes from `base` to `other` to the file `target`. The result has no text.
    fn of_trees(base: &Value, target: &mut Value, other: &Value) -> Self {
        let mut merged = Self {
            text: String::new(),
            taken: Vec::new(),
            conflicts: Vec::new(),
        };
        merged.merge_map("", base, target, other);
        // Report a conflict if `other` reorders the services and the merged file has a different
        // order. The order matters because the earlier service wins when two routes match a request
        // equally well.
        if is_reordered(base, other) && is_reordered(target, other) {
            merged.conflicts.push("the order of services".to_owned());
        }
        merged
    }

    /// Finds the entries that differ between the mappings `base` and `other`, and applies those
    /// changes to the mapping `target`. `prefix` is put before each key that is recorded as taken
    /// or conflicting, and is empty at the top level.
    fn merge_map(&mut self, prefix: &str, base: &Value, target: &mut Value, other: &Value) {
        let Value::Map(entries) = target else { return };
        let before = by_key(base);
        let after = by_key(other);
        let removed = base.entries().iter();
        let removed = removed.filter(|entry| !after.contains_key(entry.key.as_str()));
        let mut previous: Option<&str> = None;
        for entry in other.entries().iter().chain(removed) {
            let key = entry.key.as_str();
            let predecessor = previous.replace(key);
            let old = before.get(key).copied();
            let new = after.get(key).copied();
            if is_same(old, new) {
                continue;
            }
            let position = entries.iter().position(|own| own.key == key);
            if let (Some(at), Some(new)) = (position, new)
                && prefix.is_empty()
                && COLLECTIONS.contains(&key)
                && matches!(entries[at].node.value, Value::Map(_))
            {
                let old = old.unwrap_or(&Value::Null);
                self.merge_map(&format!("{key}."), old, &mut entries[at].node.value, new);
                continue;
            }
            let own = position.map(|at| &entries[at].node.value);
            if is_same(own, new) {
                continue;
            }
            if !is_same(own, old) {
                self.conflicts.push(format!("{prefix}{key}"));
                continue;
            }
            self.taken.push(format!("{prefix}{key}"));
            match (position, new) {
                (Some(at), Some(_)) => entries[at] = entry.clone(),
                (Some(at), None) => drop(entries.remove(at)),
                (None, _) => insert_after(entries, predecessor, entry.clone()),
            }
        }
    }
}

/// Inserts `entry` after the entry with the key `predecessor`. Inserts it at the start if
/// `predecessor` is `None`, and at the end if no entry has that key.
fn insert_after(entries: &mut Vec<Entry>, predecessor: Option<&str>, entry: Entry) {
    let at = predecessor.map_or(0, |key| {
        let position = entries.iter().position(|own| own.key == key);
        position.map_or(entries.len(), |at| at + 1)
    });
    entries.insert(at, entry);
}

fn by_key(map: &Value) -> HashMap<&str, &Value> {
    let entries = map.entries().iter();
    entries
        .map(|entry| (entry.key.as_str(), &entry.node.value))
        .collect()
}

/// Returns whether two values are equal, ignoring where they are in their files. `None` stands for
/// a missing key.
fn is_same(one: Option<&Value>, other: Option<&Value>) -> bool {
    match (one, other) {
        (Some(Value::List(one)), Some(Value::List(other))) => {
            let mut pairs = one.iter().zip(other);
            one.len() == other.len() && pairs.all(|(a, b)| is_same(Some(&a.value), Some(&b.value)))
        }
        (Some(Value::Map(one)), Some(Value::Map(other))) => {
            let mut pairs = one.iter().zip(other);
            one.len() == other.len()
                && pairs.all(|(a, b)| {
                    a.key == b.key && is_same(Some(&a.node.value), Some(&b.node.value))
                })
        }
        _ => one == other,
    }
}

/// Returns whether the services that appear in both files are in a different order in each.
fn is_reordered(one: &Value, other: &Value) -> bool {
    fn common<'v>(services: &'v Value, others: &Value) -> Vec<&'v str> {
        let others = by_key(others);
        let names = services.entries().iter().map(|entry| entry.key.as_str());
        names.filter(|name| others.contains_key(name)).collect()
    }
    let services = one.get("services").zip(other.get("services"));
    services.is_some_and(|(one, other)| common(one, other) != common(other, one))
}

/// Returns whether `result`, the merge of two successors of `base`, lets either of them exceed a
/// team's permissions.
fn is_forbidden(base: &Fleet, [one, other]: [&Fleet; 2], result: &Fleet) -> bool {
    exceeds_rights([base, one], [other, result]) || exceeds_rights([base, other], [one, result])
}

/// Returns whether merging would let a team exceed its permissions. `before` and `after` are the
/// configurations before and after a change as it was originally made. `repeated` is the file into
/// which that change is merged, before and after the merge.
///
/// Returns true if the teams that own the changed services were allowed to make the original
/// change, but would not be allowed to make the change in `repeated`.
fn exceeds_rights([before, after]: [&Fleet; 2], repeated: [&Fleet; 2]) -> bool {
    let changed = before.changed_services(after).into_iter();
    let versions = changed.flat_map(|name| [before, after].map(|fleet| fleet.services.get(name)));
    let teams: BTreeSet<_> = versions
        .filter_map(|service| service?.owner.clone())
        .collect();
    !owners::objections(repeated[0], repeated[1], &teams).is_empty()
        && owners::objections(before, after, &teams).is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file from words such as `pay:/pay:1`: a service, its route and its endpoint's port. Each service owns itself.
    fn file(services: &str) -> String {
        let mut text = "pops: {p: {region_order: [r]}}\nservices:\n".to_owned();
        for service in services.split(' ') {
            let [name, path, port] = Vec::from_iter(service.split(':'))[..] else {
                panic!("{service} must have three parts");
            };
            text += &format!(
                "  {name}: {{owner: {name}, routes: [{{path_prefix: {path}}}], \
                 backends: {{r: {{endpoints: ['http://{name}:{port}']}}}}}}\n"
            );
        }
        text
    }

    fn assert_means(merged: &Merged, expected: &str) {
        let [merged, expected] = [&merged.text, expected].map(|text| read(text).unwrap());
        assert!(is_same(Some(&merged), Some(&expected)), "{merged:?}");
    }

    /// Merges the files both as text and in parsed form, and checks that the results agree.
    fn merge(base: &str, preferred: &str, other: &str) -> Result<Merged, MergeError> {
        let merged = super::merge(base, preferred, other);
        let expected = match &merged {
            Ok(merged) if !merged.conflicts.is_empty() => Err(NotApplied::Conflict),
            Ok(merged) if merged.taken.is_empty() => Err(NotApplied::Contained),
            Ok(merged) => Ok(merged.text.clone()),
            Err(_) => Err(NotApplied::Conflict),
        };
        let [base, preferred, other] =
            [base, preferred, other].map(|text| Document::parse(text).unwrap());
        let parsed = preferred.apply(&Edit::between(&base, &other));
        assert_eq!(parsed.map(|file| file.write().unwrap()), expected);
        merged
    }

    const BASE: &str = "a:/a:1 b:/b:1";

    #[test]
    fn services_are_merged_one_by_one_and_conflicts_are_named() {
        for (preferred, other, expected, conflicts) in [
            ("a:/a:2 b:/b:1", "a:/a:1 b:/b:2", "a:/a:2 b:/b:2", ""),
            ("a:/a:2 b:/b:1", "a:/a:2 b:/b:2", "a:/a:2 b:/b:2", ""),
            ("a:/a:2 b:/b:1", "a:/a:1", "a:/a:2", ""),
            (
                "a:/a:2 b:/b:1",
                "a:/a:1 c:/c:1 b:/b:1",
                "a:/a:2 c:/c:1 b:/b:1",
                "",
            ),
            (
                "a:/a:2 b:/b:1",
                "a:/a:3 b:/b:2",
                "a:/a:2 b:/b:2",
                "services.a",
            ),
            ("a:/a:2 b:/b:1", "b:/b:1", "a:/a:2 b:/b:1", "services.a"),
            ("b:/b:1", "a:/a:2 b:/b:1", "b:/b:1", "services.a"),
            (
                "a:/a:2 b:/b:1",
                "b:/b:1 a:/a:1",
                "a:/a:2 b:/b:1",
                "the order of services",
            ),
        ] {
            let merged = merge(&file(BASE), &file(preferred), &file(other)).unwrap();
            assert_means(&merged, &file(expected));
            assert_eq!(merged.conflicts.join(","), conflicts, "{other}");
        }
    }

    #[test]
    fn the_platforms_keys_are_merged_with_a_teams_change() {
        let platform = |text: String| {
            text.replace("pops: {", "pops: {q: {region_order: [r]}, ")
                + "defaults: {timeouts: {total: 9s}}\n"
        };
        let team = file("a:/a:2 b:/b:1");
        let merged = merge(&file(BASE), &team, &platform(file(BASE))).unwrap();
        assert_eq!(merged.taken, ["pops.q", "defaults"]);
        assert_means(&merged, &platform(team));
    }

    #[test]
    fn changes_that_are_invalid_together_are_not_merged() {
        let [preferred, other] = ["c:/new:1", "d:/new:1"].map(|new| file(&format!("{BASE} {new}")));
        assert_eq!(
            merge(&file(BASE), &preferred, &other),
            Err(MergeError::Invalid)
        );
    }

    #[test]
    fn a_merge_does_not_use_a_grant_that_the_other_side_has_withdrawn() {
        let grant = "owners: {b: {routes: [{path_prefix: /a/sub}]}}\n";
        let base = file(BASE) + grant;
        let withdrawn = file(BASE);
        let using = file("a:/a:1 b:/a/sub:1") + grant;
        assert_eq!(merge(&base, &withdrawn, &using), Err(MergeError::Forbidden));
        assert_eq!(merge(&base, &using, &withdrawn), Err(MergeError::Forbidden));
    }
}
