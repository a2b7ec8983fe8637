//! The released methods whose parameters are a `Plane` or the released view of the configuration.

use std::sync::Arc;

use breaker_core::{
    BackendName, Breaker, BreakerPolicy, Steering, Timestamp,
    breaker::Input,
    ids::ServiceName,
    steering::{SteeringInput, SteeringSettings, SteeringStep},
};
use fleet_config::FleetConfig;
use rampmeter_api::v1;

use crate::{
    aggregation::statistics::health_checks::HealthCheckResults,
    auth::Pki,
    decisions::{
        candidate::Candidates,
        commit::{Attempt, BackendRecord, ServiceRecord},
        coordinator::Coordinator,
    },
    plane::{
        Plane,
        released::{Fleet, to_model},
    },
    state::{
        agent_copies::AgentCopies,
        events::Caller,
        sessions::{AgentIdentity, health_checks::Assignment},
    },
    store::{Record, ReplicaView, StoreError},
};

impl Pki {
    pub async fn keep_current(&self, plane: &Plane) {
        self.keep_reloading(plane).await;
    }
}

impl AgentCopies {
    pub fn records(&self, fleet: &Fleet, now: Timestamp) -> Vec<(BackendName, Record)> {
        self.backend_records(&fleet.to_active(), now)
    }

    pub fn services(&self, fleet: &Fleet, now: Timestamp) -> Vec<(ServiceName, Steering)> {
        self.service_records(&fleet.to_active(), now)
    }
}

impl HealthCheckResults {
    pub fn record(
        &self,
        prober: &AgentIdentity,
        probes: &[v1::ProbeReport],
        assignment: &Assignment,
        config: &FleetConfig,
        now: Timestamp,
    ) -> Vec<BackendName> {
        self.add_reports(prober, probes, assignment, &to_model(config), now)
    }
}

impl Coordinator {
    pub fn new(plane: Arc<Plane>) -> Self {
        Self::with_context(plane)
    }
}

impl Candidates {
    pub fn look(&self, plane: &Plane, live: &Breaker, name: &BackendName, figures: &ReplicaView) {
        self.evaluate(plane, live, name, figures);
    }
}

impl BackendRecord {
    pub fn publish(&self, plane: &Plane, policy: &BreakerPolicy) {
        self.announce(plane, policy);
    }

    pub async fn attempt(
        &mut self,
        plane: &Plane,
        policy: &BreakerPolicy,
        input: Input<'_>,
        now: Timestamp,
    ) -> Result<Attempt, StoreError> {
        self.try_commit(plane, policy, input, now).await
    }

    pub async fn attempt_by(
        &mut self,
        plane: &Plane,
        policy: &BreakerPolicy,
        input: Input<'_>,
        now: Timestamp,
        caller: Option<&Caller>,
    ) -> Result<Attempt, StoreError> {
        self.try_commit_by(plane, policy, input, now, caller).await
    }
}

impl ServiceRecord {
    pub fn publish(&self, plane: &Plane) {
        self.announce(plane);
    }

    pub async fn attempt(
        &mut self,
        plane: &Plane,
        settings: &SteeringSettings,
        input: SteeringInput<'_>,
        now: Timestamp,
        caller: Option<&Caller>,
    ) -> Result<Attempt<SteeringStep>, StoreError> {
        self.try_commit(plane, settings, input, now, caller).await
    }
}
