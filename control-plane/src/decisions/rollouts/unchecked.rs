//! Finds the parts of a change that a rollout could not check, and describes them.
//!
//! The descriptions are stored as notes that start with "not verified", because replicas and clients
//! of every version keep and show a rollout's notes.

use std::collections::{BTreeMap, BTreeSet};

use fleet_config::Kind;
use fleet_rules::{
    rollout::{Effect, Evidence, ServiceEvidence, StageEvaluator},
    traffic::Method,
};
use rampmeter_api::v1::{self, UncheckedPart};

use super::{plan::Plan, scope::Scope, stage::takes_part};
use crate::{
    grpc_errors::shorten,
    state::{config::in_words, peers::Peers},
};

const PREFIX: &str = "not verified (";

/// The maximum length of a part's name and of a note's list of parts, in bytes.
const LONGEST_LIST: usize = 300;

const TOO_FEW_OF_SOME: &str = "too few requests of some kinds";
const WITHOUT_REPORTS: &str = "agents whose requests are not evaluated";

/// Returns the note that says why the change is not verified for `what`.
fn note(reason: &str, what: &str) -> String {
    format!("{PREFIX}{reason}): {}", shorten(what, LONGEST_LIST))
}

/// Returns the note that says why nothing is verified.
pub(super) fn whole_change(reason: &str) -> String {
    note(reason, "the whole change")
}

/// Returns one note for each reason.
pub(super) fn notes<'p>(parts: impl IntoIterator<Item = &'p UncheckedPart>) -> Vec<String> {
    let mut names = BTreeMap::<&str, BTreeSet<String>>::new();
    for part in parts {
        let of_reason = names.entry(&part.reason).or_default();
        of_reason.insert(part.name.clone());
    }
    let notes = names.into_iter();
    notes
        .map(|(reason, names)| note(reason, &in_words(&Vec::from_iter(names))))
        .collect()
}

/// Returns the reason and the parts that a note names, if it is about something not verified.
pub(super) fn in_note(note: &str) -> Option<String> {
    Some(note.strip_prefix(PREFIX)?.replacen("): ", ": ", 1))
}

pub(super) fn part(service: &str, reason: &str, name: &str) -> UncheckedPart {
    UncheckedPart {
        service: service.to_owned(),
        reason: reason.to_owned(),
        name: shorten(name, LONGEST_LIST),
    }
}

pub(super) fn whole(service: &str, reason: &str) -> UncheckedPart {
    part(service, reason, service)
}

fn of_routes(service: &str, reason: &str, routes: &[String]) -> Option<UncheckedPart> {
    let name = || format!("{service} ({})", in_words(routes));
    (!routes.is_empty()).then(|| part(service, reason, &name()))
}

/// Replaces a rollout's notes about the connected agents whose results it cannot fully check.
pub(super) fn note_agents(rollout: &mut v1::Rollout, peers: &Peers) {
    let mut counts = BTreeMap::<Kind, usize>::new();
    for (_, agent) in peers
        .agents()
        .iter()
        .filter(|(_, agent)| !takes_part(&agent.version))
    {
        *counts.entry(Kind::of(&agent.version)).or_default() += 1;
    }
    let parts = Vec::from_iter(counts.into_iter().map(|(kind, count)| {
        let plural = if count == 1 { "" } else { "s" };
        part(
            "",
            WITHOUT_REPORTS,
            &format!("{count} {} agent{plural}", kind.as_str()),
        )
    }));
    for new in notes(&parts) {
        let start = new.split_inclusive("): ").next().unwrap_or_default();
        rollout.notes.retain(|old| !old.starts_with(start));
        rollout.notes.push(new);
    }
}

/// Returns what is known to stay unchecked when the last stage before the commit ends. `has_traffic`
/// says whether the route with a key has had requests lately.
pub(super) fn after_stages(
    plan: &Plan,
    last_stage: &Evidence,
    evaluator: &StageEvaluator,
    has_traffic: impl Fn(u64) -> bool,
) -> Vec<UncheckedPart> {
    let scope = &plan.scope;
    let added = scope.new.services.keys();
    let added = added.filter(|name| !scope.old.services.contains_key(*name));
    let mut parts = Vec::from_iter(
        added.map(|name| whole(name.as_str(), "new service with no baseline to compare")),
    );
    let watched = BTreeSet::from_iter(scope.watchable(&scope.new));
    for name in scope.reach.affected.iter().map(|name| name.as_str()) {
        if watched.contains(name) {
            parts.extend(idle_routes(scope, name, &has_traffic));
            continue;
        }
        let tested = last_stage.services.get(name);
        let requests = tested.map_or(0.0, |service| service.staged.requests);
        if requests < scope.settings().min_requests.into() {
            parts.push(whole(name, "too little traffic in the stages"));
        } else {
            parts.extend(moved_unchecked(name, last_stage, evaluator));
        }
    }
    let reason = "predicted effects that are not confirmed";
    let untested = plan.intent.untested();
    parts.extend(untested.map(|(service, name)| part(service, reason, &name)));
    parts
}

/// Returns the kinds of request that another service takes over, and that the stages did not see served.
fn moved_unchecked(
    name: &str,
    last_stage: &Evidence,
    evaluator: &StageEvaluator,
) -> Option<UncheckedPart> {
    let routes = evaluator.checked_routes(name);
    let unchecked = routes.filter_map(|(key, method, is_checked)| {
        let route = &last_stage.route_changes.get(&key)?.name;
        (!is_checked && last_stage.predicted.is_predicted(key, method, Effect::Move))
            .then(|| format!("{} {route}", method.as_str()))
    });
    of_routes(name, TOO_FEW_OF_SOME, &Vec::from_iter(unchecked))
}

fn idle_routes(
    scope: &Scope,
    name: &str,
    has_traffic: impl Fn(u64) -> bool,
) -> Option<UncheckedPart> {
    // The requests of a service with a single route say all there is to say about that route.
    if scope.new.service(name).routes.len() == 1 {
        return None;
    }
    let idle = scope.changed_routes(name).filter(|(_, route)| {
        let forwards = route.respond.is_none() && route.redirect.is_none();
        forwards && !has_traffic(route.key())
    });
    let idle = Vec::from_iter(idle.map(|(index, route)| route.title(index)));
    of_routes(name, "routes without earlier requests", &idle)
}

/// What is not checked yet for a watched service that has had enough requests and shows no harm.
pub(super) struct Remainder {
    /// The parts that more requests can still verify.
    pub(super) pending: Vec<UncheckedPart>,
    /// The parts for which there is nothing to compare with.
    pub(super) lasting: Vec<UncheckedPart>,
}

impl Remainder {
    pub(super) fn of(
        scope: &Scope,
        name: &str,
        service: &ServiceEvidence,
        evaluator: &StageEvaluator,
    ) -> Self {
        let checked = BTreeMap::from_iter(
            evaluator
                .checked_routes(name)
                .map(|(key, method, is_checked)| ((key, method), is_checked)),
        );
        let (mut quiet, mut unseen) = (Vec::new(), Vec::new());
        for (index, route) in scope.changed_routes(name) {
            let result = |method| checked.get(&(route.key(), method));
            let has_requests = Method::ALL.into_iter().any(|one| result(one).is_some());
            for method in Method::ALL {
                let is_listed = route.methods.iter().any(|of| Method::of(of) == method);
                let list = match result(method) {
                    Some(false) => &mut quiet,
                    None if is_listed && has_requests => &mut unseen,
                    _ => continue,
                };
                list.push(format!("{} {}", method.as_str(), route.title(index)));
            }
        }
        // The key 0 stands for all routes of a service whose routes the change has redefined.
        for method in Method::ALL {
            if checked.get(&(0, method)) == Some(&false) {
                quiet.push(method.as_str().to_owned());
            }
        }
        let mut pending = Vec::from_iter(of_routes(name, TOO_FEW_OF_SOME, &quiet));
        let criteria = service.criteria;
        if !criteria.allows_rejections
            && !criteria.allows_lock_out
            && service.clients.has_unexplained_failures()
        {
            pending.push(whole(name, "the errors of one client were left out"));
        }
        let mut lasting = Vec::from_iter(of_routes(name, "methods without requests", &unseen));
        if !evaluator.compares_routes(name) {
            lasting.push(whole(name, "routes and methods were not compared"));
        }
        Self { pending, lasting }
    }
}
