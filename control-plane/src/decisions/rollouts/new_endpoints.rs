//! Tests the endpoints that a change gives to backends, before the change is committed.
//!
//! A standby gets no requests during a rollout, so only connection checks can reveal a wrong address.
//! Agents run these checks whether or not they test the new file, so that the result does not depend
//! on the network path of one stage.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use fleet_config::model::{Backend, Fleet, Service};
use fleet_rules::{BackendName, standby::Reachability};
use rampmeter_api::v1;

use super::{all, scope::Scope, unchecked};
use crate::decisions::rollouts::MOST_STAGE_TIMES;
use crate::{
    decisions::{
        DecisionContext,
        standbys::{
            self, Verdict,
            checks::{self, Check},
        },
    },
    state::journal::time,
};

/// How long after its start a rollout waits for results. It covers two checks that time out.
const RESULTS_WITHIN: Duration = Duration::from_secs(20);

/// How long after its start a rollout waits for new servers to begin accepting connections.
const STARTS_WITHIN: Duration = Duration::from_mins(1);

const UNTESTED: &str = "no connection to new endpoints";

/// The backends whose endpoints, or whose way of connecting to them, a change edits.
#[derive(Debug)]
pub(crate) struct Changes {
    file: Arc<Fleet>,
    backends: Vec<ChangedBackend>,
}

#[derive(Debug)]
struct ChangedBackend {
    name: BackendName,
    /// The checks under the new file. Empty if the backend is not checked.
    checks: Vec<Check>,
    /// The IDs of the checks that the old file did not have.
    added: BTreeSet<u64>,
    /// The checks under the old file, which show whether the change is to blame for failures.
    before: Vec<Check>,
    adds_address: bool,
}

/// What the connection checks say about a change at the end of its last stage.
#[derive(Debug, Default)]
pub(super) struct NewEndpoints {
    /// Whether the stage must go on, because results are missing or servers may still be starting.
    pub(super) must_wait: bool,
    /// The reason to roll the change back.
    pub(super) unreachable: Option<String>,
    /// The endpoints to which no agent has connected.
    pub(super) untested: Vec<v1::UncheckedPart>,
}

/// Returns the ID and the changes of each rollout that is not committed yet and edits endpoints.
pub(crate) fn in_stages(ctx: &DecisionContext) -> Vec<(String, Arc<Changes>)> {
    let open = all(&ctx.journal, v1::Rollout::is_open).into_iter();
    let changes = open.filter_map(|rollout| {
        let plan = ctx.rollouts.plan(&rollout.id).ok()?;
        let changes = plan.scope.endpoints.clone();
        (!changes.backends.is_empty()).then_some((rollout.id, changes))
    });
    changes.collect()
}

/// Evaluates the new endpoints of a rollout whose last stage has lasted its time.
pub(super) fn evaluate(
    ctx: &DecisionContext,
    rollout: &v1::Rollout,
    scope: &Scope,
) -> NewEndpoints {
    let since = |start| ctx.clock.now().since(time(start));
    let may_extend =
        since(rollout.stage_start_time) < MOST_STAGE_TIMES * scope.settings().stage_time;
    let lasted = since(rollout.start_time);
    scope.endpoints.evaluate(
        |check| ctx.standbys.verdict(check.message.id),
        |name| standbys::is_busy(ctx, name),
        lasted < RESULTS_WITHIN,
        lasted < STARTS_WITHIN && may_extend,
    )
}

fn ids(checks: &[Check]) -> BTreeSet<u64> {
    checks.iter().map(|check| check.message.id).collect()
}

impl Changes {
    pub(super) fn between(old: &Fleet, new: &Arc<Fleet>) -> Self {
        let edited = old.changed_services(new);
        let of = |fleet| {
            edited
                .iter()
                .flat_map(move |name| backends(fleet, name.as_str()))
        };
        let had = |(service, backend)| ids(&checks::of(service, backend));
        // Compare with all backends of the edited services, because a service may have been renamed.
        let old_sets = BTreeSet::from_iter(of(old).map(had));
        let old_ids = BTreeSet::from_iter(old_sets.iter().flatten().copied());
        let backends = of(&**new).filter_map(|(service, backend)| {
            let mut checks = checks::of(service, backend);
            let earlier = old.backend(&backend.name);
            let has_new_source = earlier.is_some_and(|earlier| {
                (&earlier.srv, &earlier.kubernetes) != (&backend.srv, &backend.kubernetes)
            });
            if old_sets.contains(&ids(&checks)) && !has_new_source {
                return None;
            }
            // Agents discover endpoints only for the fleet file that they have.
            if !service.check_connections || backend.is_discovered() {
                checks.clear();
            }
            let before = earlier
                .filter(|_| !checks.is_empty())
                .map(|earlier| checks::of(old.service(backend.name.service()), earlier));
            Some(ChangedBackend {
                name: backend.name.clone(),
                added: &ids(&checks) - &old_ids,
                before: before.unwrap_or_default(),
                adds_address: earlier.is_none_or(|earlier| !has_all_addresses(earlier, backend)),
                checks,
            })
        });
        Self {
            backends: backends.collect(),
            file: new.clone(),
        }
    }

    /// Returns the new fleet file, and the checks that the rollout needs.
    pub(crate) fn checks(&self) -> (&Fleet, Vec<&Check>) {
        let backends = self.backends.iter();
        let checks = backends.flat_map(|one| one.checks.iter().chain(&one.before));
        (&self.file, checks.collect())
    }

    /// A backend that `is_busy` needs no result, because the rollout evaluates its requests.
    fn evaluate(
        &self,
        verdict: impl Fn(&Check) -> Verdict,
        is_busy: impl Fn(&BackendName) -> bool,
        awaits_results: bool,
        awaits_servers: bool,
    ) -> NewEndpoints {
        let reachability = |checks: &[Check]| {
            Reachability::of_backend(checks.iter().map(|check| verdict(check).reachability))
        };
        let mut found = NewEndpoints::default();
        for backend in &self.backends {
            let name = &backend.name;
            let mut untested = |what: String| {
                let part = unchecked::part(name.service(), UNTESTED, &what);
                found.untested.push(part);
            };
            if backend.checks.is_empty() && !is_busy(name) {
                untested(format!("{name} (connection checks do not apply)"));
            }
            let now = reachability(&backend.checks);
            // If a backend serves requests although the checks cannot reach its old endpoints either,
            // those requests come from other POPs, and the checks say nothing about the change.
            let is_to_blame = reachability(&backend.before) == Reachability::Reachable
                || (backend.adds_address && !is_busy(name));
            for check in &backend.checks {
                if now == Reachability::Reachable && !backend.added.contains(&check.message.id) {
                    continue;
                }
                let (endpoint, verdict) = (&check.endpoint, verdict(check));
                let why = match verdict.reachability {
                    Reachability::Unreachable => verdict.error.as_str(),
                    Reachability::Unknown if is_busy(name) => continue,
                    Reachability::Unknown if verdict.lacks_agents => "no agent can check it",
                    Reachability::Unknown => {
                        found.must_wait |= awaits_results;
                        "too few agents have checked it"
                    }
                    _ => continue,
                };
                if now == Reachability::Unreachable && is_to_blame {
                    found.must_wait |= awaits_servers;
                    found.unreachable.get_or_insert_with(|| {
                        format!("no endpoint of {name} accepts connections ({endpoint}: {why})")
                    });
                }
                untested(format!("{name} at {endpoint} ({why})"));
            }
        }
        found
    }
}

fn backends<'f>(
    fleet: &'f Fleet,
    service: &str,
) -> impl Iterator<Item = (&'f Service, &'f Backend)> + use<'f> {
    let service = fleet.services.get(service).into_iter();
    service.flat_map(|service| service.backends.values().map(move |one| (service, one)))
}

/// Returns whether `old` already has the host and port of each endpoint of `new`.
fn has_all_addresses(old: &Backend, new: &Backend) -> bool {
    let known = BTreeSet::from_iter(old.endpoints.iter().map(|one| (&one.host, one.port)));
    let mut endpoints = new.endpoints.iter();
    endpoints.all(|one| known.contains(&(&one.host, one.port)))
}

#[cfg(test)]
mod tests;
