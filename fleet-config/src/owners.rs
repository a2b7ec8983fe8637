//! `owner` and `owners`, and the changes that an owner may make without the platform's admins.

mod takeover;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Component, PathBuf},
};

use breaker_core::ids::ServiceName;

use crate::{
    guard::Guard,
    model::{Backend, Fleet, Route, Service},
    read::At,
    routes,
    values::{file, items},
};

/// What an owner may use beyond what its services have.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Owner {
    /// Hosts and paths that it may take from less specific routes of others.
    pub routes: Vec<Route>,
    /// Files and folders with its secrets, on agents' hosts.
    pub files: Vec<PathBuf>,
}

/// What an owner's name must be.
pub const NAME_RULE: &str = "use 1 to 63 of a-z, 0-9, - and _";

/// Whether this can be an owner's name.
pub fn is_name(text: &str) -> bool {
    (1..=63).contains(&text.len())
        && text
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'))
}

pub(crate) fn name(at: &At<'_>) -> Option<String> {
    match at.text()? {
        text if is_name(text) => Some(text.to_owned()),
        _ => at.refuse("an owner", NAME_RULE),
    }
}

pub(crate) fn read(at: &At<'_>) -> Option<BTreeMap<String, Owner>> {
    let route = |at: &At<'_>| {
        let mut fields = at.fields()?;
        let route = routes::hosts_and_path(&mut fields);
        fields.finish();
        Some(route)
    };
    let owners = at.fields()?.named().filter_map(|(name, at)| {
        if !is_name(name) {
            at.error(format_args!("this is no owner's name: {NAME_RULE}"));
        }
        let (mut fields, mut owner) = (at.fields()?, Owner::default());
        fields.read("routes", &mut owner.routes, |at| items(at, route));
        fields.read("files", &mut owner.files, |at| items(at, file));
        fields.finish();
        Some((name.to_owned(), owner))
    });
    Some(owners.collect())
}

/// A change by somebody who acts for these owners only.
struct Change<'f> {
    live: &'f Fleet,
    next: &'f Fleet,
    owners: &'f BTreeSet<String>,
}

/// Why these owners may not make this change, in sentences; none if they may.
pub fn objections(live: &Fleet, next: &Fleet, owners: &BTreeSet<String>) -> Vec<String> {
    if (&live.pops, &live.defaults, live.rollout, &live.owners)
        != (&next.pops, &next.defaults, next.rollout, &next.owners)
    {
        return vec!["it changes pops, defaults, rollout or owners".to_owned()];
    }
    let (change, mut all) = (Change { live, next, owners }, Vec::new());
    for name in live.changed_services(next) {
        let mut versions = [live, next]
            .into_iter()
            .filter_map(|fleet| fleet.services.get(name));
        match (
            versions.find(|service| !change.owns(service)),
            next.services.get(name),
        ) {
            (Some(other), _) => all.push(format!("it changes {}", whose(name, other))),
            (None, Some(service)) => {
                let found = [
                    change.foreign_file(service),
                    change.foreign_target(name, service),
                    change.foreign_backend(service),
                ];
                all.extend(
                    found
                        .into_iter()
                        .flatten()
                        .map(|why| format!("services.{name} {why}")),
                );
            }
            (None, None) => {}
        }
    }
    all.extend(change.takeovers());
    all
}

/// `ledger (owner: finance)`.
fn whose(name: &ServiceName, service: &Service) -> String {
    format!(
        "{name} (owner: {})",
        service.owner.as_deref().unwrap_or("none")
    )
}

/// The files whose contents a service sends, or proves itself with.
fn secret_files(service: &Service) -> impl Iterator<Item = &PathBuf> {
    service
        .value_files()
        .chain(service.tls.client.iter().map(|pair| &pair.key_file))
}

impl Change<'_> {
    fn owns(&self, service: &Service) -> bool {
        service
            .owner
            .as_ref()
            .is_some_and(|owner| self.owners.contains(owner))
    }

    fn own_live(&self) -> impl Iterator<Item = &Service> {
        self.live
            .services
            .values()
            .filter(|service| self.owns(service))
    }

    fn grants(&self) -> impl Iterator<Item = &Owner> {
        self.owners
            .iter()
            .filter_map(|owner| self.live.owners.get(owner))
    }

    fn foreign_file(&self, service: &Service) -> Option<String> {
        let is_used = |path: &PathBuf| {
            self.own_live()
                .chain([&self.live.defaults])
                .flat_map(secret_files)
                .any(|own| own == path)
        };
        let is_granted = |path: &PathBuf| {
            let mut folders = self.grants().flat_map(|owner| &owner.files);
            folders.any(|folder| path.starts_with(folder))
                && path.components().all(|part| part != Component::ParentDir)
        };
        let path = secret_files(service).find(|path| !is_granted(path) && !is_used(path))?;
        Some(format!(
            "reads {}, which is not under owners.{}.files",
            path.display(),
            service.owner.as_ref()?
        ))
    }

    /// A target adds its own secrets to the requests that it gets.
    fn foreign_target(&self, name: &ServiceName, service: &Service) -> Option<String> {
        let before = &self.live.service(name.as_str()).routes;
        let routes = service
            .routes
            .iter()
            .filter(|route| !before.contains(route));
        let targets = routes.flat_map(|route| route.split.iter().chain(&route.mirror));
        let (target, other) = targets
            .map(|(target, _)| (target, self.next.service(target.as_str())))
            .find(|(_, other)| !self.owns(other))?;
        Some(format!("splits or mirrors to {}", whose(target, other)))
    }

    /// A cluster's name steers Envoys. At a shared server, guards of one service are bypassed by the other, or refuse its callers.
    fn foreign_backend(&self, service: &Service) -> Option<String> {
        let clusters = |backend: &Backend| {
            Vec::from_iter(
                backend
                    .named_clusters()
                    .cloned()
                    .chain(backend.usual_clusters()),
            )
        };
        let has_guard = |service: &Service| {
            service
                .routes
                .iter()
                .any(|route| Guard::of(route).is_some())
        };
        let mut names = BTreeSet::from_iter(service.backends.values().flat_map(clusters));
        let mut endpoints = BTreeSet::from_iter(
            service
                .backends
                .values()
                .flat_map(|backend| &backend.endpoints),
        );
        for known in self.own_live().flat_map(|own| own.backends.values()) {
            let used = clusters(known);
            names.retain(|name| !used.contains(name));
            endpoints.retain(|endpoint| !known.endpoints.contains(endpoint));
        }
        let mut others = self
            .live
            .services
            .iter()
            .filter(|(_, other)| !self.owns(other));
        others.find_map(|(name, other)| {
            if let Some(cluster) = other
                .backends
                .values()
                .flat_map(clusters)
                .find(|cluster| names.contains(cluster))
            {
                return Some(format!(
                    "has the Envoy cluster {cluster} of {}",
                    whose(name, other)
                ));
            }
            let shared = other
                .backends
                .values()
                .flat_map(|backend| &backend.endpoints)
                .find(|one| endpoints.contains(one))?;
            (has_guard(other) || has_guard(service)).then(|| {
                format!(
                    "shares {shared} with {}, and one of them keeps callers out",
                    whose(name, other)
                )
            })
        })
    }
}
