//! Describes the differences between two configurations, one line per change. It compares parsed
//! settings rather than text, so that reformatting a file is not a change.

pub(crate) mod listing;
mod service;
mod undone;

use std::collections::{BTreeMap, BTreeSet};

use fleet_rules::ids::ServiceName;

use crate::{
    keys,
    model::{Fleet, Owner, Rollout},
    secrets::{self, Sight},
    units::show_duration,
};

impl Fleet {
    /// Returns one line for each key that `new` adds (`+`), removes (`-`) or changes (`~`), such as
    /// `~ services.pay.breaker.open_duration: 30s → 2s`. The result is empty if both configurations
    /// mean the same, however they are written. Secrets, and routes out of `sight`, are hidden.
    pub fn diff(&self, new: &Self, sight: &Sight) -> Vec<String> {
        let mut lines = Vec::new();
        let changed = self.changed_services(new);
        let [was, is] = [self, new].map(|of| fleet(of, sight, |name| changed.contains(name)));
        compare("", &was, &is, &mut lines);
        lines.extend(changed_order(self, new));
        secrets::hide_in_diff(&mut lines, [self, new]);
        lines
    }

    /// Returns one line for each setting that differs in the configuration `new`. A changed default
    /// that several services inherit is reported as one line, not once per service.
    pub fn changes_to(&self, new: &Self, sight: &Sight) -> Vec<String> {
        let mut lines = self.diff(new, sight);
        let mut of_defaults = Vec::new();
        let mut folded = Vec::new();
        let [was, is] = [self, new]
            .map(|fleet| [("defaults".to_owned(), service::show(&fleet.defaults, sight))].into());
        compare("", &was, &is, &mut of_defaults);
        secrets::hide_in_diff(&mut of_defaults, [self, new]);
        let [was, is] = [self, new].map(|fleet| show_duration(fleet.defaults.timeouts.total));
        for line in of_defaults {
            let (sign, rest) = line.split_once(" defaults.").unwrap_or_default();
            let is_inherited = |line: &String| {
                let name = line.strip_prefix(sign).and_then(|line| {
                    line.strip_prefix(" services.")?
                        .strip_suffix(rest)?
                        .strip_suffix('.')
                });
                name.is_some_and(|name| new.services.contains_key(name))
            };
            let count = lines.iter().filter(|line| is_inherited(line)).count();
            // The connect and response header timeouts are capped at `timeouts.total`. If one of
            // them changed only because `total` did, it needs no diff line of its own.
            let follows_total = was != is
                && ["timeouts.connect:", "timeouts.response_headers:"]
                    .iter()
                    .any(|key| rest.starts_with(key))
                && (rest.ends_with(&format!("→ {is}")) || rest.contains(&format!(": {was} →")));
            if count > 1 {
                lines.retain(|line| !is_inherited(line));
                folded.extend((!follows_total).then(|| format!("{line} ({count} services)")));
            }
        }
        [folded, lines].concat()
    }

    /// Returns the services that `new` adds, removes or changes.
    pub fn changed_services<'f>(&'f self, new: &'f Self) -> BTreeSet<&'f ServiceName> {
        let edited = self
            .services
            .iter()
            .filter(|(name, service)| new.services.get(*name) != Some(service));
        let added = new
            .services
            .iter()
            .filter(|(name, _)| !self.services.contains_key(*name));
        edited.chain(added).map(|(name, _)| name).collect()
    }

    /// Returns the services whose backends may get different requests, or be treated differently,
    /// under the configuration `new`. If a route is removed, all services count as affected,
    /// because any service could receive that route's requests.
    pub fn affected_services<'f>(&'f self, new: &'f Self) -> BTreeSet<&'f ServiceName> {
        let keys = BTreeSet::from_iter(new.routes().map(|entry| entry.route.key()));
        if self.pops != new.pops
            || self
                .routes()
                .any(|entry| !keys.contains(&entry.route.key()))
        {
            return self.services.keys().chain(new.services.keys()).collect();
        }
        let changed = self.changed_services(new);
        let routes = new.routes().filter(|entry| changed.contains(entry.name));
        routes
            .flat_map(|entry| entry.services())
            .chain(changed.clone())
            .collect()
    }

    /// Returns every setting that has a value, including defaults, as pairs such as
    /// (`services.pay.breaker.open_duration`, `30s`).
    pub fn settings(&self) -> Vec<(String, String)> {
        let mut all = self.clone();
        for service in all.services.values_mut() {
            service.failover.get_or_insert_default();
        }
        list_settings(&Shown::Branch(fleet(&all, &Sight::All, |_| true)))
    }
}

/// Flattens a tree of settings into (key, value) pairs, sorted by key.
pub(crate) fn list_settings(shown: &Shown) -> Vec<(String, String)> {
    let mut all = Vec::new();
    add_settings("", shown, &mut all);
    all
}

fn add_settings(path: &str, shown: &Shown, all: &mut Vec<(String, String)>) {
    match shown {
        Shown::Branch(parts) => {
            for (key, shown) in parts {
                add_settings(&join(path, shown.title().unwrap_or(key)), shown, all);
            }
        }
        Shown::Titled(_, shown) => add_settings(path, shown, all),
        Shown::Leaf(value) | Shown::Fixed(value) => all.push((path.to_owned(), value.clone())),
        Shown::Secret(_) => all.push((path.to_owned(), secrets::HIDDEN.to_owned())),
    }
}

fn join(path: &str, key: &str) -> String {
    match path {
        "" => key.to_owned(),
        path => format!("{path}.{key}"),
    }
}

/// A setting, or a tree of settings, formatted for display and comparison.
#[derive(PartialEq)]
pub(crate) enum Shown {
    Leaf(String),
    /// A value that the file sets explicitly. For some settings, writing out the default value
    /// behaves differently from omitting the key, so the diff must tell the two apart.
    Fixed(String),
    /// A secret value, which is compared but never printed.
    Secret(String),
    Branch(BTreeMap<String, Shown>),
    /// Settings whose key is private, with the title that is printed instead.
    Titled(String, Box<Shown>),
}

impl Shown {
    fn title(&self) -> Option<&str> {
        match self {
            Self::Titled(title, _) => Some(title),
            _ => None,
        }
    }

    fn untitled(&self) -> &Self {
        match self {
            Self::Titled(_, shown) => shown,
            shown => shown,
        }
    }

    /// Makes the value of each of these `keys` secret, at any depth.
    fn hide(&mut self, keys: &[&str]) {
        let Self::Branch(parts) = self else { return };
        for (key, shown) in parts {
            match shown {
                Self::Leaf(value) if keys.contains(&key.as_str()) => {
                    *shown = Self::Secret(std::mem::take(value));
                }
                shown => shown.hide(keys),
            }
        }
    }

    /// Returns the settings in this group, or nothing if this is a single value.
    pub(crate) fn into_parts(self) -> BTreeMap<String, Self> {
        match self {
            Self::Branch(parts) => parts,
            _ => BTreeMap::new(),
        }
    }

    /// Adds the settings in `more` to this group of settings.
    fn with(self, more: impl IntoIterator<Item = (String, Self)>) -> Self {
        let mut parts = self.into_parts();
        parts.extend(more);
        Self::Branch(parts)
    }

    /// Adds the setting `key` to this group of settings, unless `shown` is `None`.
    pub(crate) fn and(self, key: &str, shown: Option<Self>) -> Self {
        self.with(shown.map(|shown| (key.to_owned(), shown)))
    }
}

fn compare(
    path: &str,
    old: &BTreeMap<String, Shown>,
    new: &BTreeMap<String, Shown>,
    lines: &mut Vec<String>,
) {
    let mut keys: Vec<_> = old.keys().chain(new.keys()).collect();
    keys.sort_unstable();
    keys.dedup();
    for key in keys {
        let (old, new) = (old.get(key), new.get(key));
        let title = new.into_iter().chain(old).find_map(Shown::title);
        let path = join(path, title.unwrap_or(key));
        match (old.map(Shown::untitled), new.map(Shown::untitled)) {
            (Some(Shown::Branch(old)), Some(Shown::Branch(new))) => compare(&path, old, new, lines),
            (Some(old), Some(new)) if old == new => {}
            (Some(Shown::Leaf(old)), Some(Shown::Fixed(new))) if old == new => {
                lines.push(format!("~ {path}: {old} (default) → {new}"));
            }
            (Some(Shown::Fixed(old)), Some(Shown::Leaf(new))) if old == new => {
                lines.push(format!("~ {path}: {old} → {new} (default)"));
            }
            (
                Some(Shown::Leaf(old) | Shown::Fixed(old)),
                Some(Shown::Leaf(new) | Shown::Fixed(new)),
            ) => {
                lines.push(format!("~ {path}: {old} → {new}"));
            }
            (Some(Shown::Secret(_)), Some(Shown::Secret(_))) => {
                lines.push(format!("~ {path}: {0} → {0}", secrets::HIDDEN));
            }
            (old, new) => {
                lines.extend(old.map(|old| line('-', &path, old)));
                lines.extend(new.map(|new| line('+', &path, new)));
            }
        }
    }
}

fn line(sign: char, path: &str, shown: &Shown) -> String {
    match shown {
        Shown::Leaf(value) | Shown::Fixed(value) => format!("{sign} {path}: {value}"),
        Shown::Secret(_) => format!("{sign} {path}: {}", secrets::HIDDEN),
        Shown::Branch(_) | Shown::Titled(..) => format!("{sign} {path}"),
    }
}

pub(crate) fn branch<K: ToString>(entries: impl IntoIterator<Item = (K, Shown)>) -> Shown {
    // Insert in a loop, because `collect` would compile a separate sort for each instantiation of
    // this function.
    let mut branch = BTreeMap::new();
    for (key, shown) in entries {
        branch.insert(key.to_string(), shown);
    }
    Shown::Branch(branch)
}

pub(crate) fn leaf(value: impl ToString) -> Shown {
    Shown::Leaf(value.to_string())
}

pub(crate) fn list<T: ToString>(items: &[T]) -> String {
    let items: Vec<_> = items.iter().map(ToString::to_string).collect();
    format!("[{}]", items.join(", "))
}

/// Formats the settings of a fleet file, with only the services that `is_shown` selects.
fn fleet(
    fleet: &Fleet,
    sight: &Sight,
    is_shown: impl Fn(&ServiceName) -> bool,
) -> BTreeMap<String, Shown> {
    let pops = fleet.pops.iter().map(|(name, pop)| {
        (
            name,
            branch([("region_order", leaf(list(&pop.region_order)))]),
        )
    });
    let services = fleet
        .services
        .iter()
        .filter(|(name, _)| is_shown(name))
        .map(|(name, settings)| (name, service::show(settings, sight)));
    let owners = fleet.owners.iter().map(|(name, owner)| {
        let routes = Vec::from_iter(owner.routes.iter().map(service::route_key));
        let routes = match list(&routes) {
            all if sight.includes(Some(name)) => Shown::Leaf(all),
            all => Shown::Secret(all),
        };
        (
            name,
            keys::show(owner, Owner::keys).and("routes", Some(routes)),
        )
    });
    let parts = [
        ("pops", branch(pops)),
        ("services", branch(services)),
        ("owners", branch(owners)),
    ];
    let parts = parts.into_iter().chain(
        fleet
            .rollout
            .map(|rollout| ("rollout", keys::show(&rollout, Rollout::keys))),
    );
    parts.map(|(key, shown)| (key.to_owned(), shown)).collect()
}

/// Returns a diff line if the services were reordered in a way that can affect routing. The order
/// matters because the earlier service wins when two routes match a request equally well.
fn changed_order(old: &Fleet, new: &Fleet) -> Option<String> {
    let [old, new] = [(old, new), (new, old)].map(|(own, other)| {
        let other = BTreeSet::from_iter(&other.route_order);
        Vec::from_iter(own.route_order.iter().filter(|name| other.contains(name)))
    });
    let (was, is) = old.iter().zip(&new).find(|(was, is)| was != is)?;
    Some(format!(
        "~ services: {is} now comes before {was}, and gets the requests that both match equally \
         well"
    ))
}
