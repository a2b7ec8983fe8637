//! Determines which services' requests can show the effect of a rollout's change, and which parts
//! of the change cannot be tested in stages.

use std::{collections::BTreeSet, sync::Arc};

use breaker_core::rollout::{AgentReport, Evidence};
use fleet_config::model::{Fleet, Rollout, Service};
use rampmeter_api::v1;

use super::stage::takes_part;
use crate::state::{config::in_words, peers::Peers};

#[derive(Debug)]
pub(super) struct Scope {
    live: Arc<Fleet>,
    next: Arc<Fleet>,
    /// The services whose requests can show the effect of the rollout. A service in the new fleet
    /// file is included if its own configuration changes, or if its routes lead to a service whose
    /// configuration changes. If the set is empty, the requests of all services are used to
    /// evaluate the rollout.
    changed: BTreeSet<String>,
    /// The services in `changed` whose change affects every POP rather than only one region.
    everywhere: BTreeSet<String>,
}

impl Scope {
    pub(super) fn new(live: Arc<Fleet>, next: Arc<Fleet>) -> Self {
        let all = live.changed_services(&next);
        let routes = live.routes().filter(|entry| {
            next.services.contains_key(entry.name)
                && entry.services().any(|name| all.contains(name))
        });
        let changed = BTreeSet::from_iter(routes.map(|entry| entry.name.to_string()));
        let is_everywhere = |name: &&String| {
            let mut old = live.service(name).clone();
            let new = next.service(name);
            std::mem::replace(&mut old.backends, new.backends.clone()) == new.backends
                || old != *new
        };
        Self {
            everywhere: changed.iter().filter(is_everywhere).cloned().collect(),
            changed,
            live,
            next,
        }
    }

    pub(super) fn settings(&self) -> Rollout {
        self.next.rollout.unwrap_or_default()
    }

    /// Returns whether the new fleet file removes the service. Requests for a removed service are
    /// expected to find no route, so they do not count against the rollout.
    pub(super) fn is_removed(&self, service: &str) -> bool {
        !self.next.services.contains_key(service)
    }

    pub(super) fn candidate(&self, name: &str, witness: &AgentReport) -> v1::StageCandidate {
        let mut agent = v1::StageCandidate::default();
        agent.name = name.to_owned();
        agent.pop = witness.pop.clone();
        for (service, windows) in &witness.services {
            let [old, new] = [&self.live, &self.next].map(|fleet| {
                fleet
                    .region_order(witness.pop.as_str(), service.as_str())
                    .next()
            });
            agent.requests += windows.before.requests;
            agent.affected += f64::from(old != new || self.everywhere.contains(service))
                * windows.before.requests;
        }
        agent
    }

    /// Returns the number of requests that have been served with the changed configuration.
    pub(super) fn requests(&self, evidence: &Evidence) -> f64 {
        evidence
            .sum(|name, _| self.changed.is_empty() || self.changed.contains(name))
            .staged
            .requests
    }

    /// Returns notes for operators that name the services for which the rollout's last stage could
    /// not verify the new configuration, and say why.
    pub(super) fn unproven(&self, evidence: &Evidence) -> impl Iterator<Item = String> {
        let of = |name: &String| evidence.services.get(name).copied().unwrap_or_default();
        let least = self.settings().min_requests.max(1);
        let quiet = Vec::from_iter(
            self.changed
                .iter()
                .filter(|name| of(name).staged.requests < least.into())
                .cloned(),
        );
        let troubled = Vec::from_iter(
            self.changed
                .iter()
                .filter(|name| of(name).has_outage())
                .cloned(),
        );
        let new = Vec::from_iter(
            self.next
                .services
                .keys()
                .filter(|name| !self.live.services.contains_key(*name))
                .map(ToString::to_string),
        );
        let all = [
            ("too little traffic", quiet),
            ("agents outside the rollout also saw an outage", troubled),
            ("new service with no baseline to compare", new),
        ];
        all.into_iter()
            .filter(|(_, names)| !names.is_empty())
            .map(|(why, names)| format!("not verified ({why}): {}", in_words(&names)))
    }
}

/// Returns notes for operators about the parts of a configuration change that cannot be tested in
/// stages, and so take effect only when the rollout completes.
pub(super) fn unstaged(peers: &Peers, live: &Fleet, next: &Fleet) -> Vec<String> {
    let of_fleet = |service: &Service| {
        let capacities = Vec::from_iter(
            service
                .backends
                .values()
                .map(|of| (of.capacity_rps, of.capacity_rps_per_endpoint)),
        );
        let mut breaker = service.breaker.clone();
        breaker.trial_timeout = Default::default();
        (
            capacities,
            breaker,
            service.quota.clone(),
            service.fleet_concurrency,
            service.failover,
            service.health_check.clone(),
        )
    };
    let names = live.services.iter().filter(|(name, old)| {
        next.services
            .get(*name)
            .is_some_and(|new| of_fleet(old) != of_fleet(new))
    });
    let names = Vec::from_iter(names.map(|(name, _)| name.to_string()));
    let others = peers
        .agents()
        .iter()
        .filter(|(_, agent)| !takes_part(&agent.version))
        .count();
    let notes = [
        (!names.is_empty()).then(|| format!("changes to breakers, capacities, quotas and health checks take effect only when the \
             rollout completes: {}", in_words(&names))),
        (others > 0).then(|| format!("{others} agents (older versions, tower layers, Envoys or HAProxys) get the new file \
             only when the rollout completes")),
    ];
    notes.into_iter().flatten().collect()
}
