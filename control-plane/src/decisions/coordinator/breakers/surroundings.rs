//! Provides the controller with what it needs beyond a backend's own statistics: the state of other
//! regions, other backends, agents and health checks.

use std::time::Duration;

use fleet_rules::{
    AgentId, BackendName, Breaker, PopId, Timestamp, breaker::TrialCandidate,
    controller::Surroundings,
};

use crate::{
    decisions::{
        DecisionContext, coordinator::endpoint_health::EndpointHealth, drills, health_checks,
        write_regions,
    },
    state::{config::ActiveConfig, store_calls},
};

/// Answers the breaker controller's questions about the rest of the fleet, such as other backends,
/// agents and health checks, while the controller evaluates one backend.
pub(super) struct BackendSurroundings<'a> {
    pub(super) ctx: &'a DecisionContext,
    pub(super) fleet: &'a ActiveConfig,
    pub(super) name: &'a BackendName,
    pub(super) health: Option<&'a EndpointHealth>,
    /// Whether this replica is responsible for setting the backend's throttle, which is the
    /// fraction of requests that agents admit.
    pub(super) throttles: bool,
    pub(super) has_new_endpoints: bool,
    /// Whether any request has been meant for the backend lately.
    pub(super) is_wanted: bool,
}

impl BackendSurroundings<'_> {
    /// Returns the backend's health check interval, or `None` if it has no health checks.
    pub(super) fn check_interval(&self) -> Option<Duration> {
        let (service, _) = self.fleet.backend(self.name)?;
        service.health_check.as_ref().map(|check| check.interval)
    }
}

impl Surroundings for BackendSurroundings<'_> {
    fn trial_candidates(&self, now: Timestamp) -> Vec<TrialCandidate> {
        let mut candidates = self.ctx.statistics.candidates(self.name, now);
        candidates.extend(self.ctx.statistics.quiet_candidates(self.name, now));
        candidates.retain(|c| self.ctx.sessions.get(&c.agent).is_some());
        candidates
    }

    fn lease_id(&self) -> String {
        uuid::Uuid::new_v4().to_string()
    }

    fn idle_for(&self, agent: &AgentId, since: Timestamp) -> Duration {
        self.ctx.statistics.idle_for(self.name, agent, since)
    }

    fn probe_succeeded(&self, pop: Option<&PopId>) -> Option<Timestamp> {
        self.ctx.statistics.probes.succeeded(self.name, pop)
    }

    fn is_unhealthy_at(&self, pop: &PopId) -> bool {
        self.health.is_some_and(|health| {
            health_checks::is_hopeless(&self.fleet.file, self.name, health, Some(pop))
        })
    }

    fn may_open(&self, now: Timestamp) -> bool {
        self.ctx.snapshots.may_open(self.name, now)
    }

    fn is_region_down(&self, now: Timestamp) -> bool {
        self.ctx.snapshots.is_region_down(self.name.region(), now)
    }

    fn has_new_endpoints(&self) -> bool {
        self.has_new_endpoints
    }

    fn is_out_of_use(&self) -> bool {
        let service = self.fleet.file.service(self.name.service());
        !self.is_wanted
            && service.interchangeable_unasked().reads_follow_writes()
            && !write_regions::is_write_region(self.ctx, self.fleet, self.name)
    }

    fn is_left_by_drill(&self, breaker: &Breaker, now: Timestamp) -> bool {
        let service = self.ctx.snapshots.services.get(self.name.service());
        let drill = service.as_ref().and_then(|s| s.steering.drill.as_ref());
        let drill = drill.filter(|drill| drill.backend == *self.name);
        drill.is_some_and(|drill| drills::left_behind(drill, breaker, now))
    }

    fn was_unreachable(&self) -> bool {
        store_calls::has_just_recovered(self.ctx)
    }

    fn can_ask(&self) -> bool {
        true
    }

    fn throttles(&self) -> bool {
        self.throttles
    }
}
