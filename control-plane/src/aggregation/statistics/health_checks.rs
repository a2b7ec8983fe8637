//! Stores the health check results reported by this replica's agents. Memory is bounded because
//! there is one result for each endpoint assigned to an agent, and stale results are dropped.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use fleet_config::model;
use fleet_rules::{
    AgentId, BackendName, Buckets, PopId, Timestamp, probing::SOME_ADDRESSES_FAIL,
    text::is_unprintable,
};
use parking_lot::Mutex;
use rampmeter_api::v1;

use super::{SPAN, seconds};
use crate::{
    state::sessions::{AgentIdentity, health_checks::Assignment},
    store::{EndpointView, ReplicaView},
};

/// The maximum number of health checks of one endpoint that an agent's report may claim. No more
/// can run within [`SPAN`], even at the shortest health check interval.
const PROBES_LIMIT: u32 = 100;

/// The maximum number of characters kept of a failed health check's error message.
const ERROR_LIMIT: usize = 200;

/// The reason for an unhealthy endpoint whose only known check has passed.
const NOT_RISEN: &str = "too few checks in a row have passed";

/// The health check results of this replica's agents.
#[derive(Debug, Default)]
pub(crate) struct HealthCheckResults(Mutex<HashMap<BackendName, ByEndpoint>>);

/// Health check results, keyed by endpoint and then by the agent that ran the check.
type ByEndpoint = BTreeMap<String, BTreeMap<AgentId, ProbeFinding>>;

#[derive(Debug)]
struct ProbeFinding {
    pop: PopId,
    healthy: bool,
    error: String,
    /// The time at which this result becomes stale.
    until: Timestamp,
    /// The time of the most recent successful health check.
    succeeded: Option<Timestamp>,
    /// The number of health checks sent in each second, newest last.
    sent: Buckets<u64>,
}

impl HealthCheckResults {
    /// Records an agent's health check results, ignoring endpoints that are not assigned to the
    /// agent. Returns the backends that must be evaluated immediately because an endpoint's health
    /// changed.
    pub(crate) fn add_reports(
        &self,
        prober: &AgentIdentity,
        probes: &[v1::ProbeReport],
        assignment: &Assignment,
        config: &model::Fleet,
        now: Timestamp,
    ) -> Vec<BackendName> {
        let mut news = Vec::new();
        let mut backends = self.0.lock();
        for probe in probes {
            let Some(name) = assignment.backend_of(&probe.backend, &probe.endpoint) else {
                continue;
            };
            let service = config.backend(name).map(|_| config.service(name.service()));
            let Some(check) = service.and_then(|service| service.health_check.as_ref()) else {
                continue;
            };
            let at = now - Duration::from_millis(u64::from(probe.age_ms));
            let of_backend = backends.entry(name.clone()).or_default();
            let endpoint = of_backend.entry(probe.endpoint.clone()).or_default();
            let found = ProbeFinding::of(probe, prober, at, at + check.fresh_for());
            if found.replace_previous(prober, endpoint, now) {
                news.push(name.clone());
            }
        }
        news
    }

    /// Adds the current health check results to `view`, this replica's statistics for a backend. If
    /// `view` is `None` but there are results, returns statistics that contain only those results.
    pub(crate) fn join(
        &self,
        view: Option<ReplicaView>,
        name: &BackendName,
        now: Timestamp,
    ) -> Option<ReplicaView> {
        let mut backends = self.0.lock();
        let Some(of_backend) = backends.get_mut(name) else {
            return view;
        };
        of_backend.retain(|_, probers| {
            probers.retain(|_, found| found.until > now);
            !probers.is_empty()
        });
        if of_backend.is_empty() {
            backends.remove(name);
            return view;
        }
        let endpoints = of_backend
            .iter()
            .flat_map(|(e, probers)| views(e, probers, now));
        Some(ReplicaView {
            endpoints: endpoints.collect(),
            ..view.unwrap_or_default()
        })
    }

    /// Returns the last time that a health check of any of the backend's endpoints succeeded. If
    /// `pop` is given, only checks from that POP count.
    pub(crate) fn succeeded(&self, name: &BackendName, pop: Option<&PopId>) -> Option<Timestamp> {
        let backends = self.0.lock();
        let found = backends.get(name)?.values().flat_map(BTreeMap::values);
        let here = found.filter(|found| pop.is_none_or(|pop| found.pop == *pop));
        here.filter_map(|found| found.succeeded).max()
    }

    /// Drops backends that are no longer configured.
    pub(crate) fn retain(&self, keep: impl Fn(&BackendName) -> bool) {
        self.0.lock().retain(|name, _| keep(name));
    }
}

impl ProbeFinding {
    fn of(
        probe: &v1::ProbeReport,
        prober: &AgentIdentity,
        at: Timestamp,
        until: Timestamp,
    ) -> Self {
        let printable = probe.error.chars().filter(|c| !is_unprintable(*c));
        let mut sent = Buckets::default();
        *sent.at(seconds(at)) = probe.probes.min(PROBES_LIMIT).into();
        Self {
            pop: prober.pop.clone(),
            healthy: probe.healthy,
            error: printable.take(ERROR_LIMIT).collect(),
            until,
            succeeded: (probe.error.is_empty() || probe.error.starts_with(SOME_ADDRESSES_FAIL))
                .then_some(at),
            sent,
        }
    }

    /// Stores this health check result in place of the same agent's previous one. Returns whether
    /// the endpoint's health has changed. An endpoint without a previous result is assumed to have
    /// been healthy.
    fn replace_previous(
        mut self,
        prober: &AgentIdentity,
        endpoint: &mut BTreeMap<AgentId, Self>,
        now: Timestamp,
    ) -> bool {
        let before = endpoint.remove(&prober.agent);
        if !self.healthy && self.error.is_empty() {
            // A recovering endpoint is still out because of the error of an earlier check.
            let earlier = before.as_ref().filter(|before| !before.healthy);
            let error = earlier.map_or(NOT_RISEN, |before| before.error.as_str());
            error.clone_into(&mut self.error);
        }
        let changed = before.as_ref().is_none_or(|before| before.healthy) != self.healthy;
        let is_partial = |found: &Self| found.error.starts_with(SOME_ADDRESSES_FAIL);
        let changed = changed || before.as_ref().is_some_and(is_partial) != is_partial(&self);
        if let Some(mut before) = before {
            self.succeeded = self.succeeded.max(before.succeeded);
            self.sent
                .take()
                .for_each(|(second, count)| *before.sent.at(second) += count);
            before.sent.keep_from(super::first_second(SPAN, now));
            self.sent = before.sent;
        }
        endpoint.insert(prober.agent.clone(), self);
        changed
    }

    fn per_second(&self, now: Timestamp) -> f64 {
        let count: u64 = self.sent.since(super::first_second(SPAN, now)).sum();
        count as f64 / SPAN.as_secs_f64()
    }
}

/// Summarises the health check results for one endpoint, with one entry per POP.
fn views(
    endpoint: &str,
    probers: &BTreeMap<AgentId, ProbeFinding>,
    now: Timestamp,
) -> impl Iterator<Item = EndpointView> {
    let mut pops = BTreeMap::<&PopId, EndpointView>::new();
    for (agent, found) in probers {
        let view = pops.entry(&found.pop).or_insert_with(|| EndpointView {
            endpoint: endpoint.to_owned(),
            pop: found.pop.clone(),
            healthy: 0,
            unhealthy: 0,
            probers: Vec::new(),
            error: String::new(),
            probes: 0.0,
        });
        if found.healthy {
            view.healthy += 1;
        } else {
            view.unhealthy += 1;
        }
        view.probers.push(agent.clone());
        view.probes += found.per_second(now);
        if view.error.is_empty() {
            view.error.clone_from(&found.error);
        }
    }
    pops.into_values()
}
