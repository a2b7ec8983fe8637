//! Merges the health check results from all agents, and publishes which endpoints are unhealthy.

use std::collections::BTreeMap;

use fleet_rules::{
    AgentId, BackendName,
    probing::{Unhealthy, partly_unhealthy},
};
use rampmeter_api::v1;

use super::evaluation::{Evaluation, Views};
use crate::{
    decisions::health_checks,
    state::events,
    store::{EndpointView, ReplicaId, ReplicaView},
};

/// Maps each unhealthy endpoint of a backend to the POPs from which its health checks fail.
pub(super) type EndpointHealth = BTreeMap<String, Unhealthy>;

impl Evaluation {
    /// Merges all replicas' health check results for a backend, sends any changes to agents, and
    /// records them as events. The first message is sent only once every endpoint has a result or
    /// some endpoint is unhealthy. Until then, agents keep the health state that they had before
    /// this replica restarted.
    pub(super) async fn judge_endpoints(
        &mut self,
        state: &Views<BackendName, ReplicaView>,
        figures: &ReplicaView,
    ) {
        let (name, fleet) = (&state.name, &self.fleet);
        let mut health = health_checks::unhealthy(&fleet.file, name, figures);
        for endpoint in health_checks::partly_failing(figures).into_keys() {
            health.insert(partly_unhealthy(endpoint), Unhealthy::Everywhere);
        }
        let memory = self.memory.backends.entry(name.clone()).or_default();
        let complete = health_checks::is_complete(&fleet.file, name, figures);
        if memory.health.is_none() && health.is_empty() && !complete {
            return;
        }
        let before = memory.health.replace(health.clone());
        let known = before.is_some();
        let before = before.unwrap_or_default();
        if known && before == health {
            return;
        }
        // Update the API's cache (the snapshots) before notifying agents, so that the API never shows
        // older endpoint health than the agents have.
        self.ctx.snapshots.show_figures(name, figures);
        self.ctx
            .published
            .publish_health(name, health_checks::wire(name, &health));
        let mut news = Vec::new();
        for endpoint in health_checks::configured(&fleet.file, name) {
            let now_is = health.get(&endpoint);
            if before.get(&endpoint) == now_is || !self.writes_event(state, &endpoint) {
                continue;
            }
            let views = figures.endpoints.iter().filter(|v| v.endpoint == endpoint);
            let (kind, summary) = in_words(name.as_str(), &endpoint, now_is, views);
            tracing::info!(backend = %name, endpoint, kind = kind.as_str_name(), "{summary}");
            news.push(events::of_backend(self.ctx.as_ref(), name, kind, summary));
        }
        if !news.is_empty() {
            events::append(self.ctx.as_ref(), name.clone(), news).await;
        }
    }

    /// Returns whether this replica should record the event for a change in an endpoint's health.
    /// Every replica sees the change, so one is chosen to avoid duplicates: the replica whose name
    /// sorts first among those whose agents check the endpoint.
    fn writes_event(&self, state: &Views<BackendName, ReplicaView>, endpoint: &str) -> bool {
        let probes = |view: &ReplicaView| view.endpoints.iter().any(|v| v.endpoint == endpoint);
        let own = state.own.as_ref().filter(|view| probes(view));
        let others = state.others.iter().filter(|(_, view)| probes(view));
        let probing = others
            .map(|(name, _)| name)
            .chain(own.map(|_| &self.ctx.name));
        let live = || self.ctx.peers.replicas().into_iter().map(|(name, _)| name);
        // If no agent checks the endpoint any more, the event is recorded by the running replica
        // whose name sorts first.
        let first: Option<ReplicaId> = probing.min().cloned().or_else(|| live().min());
        first.is_none_or(|first| first == self.ctx.name)
    }
}

fn in_words<'a>(
    name: &str,
    endpoint: &str,
    health: Option<&Unhealthy>,
    views: impl Iterator<Item = &'a EndpointView> + Clone,
) -> (v1::EventKind, String) {
    let probers = |views: &mut dyn Iterator<Item = &'a EndpointView>| {
        let probers: Vec<_> = views
            .flat_map(|v| &v.probers)
            .map(AgentId::as_str)
            .collect();
        if probers.is_empty() {
            "nobody".to_owned()
        } else {
            probers.join(", ")
        }
    };
    match health {
        Some(unhealthy) => {
            let finders = probers(&mut views.clone().filter(|v| v.unhealthy > 0));
            let error = health_checks::why(views);
            let why = if error.is_empty() {
                "reason unknown"
            } else {
                &error
            };
            let text = format!(
                "{endpoint} of {name} gets no requests {}, because health checks by {finders} \
                 fail: {why}",
                health_checks::location(unhealthy)
            );
            (v1::EventKind::EndpointUnhealthy, text)
        }
        None => {
            let finders = probers(&mut views.clone());
            let text = format!(
                "{endpoint} of {name} gets requests from every POP again; it is health-checked \
                 by {finders}"
            );
            (v1::EventKind::EndpointHealthy, text)
        }
    }
}
