//! Defines `Plane`, which holds every part of one replica. Only start-up code and the API use this type.

use std::sync::Arc;

use crate::{
    agent_streams::{StreamContext, adapters::Adapters},
    aggregation::AggregationContext,
    auth::{Access, AuthContext},
    decisions::DecisionContext,
    recovery::RecoveryContext,
    reporting::{ReportingContext, links::Link},
    state::StateContext,
    store::{ReplicaId, Store},
};

/// One replica of the control plane.
pub struct Plane {
    streams: Arc<StreamContext>,
    pub(crate) reporting: Arc<ReportingContext>,
    /// Links to other tools that the dashboard shows.
    pub(crate) links: Vec<Link>,
}

builds_on!(Plane, streams: StreamContext);

/// The settings of a replica. The default authenticates no client.
#[derive(Default)]
pub(crate) struct Settings {
    pub(crate) access: Access,
    pub(crate) adapters: Adapters,
    pub(crate) links: Vec<Link>,
    /// The value of `--region`, or an empty string.
    pub(crate) region: String,
}

impl Plane {
    /// Creates a replica with the default settings, which has not started yet.
    pub fn new(name: ReplicaId, store: Arc<dyn Store>, store_name: String) -> Self {
        Self::configured(name, store, store_name, Settings::default())
    }

    pub(crate) fn configured(
        name: ReplicaId,
        store: Arc<dyn Store>,
        store_name: String,
        settings: Settings,
    ) -> Self {
        let state = StateContext::new(name, store, store_name, settings.region);
        let auth = AuthContext::new(state.clone(), settings.access);
        let decisions = DecisionContext::new(AggregationContext::new(state));
        let recovery = RecoveryContext::new(decisions.clone(), auth);
        Self {
            streams: StreamContext::new(recovery, settings.adapters),
            reporting: ReportingContext::new(decisions),
            links: settings.links,
        }
    }
}
