//! The released items of `control_plane::decide`.

pub mod candidate {
    use std::borrow::Cow;

    use breaker_core::{BackendName, Breaker, BreakerPolicy, Timestamp};

    use crate::{
        aggregation::AggregationContext,
        decisions::{alternatives, candidate},
        plane::{Plane, released::Fleet},
    };

    pub use crate::decisions::candidate::{
        CandidateBreaker as Beside, Candidates, Episode, Samples,
    };

    pub fn policies(fleet: &Fleet, name: &BackendName) -> Option<(Timestamp, BreakerPolicy)> {
        candidate::policies(&fleet.to_active(), name)
    }

    /// Returns the requests per second that other regions would take over from the backend, or
    /// infinity if they would take all.
    pub fn room(plane: &Plane, fleet: &Fleet, name: &BackendName, now: Timestamp) -> f64 {
        let others = alternatives::of(plane, &fleet.to_active(), name, &Breaker::new(0, now));
        let seen = plane.snapshots().get(name);
        let demand = seen.map_or(0.0, |seen| seen.figures.demand_milli as f64 / 1000.0);
        if others.is_alone() {
            others.absorbed * demand
        } else {
            f64::INFINITY
        }
    }

    pub fn widened<'a>(
        fleet: &Fleet,
        name: &BackendName,
        live: &'a BreakerPolicy,
    ) -> Cow<'a, BreakerPolicy> {
        candidate::widened(&fleet.to_active(), name, live)
    }
}

pub mod commit {
    pub use crate::decisions::commit::{
        ATTEMPTS, Attempt, BackendRecord, BackendRecord as Known, ServiceRecord as KnownService,
    };
}

pub mod coordinator {
    pub use crate::decisions::coordinator::{CALM, Coordinator, HOT, IDLE, SPACING};
}

pub mod drills {
    use breaker_core::steering::{Drill, DrillObservation};

    use crate::{
        aggregation::snapshots::services::ServiceSnapshot,
        decisions::drills,
        plane::{Plane, released::Fleet},
        store::ServiceView,
    };

    pub use crate::decisions::drills::left_behind;

    pub fn observe(
        plane: &Plane,
        fleet: &Fleet,
        drill: &Drill,
        figures: &ServiceView,
    ) -> DrillObservation {
        drills::observe(plane, &fleet.to_active(), drill, figures)
    }

    pub fn shown(plane: &Plane, fleet: &Fleet, seen: &ServiceSnapshot) -> Option<Drill> {
        drills::shown(plane, &fleet.to_active(), seen)
    }
}

pub mod probes {
    use std::collections::BTreeMap;

    use breaker_core::{BackendName, PopId, probing::Unhealthy};
    use fleet_config::FleetConfig;
    use rampmeter_api::v1;

    use crate::{
        decisions::health_checks,
        plane::{Plane, released::to_model},
        store::ReplicaView,
    };

    pub use crate::{
        decisions::health_checks::{place, why, wire},
        state::sessions::health_checks::Assignment,
    };

    pub fn configured<'a>(
        config: &'a FleetConfig,
        name: &BackendName,
    ) -> impl Iterator<Item = String> + 'a {
        Vec::from_iter(health_checks::configured(&to_model(config), name)).into_iter()
    }

    pub fn is_complete(config: &FleetConfig, name: &BackendName, figures: &ReplicaView) -> bool {
        health_checks::is_complete(&to_model(config), name, figures)
    }

    pub fn is_hopeless(
        config: &FleetConfig,
        name: &BackendName,
        unhealthy: &BTreeMap<String, Unhealthy>,
        pop: Option<&PopId>,
    ) -> bool {
        health_checks::is_hopeless(&to_model(config), name, unhealthy, pop)
    }

    pub async fn run(plane: &Plane) {
        health_checks::run(plane).await;
    }

    pub fn status(
        config: &FleetConfig,
        name: &BackendName,
        figures: &ReplicaView,
    ) -> Vec<v1::EndpointStatus> {
        health_checks::status(&to_model(config), name, figures)
    }

    pub fn unhealthy(
        config: &FleetConfig,
        name: &BackendName,
        figures: &ReplicaView,
    ) -> BTreeMap<String, Unhealthy> {
        health_checks::unhealthy(&to_model(config), name, figures)
    }
}

pub mod settle {
    use crate::{plane::Plane, recovery::startup};

    pub async fn remember_identity(plane: &Plane) {
        startup::remember_identity(plane).await;
    }

    pub async fn run(plane: &Plane) {
        startup::run(plane).await;
    }
}
