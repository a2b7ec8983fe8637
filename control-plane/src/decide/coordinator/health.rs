//! Health checks: merges what probers find, and tells agents which endpoints are unhealthy.

use std::collections::BTreeMap;

use breaker_core::{
    AgentId, BackendName, PopId,
    probing::{Unhealthy, partly_unhealthy},
};
use rampmeter_api::v1;

use super::Coordinator;
use crate::{
    config::Fleet,
    decide::probes,
    events,
    store::{BackendState, EndpointView, ReplicaId, ReplicaView},
};

/// What is known of a backend's endpoints.
pub(super) type EndpointHealth = BTreeMap<String, Unhealthy>;

impl Coordinator {
    /// Merges the findings of all replicas, and sends agents, and records as events, what
    /// changed. Until this replica has findings about every endpoint, or about one that is
    /// unhealthy, agents keep what they hold from before.
    pub(super) async fn judge_endpoints(
        &mut self,
        state: &BackendState,
        fleet: &Fleet,
        figures: &ReplicaView,
    ) {
        let name = &state.name;
        let mut health = probes::unhealthy(&fleet.config, name, figures);
        for endpoint in probes::partly_failing(figures).into_keys() {
            health.insert(partly_unhealthy(endpoint), Unhealthy::Everywhere);
        }
        let memory = self.memory.entry(name.clone()).or_default();
        let complete = probes::is_complete(&fleet.config, name, figures);
        if memory.health.is_none() && health.is_empty() && !complete {
            return;
        }
        let before = memory.health.replace(health.clone());
        let known = before.is_some();
        let before = before.unwrap_or_default();
        if known && before == health {
            return;
        }
        // Update readers first, so that they are not behind agents.
        self.plane.board.show_figures(name, figures);
        self.plane
            .table
            .publish_health(name, probes::wire(name, &health));
        let mut news = Vec::new();
        for endpoint in probes::configured(&fleet.config, name) {
            let now_is = health.get(&endpoint);
            if before.get(&endpoint) == now_is || !self.writes_event(state, &endpoint) {
                continue;
            }
            let views = figures.endpoints.iter().filter(|v| v.endpoint == endpoint);
            let (kind, summary) = in_words(name.as_str(), &endpoint, now_is, views);
            tracing::info!(backend = %name, endpoint, kind = kind.as_str_name(), "{summary}");
            news.push(events::of_backend(&self.plane, name, kind, summary));
        }
        if !news.is_empty() {
            self.plane.append(name.clone(), news).await;
        }
    }

    /// Every replica sees the change and nothing is committed, so one of them writes the event:
    /// the first by name whose agents probe the endpoint.
    fn writes_event(&self, state: &BackendState, endpoint: &str) -> bool {
        let probes = |view: &ReplicaView| view.endpoints.iter().any(|v| v.endpoint == endpoint);
        let memory = self.memory.get(&state.name);
        let own = memory
            .and_then(|m| m.view.as_ref())
            .filter(|view| probes(view));
        let others = state.others.iter().filter(|(_, view)| probes(view));
        let probing = others
            .map(|(name, _)| name)
            .chain(own.map(|_| &self.plane.name));
        let live = || {
            self.plane
                .peers
                .replicas()
                .into_iter()
                .map(|(name, _)| name)
        };
        // No agent probes it any more.
        let first: Option<ReplicaId> = probing.min().cloned().or_else(|| live().min());
        first.is_none_or(|first| first == self.plane.name)
    }
}

/// Whether health checks find every endpoint of a backend unhealthy, at a POP or everywhere.
pub(super) fn is_all_unhealthy(
    fleet: &Fleet,
    name: &BackendName,
    health: Option<&EndpointHealth>,
    pop: Option<&PopId>,
) -> bool {
    health.is_some_and(|health| probes::is_hopeless(&fleet.config, name, health, pop))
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
        match probers.is_empty() {
            true => "nobody".to_owned(),
            false => probers.join(", "),
        }
    };
    match health {
        Some(unhealthy) => {
            let finders = probers(&mut views.clone().filter(|v| v.unhealthy > 0));
            let error = probes::why(views);
            let why = if error.is_empty() {
                "no reason known"
            } else {
                &error
            };
            let text = format!(
                "{endpoint} of {name} takes no requests {}: health checks of {finders} fail: {why}",
                probes::place(unhealthy)
            );
            (v1::EventKind::EndpointUnhealthy, text)
        }
        None => {
            let finders = probers(&mut views.clone());
            let text = format!(
                "{endpoint} of {name} takes requests again everywhere: it is probed by {finders}"
            );
            (v1::EventKind::EndpointHealthy, text)
        }
    }
}
