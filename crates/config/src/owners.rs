//! Reads the `owner` and `owners` keys, and decides which changes an owner (a team) may make by
//! itself, without a fleet-wide admin.
//!
//! `classes` says for every key of the fleet file whether a team may set it freely, only with an
//! admin's grant, or not at all. Each other submodule checks one way in which a key can affect
//! other owners' services.

pub(crate) mod classes;
mod envoy;
mod files;
mod identity;
mod servers;
pub(crate) mod takeover;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use fleet_rules::ids::ServiceName;

pub use self::classes::KeyClass;
use crate::{
    keys::kind::{file, header, section, text},
    model::{Fleet, Route, Service},
    read::At,
    routes,
    values::header_name,
};

section! {
    /// The permissions that an admin has granted to an owner (a team), beyond what its services already use.
    #[derive(Debug, Clone, PartialEq)]
    pub struct Owner(s, k) {
        routes: Vec<Route> = Vec::new() => section("owner_route", routes::hosts_and_path).items().hidden(), AdminOnly,
            "The hosts and paths that this team may route to its own services, even if that takes requests from \
             another owner's less specific route. A grant without `hosts` covers only routes without them, and \
             one with `path_regex` only a route with exactly that expression.";
        files: Vec<PathBuf> = Vec::new() => file().items(), AdminOnly,
            "The files and directories on the agents' hosts that this team's services may use, such as secrets, \
             certificates and keys.";
        identity_headers: Vec<String> = Vec::new() => header(header_name).items(), AdminOnly,
            "The headers that this team's access rules may set, even if another owner's routes match on those \
             headers.";
        envoy_clusters: Vec<String> = Vec::new() => text().items(), AdminOnly,
            "The names of the Envoy clusters that this team may map to its backends. A trailing `*` matches any \
             suffix.";
    }
}

/// The rule for an owner's name, as shown in error messages.
pub const NAME_RULE: &str = "use 1 to 63 of a-z, 0-9, - and _";

/// Returns whether `text` is a valid name for an owner.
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
    let owners = at.fields()?.named().filter_map(|(name, at)| {
        if !is_name(name) {
            at.error(format_args!("this is not a valid owner name: {NAME_RULE}"));
        }
        Some((name.to_owned(), section("owner", Owner::keys).parse(&at)?))
    });
    Some(owners.collect())
}

/// A proposed change of the fleet file from `live` to `next`, made by someone who may act only for
/// the teams in `owners`.
struct Change<'f> {
    live: &'f Fleet,
    next: &'f Fleet,
    owners: &'f BTreeSet<String>,
    /// The services that the change adds, removes or edits.
    changed: BTreeSet<&'f ServiceName>,
}

/// Returns the reasons why the teams in `owners` may not change the fleet configuration from `live`
/// to `next`. The list is empty if the change is allowed.
pub fn objections(live: &Fleet, next: &Fleet, owners: &BTreeSet<String>) -> Vec<String> {
    classes::objections(&Change::new(live, next, owners))
}

/// Returns the additional reasons to reject an owner's change in a fleet that has Envoys. An Envoy
/// cluster is mapped to a backend automatically if its name or address matches, so a change can
/// affect another owner's cluster without naming it.
pub fn objections_with_envoys(
    live: &Fleet,
    next: &Fleet,
    owners: &BTreeSet<String>,
) -> Vec<String> {
    Change::new(live, next, owners).implicit_clusters()
}

/// Formats a service with its owner, for example `ledger (owner: finance)`.
fn whose(name: &ServiceName, service: &Service) -> String {
    format!(
        "{name} (owner: {})",
        service.owner.as_deref().unwrap_or("none")
    )
}

/// Returns the fleet file key under which an admin grants permissions of the kind `list` to the
/// service's owner, for example `owners.payments.files`.
fn grant_key(service: &Service, list: &str) -> String {
    format!(
        "owners.{}.{list}",
        service.owner.as_deref().unwrap_or("NAME")
    )
}

impl<'f> Change<'f> {
    fn new(live: &'f Fleet, next: &'f Fleet, owners: &'f BTreeSet<String>) -> Self {
        Self {
            live,
            next,
            owners,
            changed: live.changed_services(next),
        }
    }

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

    /// Returns the services that this change adds or modifies and that belong to the teams making
    /// the change.
    fn own_changed(&self) -> impl Iterator<Item = (&ServiceName, &Service)> {
        self.changed
            .iter()
            .filter_map(|name| self.next.services.get_key_value(*name))
            .filter(|(_, service)| self.owns(service))
    }

    /// Returns the active configuration's services that do not belong to the teams making this
    /// change, including services without an owner.
    fn others(&self) -> impl Iterator<Item = (&ServiceName, &Service)> {
        self.live
            .services
            .iter()
            .filter(|(_, service)| !self.owns(service))
    }

    /// Returns a reason for rejection for each changed service that does not belong to the teams
    /// making the change. They must own the service both before and after the change.
    fn foreign_services(&self) -> Vec<String> {
        let found = self.changed.iter().filter_map(|&name| {
            let other = [self.live, self.next]
                .into_iter()
                .filter_map(|fleet| fleet.services.get(name))
                .find(|service| !self.owns(service))?;
            Some(format!("it changes {}", whose(name, other)))
        });
        found.collect()
    }

    /// Rejects a new or changed route that splits or mirrors to another owner's service, because
    /// the target service adds its own secrets to the requests that it receives.
    fn foreign_targets(&self) -> Vec<String> {
        let found = self.own_changed().filter_map(|(name, service)| {
            let before = &self.live.service(name.as_str()).routes;
            let routes = service
                .routes
                .iter()
                .filter(|route| !before.contains(route));
            let targets = routes.flat_map(|route| route.split.iter().chain(&route.mirror));
            let (target, other) = targets
                .map(|(target, _)| (target, self.next.service(target.as_str())))
                .find(|(_, other)| !self.owns(other))?;
            Some(format!(
                "services.{name} splits or mirrors to {}",
                whose(target, other)
            ))
        });
        found.collect()
    }
}
