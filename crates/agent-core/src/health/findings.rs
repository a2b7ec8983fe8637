//! Tracks which endpoints this agent health-checks, its own results, and the fleet's results. The
//! code takes the time as an argument instead of reading a clock.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use fleet_config::{
    Endpoint, HealthCheck, HostHeader, UpstreamProtocol,
    model::{Backend, Fleet, Service},
};
use fleet_rules::{
    BackendName, Timestamp,
    ids::{PopId, ServiceName},
    probing::{Health, RiseFall, partly_unhealthy},
};
use rampmeter_api::v1;
use tokio::sync::Notify;

use super::connections::ConnectionChecks;

/// How long the agent must be without a control plane, in health check intervals, before it checks
/// all endpoints itself. Until then, it uses the last results that it received from the fleet.
const ALONE_AFTER: u32 = 2;

/// The maximum number of health check results in one report to the control plane. With the longest
/// possible names and errors, a full report takes about 150 KiB.
const MAX_IN_REPORT: usize = 256;

/// Identifies the target of a health check: one endpoint of one backend, written as in the fleet
/// file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProbeTarget {
    pub backend: BackendName,
    pub endpoint: String,
}

/// The settings for health-checking one endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Job {
    /// The endpoint, with the check's port if it has one.
    pub endpoint: Endpoint,
    pub check: HealthCheck,
    /// The value of the `Host` header in health check requests.
    pub host: String,
    /// Whether HTTP checks use HTTP/2. They do so only on the port of a service that uses it.
    pub http2: bool,
}

impl Job {
    /// Creates the health check settings for an endpoint of the given backend.
    pub fn new(
        endpoint: &Endpoint,
        check: &HealthCheck,
        (service, backend): (&Service, &Backend),
    ) -> Self {
        let own_port = endpoint.port;
        let endpoint = Endpoint {
            port: check.port.unwrap_or(own_port),
            ..endpoint.clone()
        };
        let host = check.host.clone();
        let host = host.unwrap_or_else(|| match service.host_header_of(backend) {
            HostHeader::Name(name) => name,
            HostHeader::Client | HostHeader::Endpoint => endpoint.authority(),
        });
        Self {
            http2: service.protocol == UpstreamProtocol::Http2 && endpoint.port == own_port,
            endpoint,
            check: check.clone(),
            host,
        }
    }
}

/// This agent's health check result for one endpoint.
#[derive(Debug, Clone)]
pub struct OwnFinding {
    pub health: Health,
    /// The error of the last health check, or an empty string if it succeeded.
    pub error: String,
    /// The time of the last health check.
    pub at: Timestamp,
    /// The number of health checks of this endpoint since its result was last reported to the
    /// control plane.
    unreported: u32,
    /// Whether some, but not all, of the endpoint's addresses are unhealthy.
    fails_in_part: bool,
}

/// The numbers of successful and failed health checks that this agent has run on one backend since
/// it started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProbeCounts {
    pub succeeded: u64,
    pub failed: u64,
}

/// All health check state of one agent.
#[derive(Debug)]
pub struct Findings {
    config: Option<Arc<Fleet>>,
    /// The backends that have a health check configured.
    checked: Arc<[BackendName]>,
    /// Whether the agent runs from a local file without a control plane, so that no other agent
    /// runs health checks for it.
    by_file: bool,
    /// The time at which the agent lost its stream to the control plane, or `None` while it is
    /// connected.
    disconnected_at: Option<Timestamp>,
    /// The services for which this agent health-checks every endpoint itself, because it has no
    /// control plane to supply other agents' results.
    pub alone: BTreeSet<ServiceName>,
    /// The endpoints that the control plane has assigned to this agent for health checks.
    assigned: BTreeSet<ProbeTarget>,
    /// The endpoints that this agent took out of rotation (ejected) because its requests to them
    /// failed. The agent health-checks these endpoints itself, even if they are assigned to other
    /// agents.
    ejected: BTreeSet<ProbeTarget>,
    /// The new endpoints that are waiting for their first health check. The agent checks them
    /// itself, even if they are assigned to other agents.
    unchecked: BTreeSet<ProbeTarget>,
    found: BTreeMap<ProbeTarget, OwnFinding>,
    /// For each backend, the endpoints that the fleet's health checks find unhealthy from this
    /// agent's point of presence (POP).
    by_fleet: BTreeMap<BackendName, BTreeSet<String>>,
    pub counts: BTreeMap<BackendName, ProbeCounts>,
    /// Whether the health check results must be reported to the control plane on the background
    /// task's next run, without waiting for the regular interval.
    urgent: bool,
    reported: Timestamp,
    /// The connection checks of idle and new endpoints.
    pub connections: ConnectionChecks,
    /// Notified when the set of endpoints to check changes.
    pub changed: Arc<Notify>,
}

impl Findings {
    /// Creates the initial health check state, for an agent that has no configuration yet and
    /// counts as disconnected from the control plane starting at `now`.
    pub fn new(now: Timestamp) -> Self {
        Self {
            config: None,
            checked: Arc::default(),
            by_file: false,
            disconnected_at: Some(now),
            alone: BTreeSet::new(),
            assigned: BTreeSet::new(),
            ejected: BTreeSet::new(),
            unchecked: BTreeSet::new(),
            found: BTreeMap::new(),
            by_fleet: BTreeMap::new(),
            counts: BTreeMap::new(),
            urgent: false,
            reported: Timestamp::default(),
            connections: ConnectionChecks::default(),
            changed: Arc::default(),
        }
    }

    /// Updates which backends are health-checked after a configuration change, and drops the
    /// results of removed backends.
    pub fn configure(&mut self, config: Arc<Fleet>, by_file: bool, now: Timestamp) {
        let exists = |backend: &BackendName| config.backend(backend).is_some();
        self.by_fleet.retain(|backend, _| exists(backend));
        self.counts.retain(|backend, _| exists(backend));
        let services = config.services.values();
        let checked = services.filter(|service| service.health_check.is_some());
        let checked = checked.flat_map(|service| service.backends.values());
        self.checked = checked.map(|backend| backend.name.clone()).collect();
        self.config = Some(config);
        self.by_file = by_file;
        self.check(now);
        self.changed.notify_one();
    }

    /// Records that the stream to the control plane was established (`up`) or closed.
    pub fn connected(&mut self, up: bool, now: Timestamp) {
        if up {
            // The agent has just reconnected. Its own health check results are newer than the last
            // ones from the fleet, so keep using its own until the control plane sends an update.
            for backend in &*self.checked() {
                let mut unhealthy = self.unhealthy(backend);
                let in_part = self
                    .found
                    .iter()
                    .filter(|(target, found)| found.fails_in_part && target.backend == *backend);
                unhealthy.extend(in_part.map(|(target, _)| partly_unhealthy(&target.endpoint)));
                self.by_fleet.insert(backend.clone(), unhealthy);
            }
        }
        // Only the control plane uses connection checks, and it assigns them anew on each stream.
        if !self.connections.assigned().is_empty() {
            self.connections = ConnectionChecks::default();
            self.changed.notify_one();
        }
        self.disconnected_at = if up {
            None
        } else {
            self.disconnected_at.or(Some(now))
        };
        self.check(now);
    }

    /// Updates the set of services whose endpoints this agent health-checks entirely by itself. A
    /// service joins the set if the agent runs from a local file, or has been without a control
    /// plane for `ALONE_AFTER` of the service's check intervals. Returns whether the set changed.
    pub fn check(&mut self, now: Timestamp) -> bool {
        let Some(config) = &self.config else {
            return false;
        };
        let alone = |check: &HealthCheck| {
            let disconnected_at = self.disconnected_at.map(|since| now.since(since));
            self.by_file
                || disconnected_at
                    .is_some_and(|disconnected_at| disconnected_at >= check.interval * ALONE_AFTER)
        };
        let services = config.services.iter();
        let alone = services
            .filter(|(_, service)| service.health_check.as_ref().is_some_and(alone))
            .map(|(name, _)| name.clone())
            .collect();
        let changed = alone != self.alone;
        if changed {
            self.alone = alone;
            self.changed.notify_one();
        }
        changed
    }

    /// Applies the control plane's list of endpoints that this agent must health-check. Existing
    /// results are reported immediately, because the connected control plane replica may not have
    /// them.
    pub fn assign(&mut self, assignment: &v1::ProbeAssignment) {
        let targets = assignment.targets.iter().filter_map(|target| {
            let backend = BackendName::parse(&target.backend).ok()?;
            let endpoint = target.endpoint.clone();
            Some(ProbeTarget { backend, endpoint })
        });
        self.assigned = targets.collect();
        self.urgent = true;
        self.changed.notify_one();
    }

    /// Sets the endpoints that this agent took out of rotation (ejected) because its requests to
    /// them failed, so that the agent health-checks them itself.
    pub fn eject(&mut self, ejected: BTreeSet<ProbeTarget>) {
        if self.ejected != ejected {
            self.ejected = ejected;
            self.changed.notify_one();
        }
    }

    /// Sets the new endpoints that wait for their first health check.
    pub fn set_unchecked(&mut self, unchecked: BTreeSet<ProbeTarget>) {
        if self.unchecked != unchecked {
            self.unchecked = unchecked;
            self.changed.notify_one();
        }
    }

    /// Returns whether the endpoint is waiting for its first health check.
    pub fn is_unchecked(&self, target: &ProbeTarget) -> bool {
        self.unchecked.contains(target)
    }

    /// Returns whether this agent is responsible for health-checking the endpoint.
    pub fn is_ours(&self, target: &ProbeTarget) -> bool {
        self.alone.contains(target.backend.service()) || self.assigned.contains(target)
    }

    /// Returns whether this agent health-checks every IP address of the endpoint. That is the case
    /// if the agent is responsible for the endpoint, or if other agents have found some of the
    /// addresses failing.
    pub fn checks_all_addresses(&self, target: &ProbeTarget) -> bool {
        let by_fleet = self.by_fleet.get(&target.backend);
        self.is_ours(target)
            || by_fleet
                .is_some_and(|by_fleet| by_fleet.contains(&partly_unhealthy(&target.endpoint)))
    }

    /// Records whether some IP addresses of an otherwise healthy endpoint fail their health checks.
    /// `error` describes the failures, and is empty if no address fails.
    pub fn set_failing_addresses(&mut self, target: &ProbeTarget, error: String) {
        if let Some(found) = self
            .found
            .get_mut(target)
            .filter(|found| found.error.is_empty())
        {
            self.urgent |= found.fails_in_part == error.is_empty();
            found.fails_in_part = !error.is_empty();
            found.error = error;
        }
    }

    /// Applies the fleet's health check results for one backend.
    pub fn take_fleet(&mut self, health: &v1::BackendHealth, pop: &PopId) -> Option<BackendName> {
        let backend = BackendName::parse(&health.backend).ok()?;
        let here = |pops: &[String]| pops.is_empty() || pops.iter().any(|p| p == pop.as_str());
        let unhealthy = health.unhealthy.iter().filter(|e| here(&e.pops));
        let unhealthy = unhealthy.map(|e| e.endpoint.clone()).collect();
        self.by_fleet.insert(backend.clone(), unhealthy);
        self.changed.notify_one();
        Some(backend)
    }

    /// Returns the health checks that this agent should run, and drops the results for all other
    /// endpoints.
    pub fn jobs(&mut self) -> BTreeMap<ProbeTarget, Job> {
        let mut jobs = BTreeMap::new();
        let backends = self.config.iter().flat_map(|config| {
            config
                .backends()
                .map(|one| (&one.name, config.service(one.name.service()), one))
        });
        for (name, service, backend) in backends {
            let Some(check) = &service.health_check else {
                continue;
            };
            for endpoint in &backend.endpoints {
                let target = ProbeTarget {
                    backend: name.clone(),
                    endpoint: endpoint.to_string(),
                };
                let is_awaited = self.ejected.contains(&target) || self.is_unchecked(&target);
                if self.checks_all_addresses(&target) || is_awaited {
                    let job = Job::new(endpoint, check, (service, backend));
                    jobs.insert(target, job);
                }
            }
        }
        self.found.retain(|target, _| jobs.contains_key(target));
        jobs
    }

    /// Records the result of a health check, and returns whether the endpoint's health changed.
    pub fn probed(
        &mut self,
        target: &ProbeTarget,
        limits: RiseFall,
        answer: Result<(), String>,
        now: Timestamp,
    ) -> bool {
        let counts = self.counts.entry(target.backend.clone()).or_default();
        match answer {
            Ok(()) => counts.succeeded += 1,
            Err(_) => counts.failed += 1,
        }
        let by_fleet = self.by_fleet.get(&target.backend);
        let healthy = by_fleet.is_none_or(|by_fleet| !by_fleet.contains(&target.endpoint));
        let found = self
            .found
            .entry(target.clone())
            .or_insert_with(|| OwnFinding {
                health: Health::new(healthy),
                error: String::new(),
                at: now,
                unreported: 0,
                fails_in_part: false,
            });
        let before = found.health.is_healthy();
        found.health = found.health.after(answer.is_ok(), limits);
        found.error = answer.err().unwrap_or_default();
        found.at = now;
        found.unreported += 1;
        let changed = found.health.is_healthy() != before;
        self.urgent |= changed;
        changed
    }

    /// Returns the backends that have a health check configured.
    pub(crate) fn checked(&self) -> Arc<[BackendName]> {
        self.checked.clone()
    }

    /// Returns the backend's unhealthy endpoints. The answer comes from the fleet's health check
    /// results, or from this agent's own results if it runs all checks itself.
    pub fn unhealthy(&self, backend: &BackendName) -> BTreeSet<String> {
        let config = self
            .config
            .as_ref()
            .and_then(|config| config.backend_with_service(backend));
        let Some((_, configured)) = config.filter(|(service, _)| service.health_check.is_some())
        else {
            return BTreeSet::new();
        };
        let by_fleet = self.by_fleet.get(backend);
        let alone = self.alone.contains(backend.service());
        let unhealthy = |endpoint: &String| {
            let target = || ProbeTarget {
                backend: backend.clone(),
                endpoint: endpoint.clone(),
            };
            let own = alone.then(|| self.found.get(&target())).flatten();
            match own {
                Some(found) => !found.health.is_healthy(),
                None => by_fleet.is_some_and(|by_fleet| by_fleet.contains(endpoint)),
            }
        };
        let endpoints = configured.endpoints.iter().map(ToString::to_string);
        endpoints.filter(unhealthy).collect()
    }

    /// Returns this agent's health check result for each endpoint.
    pub fn found(&self) -> impl Iterator<Item = (&ProbeTarget, &OwnFinding)> {
        self.found.iter()
    }

    /// Returns the health check reports that are due to be sent to the control plane. After an
    /// endpoint's health changes or the agent reconnects, all results are reported. At other times,
    /// only new results are reported, once per `calm` interval.
    pub fn reports(&mut self, now: Timestamp, calm: Duration) -> Vec<v1::Report> {
        if !self.urgent && now.since(self.reported) < calm {
            return Vec::new();
        }
        let all = std::mem::take(&mut self.urgent);
        self.reported = now;
        let assigned = &self.assigned;
        let due = self
            .found
            .iter_mut()
            .filter(|(target, found)| assigned.contains(target) && (all || found.unreported > 0));
        let probes: Vec<_> = due
            .map(|(target, found)| report(target, found, now))
            .collect();
        let reports = probes.chunks(MAX_IN_REPORT).map(|probes| v1::Report {
            probes: probes.to_vec(),
            ..v1::Report::default()
        });
        reports.collect()
    }
}

fn report(target: &ProbeTarget, found: &mut OwnFinding, now: Timestamp) -> v1::ProbeReport {
    let age = now.since(found.at).as_millis();
    v1::ProbeReport {
        backend: target.backend.as_str().to_owned(),
        endpoint: target.endpoint.clone(),
        healthy: found.health.is_healthy(),
        age_ms: u32::try_from(age).unwrap_or(u32::MAX),
        error: found.error.clone(),
        probes: std::mem::take(&mut found.unreported),
    }
}
