//! Determines which services a rollout evaluates, and what the change can do to each of them. This
//! module does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use fleet_config::{
    model::{Fleet, Rollout, Route, Service},
    reach::Reach,
};
use fleet_rules::{
    BackendName, PopId,
    rollout::{AgentReport, Limits, RouteChange},
};
use rampmeter_api::v1;

use super::{new_endpoints, routes};

/// The time within which a new quota or capacity shows its effect.
const LIMITS_APPLY_WITHIN: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(super) struct Scope {
    pub(super) old: Arc<Fleet>,
    pub(super) new: Arc<Fleet>,
    pub(super) reach: Arc<Reach>,
    pub(super) route_changes: Arc<BTreeMap<u64, RouteChange>>,
    pub(super) endpoints: Arc<new_endpoints::Changes>,
}

/// The changes to a service's settings that only the control plane applies, and that therefore take
/// effect only when the fleet file is committed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LimitChanges {
    pub(super) lowers_quota: bool,
    pub(super) lowers_capacity: bool,
    pub(super) lowers_concurrency: bool,
    pub(super) changes_breaker: bool,
    pub(super) changes_health_check: bool,
}

impl LimitChanges {
    pub(super) fn effects(self) -> Limits {
        let mut limits = Limits {
            delay: self.lowers_concurrency,
            ..Default::default()
        };
        limits.reroute = limits.delay
            || self.lowers_capacity
            || self.changes_breaker
            || self.changes_health_check;
        limits.reject = limits.reroute || self.lowers_quota;
        limits
    }
}

/// Returns whether a limit is new or has become lower.
fn is_lower<T: PartialOrd>(old: Option<T>, new: Option<T>) -> bool {
    new.is_some() && (old.is_none() || new < old)
}

/// Returns whether a service's quota can reject requests that its `old` quota admitted.
pub(crate) fn lowers_quota(old: &Service, new: &Service) -> bool {
    new.quota.as_ref().is_some_and(|new| {
        old.quota
            .as_ref()
            .is_none_or(|old| new.rate < old.rate || new.burst < old.burst || new.key != old.key)
    })
}

/// Returns whether any of a service's backends has a configured capacity.
pub(super) fn has_capacity(service: &Service) -> bool {
    service.backends.values().any(|backend| {
        backend
            .capacity_rps
            .or(backend.capacity_rps_per_endpoint)
            .is_some()
    })
}

/// Returns the backend that a POP prefers for a service.
fn preferred<'f>(fleet: &'f Fleet, pop: &str, service: &str) -> Option<&'f BackendName> {
    fleet
        .region_order(pop, service)
        .next()
        .map(|backend| &backend.name)
}

/// Returns whether two changes must be rolled out one after the other. If both could affect the
/// same service, harm to that service could not be traced to one of them.
pub(super) fn overlap(one: &Reach, other: &Reach) -> bool {
    one.shares_owner(other) || !one.affected.is_disjoint(&other.affected)
}

impl Scope {
    pub(super) fn new(old: Arc<Fleet>, new: Arc<Fleet>) -> Self {
        let reach = Reach::of(&old, &new);
        Self {
            route_changes: Arc::new(routes::changes(&old, &new, &reach)),
            reach: Arc::new(reach),
            endpoints: Arc::new(new_endpoints::Changes::between(&old, &new)),
            old,
            new,
        }
    }

    pub(super) fn settings(&self) -> Rollout {
        self.new.rollout.unwrap_or_default()
    }

    fn versions(&self, service: &str) -> [&Service; 2] {
        [self.old.service(service), self.new.service(service)]
    }

    pub(super) fn affects(&self, service: &str) -> bool {
        self.reach.affected.contains(service)
    }

    /// Returns whether the change has services that can be watched after its commit.
    pub(super) fn needs_watch(&self) -> bool {
        self.watchable(&self.new).next().is_some()
    }

    /// Returns the services that can be watched while `live` is active. A service that somebody has
    /// changed again no longer shows the effect of this change.
    pub(super) fn watchable<'a>(&'a self, live: &'a Fleet) -> impl Iterator<Item = &'a str> {
        let has_same_pops = self
            .new
            .pops
            .iter()
            .all(|(name, pop)| live.pops.get(name) == Some(pop));
        let is_current = move |name: &&str| {
            let Some(service) = self.new.services.get(*name) else {
                return false;
            };
            let mut targets = service.routes.iter().flat_map(|route| &route.split);
            has_same_pops
                && live.services.get(*name) == Some(service)
                && targets
                    .all(|(target, _)| live.services.get(target) == self.new.services.get(target))
        };
        self.reach
            .changed
            .iter()
            .map(|name| name.as_str())
            .filter(is_current)
    }

    /// Returns the routes of the new file on which a service's requests are handled differently.
    pub(super) fn changed_routes<'s>(
        &'s self,
        service: &str,
    ) -> impl Iterator<Item = (usize, &'s Route)> + use<'s> {
        let [old, new] = self.versions(service);
        let mut with_new_routes = old.clone();
        with_new_routes.routes.clone_from(&new.routes);
        let has_only_route_edits = old != new && with_new_routes == *new;
        let routes = new.routes.iter().enumerate();
        routes.filter(move |(_, route)| !has_only_route_edits || !old.routes.contains(route))
    }

    /// Returns whether a service can lose requests to other routes. Only the stages can measure the
    /// effect, because agents count requests by the routes of the active fleet file.
    pub(super) fn may_lose_requests(&self, service: &str) -> bool {
        let [old, new] = self.route_keys(service);
        !self.reach.changed.contains(service) || !old.is_subset(&new)
    }

    /// Returns whether the change adds, removes or edits the conditions of a service's routes.
    pub(super) fn has_other_routes(&self, service: &str) -> bool {
        let [old, new] = self.route_keys(service);
        old != new
    }

    fn route_keys(&self, service: &str) -> [BTreeSet<u64>; 2] {
        self.versions(service)
            .map(|service| service.routes.iter().map(Route::key).collect())
    }

    /// Returns whether some POP prefers another region for the service than it did before.
    pub(super) fn changes_preferred_region(&self, service: &str) -> bool {
        self.old.pops.keys().any(|pop| {
            preferred(&self.old, pop.as_str(), service)
                != preferred(&self.new, pop.as_str(), service)
        })
    }

    /// Returns whether the service's requests go to other servers, or reach them in another way.
    pub(super) fn changes_destination(&self, service: &str) -> bool {
        let [old, new] = self.versions(service).map(|service| {
            let backends = service.backends.values().map(|of| {
                (
                    &of.endpoints,
                    &of.srv,
                    &of.kubernetes,
                    &of.path,
                    service.host_header_of(of),
                )
            });
            (Vec::from_iter(backends), &service.protocol, &service.tls)
        });
        old != new
    }

    fn changes_backends(&self, service: &str) -> bool {
        let [old, new] = self.versions(service);
        old.backends != new.backends
    }

    /// Returns whether every backend that the `staged` POPs prefer is also preferred by one of the
    /// `other` POPs, which would then see the same outage.
    pub(super) fn has_control_group(
        &self,
        service: &str,
        [other, staged]: &[BTreeSet<PopId>; 2],
    ) -> bool {
        let backends = |pops: &BTreeSet<PopId>| {
            BTreeSet::from_iter(
                pops.iter()
                    .map(|pop| preferred(&self.old, pop.as_str(), service)),
            )
        };
        backends(staged).is_subset(&backends(other))
    }

    pub(super) fn limit_changes(&self, service: &str) -> LimitChanges {
        let [old, new] = self.versions(service);
        let mut breaker = old.breaker.clone();
        // The trial timeout is derived from the service's timeouts.
        breaker.trial_timeout = new.breaker.trial_timeout;
        // These two count as changes of the concurrency limit.
        breaker.latency_target = new.breaker.latency_target;
        breaker.explicit = new.breaker.explicit;
        let has_smaller_backend = old.backends.iter().any(|(region, old)| {
            new.backends.get(region).is_none_or(|new| {
                is_lower(old.capacity_rps, new.capacity_rps)
                    || is_lower(old.capacity_rps_per_endpoint, new.capacity_rps_per_endpoint)
                    || new.endpoints.len() < old.endpoints.len()
            })
        });
        let of_agent = |of: fleet_config::Limits| {
            (
                of.max_concurrency,
                of.max_queue,
                of.queue_timeout,
                of.max_connections,
            )
        };
        LimitChanges {
            lowers_quota: lowers_quota(old, new),
            lowers_capacity: has_capacity(new)
                && (has_smaller_backend || old.failover != new.failover),
            lowers_concurrency: is_lower(
                old.limits.fleet_concurrency,
                new.limits.fleet_concurrency,
            ) || old.load_report != new.load_report
                || of_agent(old.limits) != of_agent(new.limits)
                || old.breaker.latency_target != new.breaker.latency_target
                || old.breaker.explicit != new.breaker.explicit,
            changes_breaker: breaker != new.breaker || old.failure_statuses != new.failure_statuses,
            changes_health_check: new.health_check.is_some()
                && (old.health_check != new.health_check || old.host_header != new.host_header),
        }
    }

    /// Returns how long after the commit the service's changed limits may first show their effect.
    pub(super) fn delay_of_limits(&self, service: &str) -> Duration {
        let changes = self.limit_changes(service);
        match &self.new.service(service).health_check {
            _ if changes == LimitChanges::default() => Duration::ZERO,
            Some(check) if changes.changes_health_check => {
                LIMITS_APPLY_WITHIN + check.interval * (check.fall + 1)
            }
            _ => LIMITS_APPLY_WITHIN,
        }
    }

    pub(super) fn candidate(&self, name: &str, report: &AgentReport) -> v1::StageCandidate {
        let mut agent = v1::StageCandidate {
            name: name.to_owned(),
            pop: report.pop.clone(),
            ..Default::default()
        };
        for (service, windows) in &report.services {
            agent.requests += windows.before.requests;
            agent.affected +=
                f64::from(self.changes_at(&report.pop, service)) * windows.before.requests;
        }
        agent
    }

    /// Returns whether a POP's requests for a service exercise the change. If the change edits
    /// backends or region orders, only the POPs whose preferred backend differs test all of it.
    fn changes_at(&self, pop: &str, service: &str) -> bool {
        let [old, new] =
            [&self.old, &self.new].map(|fleet| fleet.region_order(pop, service).next());
        let is_regional = self.changes_backends(service) || self.changes_preferred_region(service);
        self.reach.changed.contains(service) && (old != new || !is_regional)
    }
}
