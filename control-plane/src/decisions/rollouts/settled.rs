//! Sorts the services of a watched change into those that have a result and those that need more
//! requests.

use std::{collections::BTreeSet, time::Duration};

use fleet_rules::rollout::{Evidence, Finding, StageEvaluator};
use rampmeter_api::v1;

use super::{
    scope::Scope,
    unchecked::{self, Remainder},
};
use crate::state::StateContext;

/// The maximum number of verified services that a rollout's record lists.
const MAX_LISTED: usize = 20;

/// The services that are no longer watched.
#[derive(Debug, Default)]
pub(super) struct Settled {
    /// The services that showed no harm, apart from any parts in `unchecked`.
    pub(super) passed: Vec<String>,
    pub(super) in_outage: Vec<String>,
    pub(super) unchecked: Vec<v1::UncheckedPart>,
}

impl Settled {
    pub(super) fn read(ctx: &StateContext, id: &str) -> Self {
        let tables = ctx.journal.lock();
        let settled = tables.staged_files.get(id).map(|file| Self {
            passed: file.verified.clone(),
            in_outage: file.in_outage.clone(),
            unchecked: file.unchecked.clone(),
        });
        settled.unwrap_or_default()
    }

    pub(super) fn names(&self) -> BTreeSet<&str> {
        let all = self.passed.iter().chain(&self.in_outage);
        all.map(String::as_str).collect()
    }

    /// Settles the services that have a result. Returns the number of other services, and what is
    /// still unchecked for them.
    pub(super) fn update(
        &mut self,
        scope: &Scope,
        evidence: &Evidence,
        evaluator: &StageEvaluator,
        lasted: Duration,
    ) -> (u32, Vec<v1::UncheckedPart>) {
        let names = self.names();
        let watched = scope.watchable(&scope.new);
        let watched = Vec::from_iter(watched.filter(|name| !names.contains(name)));
        let (mut pending, mut parts) = (0, Vec::new());
        for name in watched {
            let Some(service) = evidence.services.get(name) else {
                parts.push(unchecked::whole(name, "a later revision changed it again"));
                continue;
            };
            let reason = match evaluator.finding(name) {
                _ if lasted < scope.delay_of_limits(name) => "no clear result yet",
                Finding::Outage => {
                    self.in_outage.push(name.to_owned());
                    continue;
                }
                _ if service.staged.requests < scope.settings().min_requests.into() => {
                    "too little traffic"
                }
                Finding::Healthy => {
                    let rest = Remainder::of(scope, name, service, evaluator);
                    if rest.pending.is_empty() {
                        self.passed.push(name.to_owned());
                        self.unchecked.extend(rest.lasting);
                    } else {
                        pending += 1;
                        parts.extend([rest.pending, rest.lasting].concat());
                    }
                    continue;
                }
                _ => "no clear result yet",
            };
            pending += 1;
            parts.push(unchecked::whole(name, reason));
        }
        (pending, parts)
    }

    /// Returns the notes about the unchecked parts, including those of the services in `pending`.
    pub(super) fn notes(&self, mut pending: Vec<v1::UncheckedPart>) -> Vec<String> {
        let reason = "an outage hid the effect of the change";
        let hidden = self.in_outage.iter();
        pending.extend(hidden.map(|name| unchecked::whole(name, reason)));
        unchecked::notes(pending.iter().chain(&self.unchecked))
    }

    /// Returns the first few services of which every part was checked.
    pub(super) fn verified(&self) -> Vec<String> {
        let partly = BTreeSet::from_iter(self.unchecked.iter().map(|part| &part.service));
        let verified = self.passed.iter().filter(|name| !partly.contains(name));
        verified.take(MAX_LISTED).cloned().collect()
    }
}
