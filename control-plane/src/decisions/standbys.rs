//! Finds out whether idle backends, and the new endpoints of rollouts, accept connections. The rules
//! are in [`fleet_rules::standby`].
//!
//! As with health checks, every replica computes the same assignment for the whole fleet, and sends
//! it to its own agents. The results are kept apart from those of health checks, which can close
//! breakers and take endpoints out of traffic.
//!
//! * `checks` turns endpoints into checks.
//! * `idle` tracks when each backend last served a request.
//! * `checkers` assigns the checks and collects their results.
//! * `describe` describes idle backends for operators.

mod checkers;
pub(crate) mod checks;
pub(crate) mod describe;
mod idle;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use fleet_config::model::Service;
use fleet_rules::{
    BackendName, Timestamp,
    ids::ServiceName,
    standby::Reachability,
    steering::leave_out,
    steering::{Observed, Steering},
};
use parking_lot::Mutex;
use prost::Message;
use rampmeter_api::v1;

pub(crate) use self::idle::is_busy;
use self::{
    checkers::Checkers,
    idle::{Activity, IdleBackend},
};
use super::{DecisionContext, rollouts};
use crate::state::{
    config::{self, ActiveConfig},
    sessions::Session,
    shutdown::pause,
};

/// The interval at which the agents' results are combined.
const EVERY: Duration = Duration::from_millis(500);

/// The interval at which idle backends are found and their checks assigned. A new revision or
/// rollout does not wait for it.
const ASSIGN_EVERY: Duration = Duration::from_secs(5);

/// What this replica knows about idle backends and connection checks.
#[derive(Debug, Default)]
pub(crate) struct Standbys {
    checkers: Mutex<Checkers>,
    /// The results of the other replicas' agents.
    others: Mutex<Vec<v1::ConnectionResults>>,
    findings: Mutex<Findings>,
}

#[derive(Debug, Default)]
struct Findings {
    idle: BTreeMap<BackendName, IdleBackend>,
    /// The verdict of each check, by ID.
    verdicts: BTreeMap<u64, Verdict>,
    /// The idle backends that are unreachable, with the time at which that was found.
    unreachable: BTreeMap<BackendName, Timestamp>,
    /// The time at which the findings were last updated.
    updated: Timestamp,
}

/// The combined result of one check at all agents.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) reachability: Reachability,
    /// The reason why an agent cannot connect, if there is such an agent.
    pub(crate) error: String,
    /// The POPs of the agents that cannot connect.
    pub(crate) failed_pops: Vec<String>,
    /// Whether no connected agent is able to run the check.
    pub(crate) lacks_agents: bool,
}

impl Standbys {
    /// Returns whether a backend is idle and known to accept no connections.
    pub(crate) fn is_unreachable(&self, name: &BackendName) -> bool {
        self.findings.lock().unreachable.contains_key(name)
    }

    /// Returns the endpoints of an idle backend that accept no connections, each with its error.
    pub(crate) fn endpoint_errors(&self, name: &BackendName) -> Vec<(String, String)> {
        let findings = self.findings.lock();
        let idle = findings.idle.get(name).into_iter();
        let failing = idle.flat_map(|idle| findings.failing(idle));
        let owned = failing.map(|(endpoint, error)| (endpoint.to_owned(), error.to_owned()));
        owned.collect()
    }

    /// Returns the verdict of the check with this ID.
    pub(crate) fn verdict(&self, check: u64) -> Verdict {
        let findings = self.findings.lock();
        findings.verdicts.get(&check).cloned().unwrap_or_default()
    }

    /// Records the results of one of this replica's agents.
    pub(crate) fn record(&self, session: &Session, report: &v1::ConnectionResults) {
        self.checkers.lock().record(session, report);
    }

    /// Returns the results of this replica's agents, encoded for the other replicas.
    pub(crate) fn snapshot(&self, now: Timestamp) -> Vec<u8> {
        self.checkers.lock().results(now).encode_to_vec()
    }

    /// Replaces the results of the other replicas' agents.
    pub(crate) fn set_others(&self, results: Vec<v1::ConnectionResults>) {
        *self.others.lock() = results;
    }

    /// Takes the unreachable standbys that a service can do without out of its planner's input.
    pub(crate) fn leave_out(
        &self,
        observed: &mut Observed,
        service: &Service,
        steering: &Steering,
        now: Timestamp,
    ) {
        if service.breaker.mode != fleet_rules::Mode::Enforce {
            return;
        }
        let findings = self.findings.lock();
        leave_out(
            observed,
            config::settings(service).mode,
            |region| {
                let backend = service.backends.get(region);
                backend.is_some_and(|backend| findings.unreachable.contains_key(&backend.name))
            },
            |region| steering.is_drained(region.as_str(), now),
        );
    }
}

impl Findings {
    fn reachability(&self, backend: &IdleBackend) -> Reachability {
        Reachability::of_backend(backend.checks.iter().map(|(_, id)| {
            let verdict = self.verdicts.get(id);
            verdict.map(|of| of.reachability).unwrap_or_default()
        }))
    }

    /// Returns a backend's unreachable endpoints, each with its error.
    fn failing<'a>(&'a self, backend: &'a IdleBackend) -> impl Iterator<Item = (&'a str, &'a str)> {
        backend.checks.iter().filter_map(|(endpoint, id)| {
            let verdict = self.verdicts.get(id)?;
            let is_failing = verdict.reachability == Reachability::Unreachable;
            is_failing.then_some((endpoint.as_str(), verdict.error.as_str()))
        })
    }

    /// Replaces the verdicts, and returns the backends that have become or ceased to be unreachable.
    fn update(&mut self, verdicts: BTreeMap<u64, Verdict>, now: Timestamp) -> Vec<BackendName> {
        (self.verdicts, self.updated) = (verdicts, now);
        let mut before = std::mem::take(&mut self.unreachable);
        let mut changed = Vec::new();
        for (name, backend) in &self.idle {
            if self.reachability(backend) == Reachability::Unreachable {
                let since = before.remove(name).unwrap_or_else(|| {
                    let error = self.failing(backend).next().map(|(_, error)| error);
                    tracing::warn!(backend = %name, error, "an idle backend accepts no connections");
                    changed.push(name.clone());
                    now
                });
                self.unreachable.insert(name.clone(), since);
            }
        }
        changed.extend(before.into_keys());
        changed
    }
}

/// Assigns connection checks and combines their results, until the process exits.
pub(crate) async fn run(ctx: Arc<DecisionContext>) {
    let ctx = ctx.as_ref();
    let mut activity = Activity::default();
    let mut assigned_for = (0, Vec::new());
    let mut assigned_at = Timestamp::default();
    while pause(ctx, EVERY).await {
        let Some(fleet) = ctx.config() else { continue };
        let now = ctx.clock.now();
        let changes = rollouts::new_endpoints::in_stages(ctx);
        let ids = Vec::from_iter(changes.iter().map(|(id, _)| id.clone()));
        let files = (fleet.yaml_hash, ids);
        if files != assigned_for || now.since(assigned_at) >= ASSIGN_EVERY {
            (assigned_for, assigned_at) = (files, now);
            assign(ctx, &fleet, &mut activity, &changes);
        }
        combine(ctx, now);
    }
}

fn assign(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    activity: &mut Activity,
    changes: &[(String, Arc<rollouts::new_endpoints::Changes>)],
) {
    let (idle, of_idle) = activity.survey(ctx, &fleet.file);
    let of_changes = changes.iter().map(|(_, changes)| changes.checks());
    let wanted = Vec::from_iter(of_changes.chain([(&*fleet.file, Vec::from_iter(&of_idle))]));
    let assignment = checkers::Assignment::of(ctx, &wanted);
    let standbys = &ctx.standbys;
    standbys.checkers.lock().send(&ctx.sessions, assignment);
    standbys.findings.lock().idle = idle;
}

fn combine(ctx: &DecisionContext, now: Timestamp) {
    let standbys = &ctx.standbys;
    let others = standbys.others.lock().clone().into_iter();
    let verdicts = standbys.checkers.lock().verdicts(others, now);
    let changed = standbys.findings.lock().update(verdicts, now);
    let services = changed.iter().map(|name| ServiceName::new(name.service()));
    ctx.evaluation_queue.urge_services(services.flatten());
}
