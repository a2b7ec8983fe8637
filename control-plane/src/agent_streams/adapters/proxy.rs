//! Represents one Envoy or HAProxy as an agent. Keeps its session, reports and trial requests, and
//! the weights to send to it.

mod report;
mod siblings;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use fleet_config::Kind;
use fleet_rules::{BackendName, Timestamp, breaker::TrialOutcome, ids::ServiceName};
use tokio::sync::{mpsc, watch};

use super::{
    outcomes::Outcomes,
    weights::{OFFERED_FOR, Steering, TargetProxy},
};
use crate::{
    agent_streams::{StreamContext, grpc, receive_reports::ingest::Ingest},
    aggregation::{
        AggregationContext,
        evaluation_queue::{EvaluationQueue, TrialReport},
    },
    decisions::write_regions,
    state::{
        config::ActiveConfig,
        hosts,
        sessions::{AgentIdentity, DeliveryStatus, Duplicate, Session, TrialGrant},
    },
};

/// The time allowed for an Envoy or HAProxy to stop using a backend whose weight was set to zero. A
/// proxy that still sends requests to the backend after this time is reported as ignoring the
/// weights.
const OBEYS_WITHIN: Duration = Duration::from_secs(5);

/// The thresholds for detecting that a trial request is waiting for the backend rather than failing
/// fast. A trial request tests whether a backend has recovered. It counts as waiting if both of
/// these hold:
///
/// * It is still unfinished after `TRIAL_WAITS_AFTER`.
/// * It has been sent. Even if no report shows this, it counts as sent once the proxy should have
///   received `TRIAL_WAITS_REQUESTS` requests at its current request rate.
const TRIAL_WAITS_AFTER: Duration = Duration::from_secs(1);
const TRIAL_WAITS_REQUESTS: f64 = 4.0;

/// A proxy counts as busy if it receives at least this many requests per second. At this rate, a
/// gap of a few seconds without any request cannot be due to chance.
const BUSY: f64 = 3.0;

/// The period during which operators are warned that a proxy's heavy traffic to a backend has
/// suddenly stopped. Both ends of the range are measured from the last request.
const STOPPED: std::ops::Range<Duration> = Duration::from_secs(10)..Duration::from_mins(10);

/// An Envoy or HAProxy that is registered as an agent. Dropping this value removes the agent from
/// the fleet.
pub(super) struct Proxy {
    pub(super) ctx: Arc<StreamContext>,
    pub(super) session: Arc<Session>,
    /// The channel on which this agent is granted trial leases, which permit a request that tests
    /// whether a backend has recovered. Its messages are discarded, because the same leases are
    /// read from the control plane's table of decisions.
    grants: mpsc::Receiver<TrialGrant>,
    ingest: Ingest,
    /// The backends whose routing weight the control plane can set at this proxy.
    steerable: BTreeSet<BackendName>,
    backends: BTreeMap<BackendName, BackendUse>,
    /// The proxy's request rate for each service, per second.
    demand: BTreeMap<ServiceName, f64>,
    /// The routing weights and trial leases (permissions to send a trial request) that currently
    /// apply to this proxy, by service. Services that no decision affects have no entry.
    pub(super) steered: BTreeMap<ServiceName, Steering>,
    /// The configuration revision and the sequence number of the decisions from which the routing
    /// weights in `steered` were computed. They are kept so that only later changes need
    /// processing. `None` forces all weights to be recomputed.
    read: Option<(u64, u64)>,
    /// Tells whether a write region has changed since the weights were computed.
    write_regions: watch::Receiver<Option<Arc<write_regions::Published>>>,
    /// The term of each running switch of a write region. `steered` holds these services' requests.
    pub(super) switches: BTreeMap<ServiceName, u64>,
    notes: Vec<String>,
}

/// The state of a proxy's traffic to one backend.
#[derive(Debug, Default)]
struct BackendUse {
    /// When the proxy last had a request for this backend, even if that request was rejected or
    /// sent to a fallback region.
    wanted: Timestamp,
    /// Whether the service's request rate was at least [`BUSY`] when the proxy last had a request
    /// for this backend. Used to detect traffic that stops suddenly.
    was_busy: bool,
    siblings: siblings::Siblings,
    in_flight: u64,
    is_out: bool,
    /// When the backend was last taken out of rotation.
    out_since: Timestamp,
    /// The number of requests that were in flight when the backend was taken out of rotation, and
    /// that may still be running. Their failures are ignored, so that they cannot reopen the
    /// breaker of a recovered backend.
    stragglers: u64,
    trial: Option<Trial>,
    /// When the backend's routing weight at this proxy became zero, or `None` while the weight is
    /// above zero.
    unweighted_since: Option<Timestamp>,
    /// Whether the proxy kept sending requests to the backend despite a zero weight.
    is_disobeyed: bool,
    /// Fractions of a request that are carried over to the next report, because reports hold only
    /// whole numbers. The first is left over from the estimate of requests moved to another region.
    /// The second is left over from the estimate of requests that SHADOW (observe-only) mode kept
    /// from being moved or rejected.
    carried: [f64; 2],
}

#[derive(Debug)]
struct Trial {
    lease: String,
    granted: Timestamp,
    sent: Option<Timestamp>,
    is_over: bool,
}

impl Proxy {
    /// Registers the proxy as an agent. Fails if a connected agent already has its name.
    pub(super) fn join(
        ctx: &Arc<StreamContext>,
        who: AgentIdentity,
        peer: Option<IpAddr>,
    ) -> Result<Self, Duplicate> {
        let now = ctx.clock.now();
        if let Some(other) = ctx.peers.duplicate(&ctx.name, &who, now) {
            return Err(other);
        }
        // Mark all decisions as acknowledged, so that the proxy always counts as in sync. Envoy and
        // HAProxy never acknowledge decisions, and every change is passed to them immediately.
        let told = DeliveryStatus {
            acknowledged: u64::MAX,
            ..DeliveryStatus::default()
        };
        let (session, grants) = ctx.sessions.join(who, told, now)?;
        let who = &session.who;
        hosts::connected(ctx.as_ref(), &who.agent, peer);
        tracing::info!(agent = %who.agent, pop = %who.pop, version = %who.version, "an agent connected");
        Ok(Self {
            ctx: ctx.clone(),
            session,
            grants,
            ingest: Ingest::default(),
            steerable: BTreeSet::new(),
            backends: BTreeMap::new(),
            demand: BTreeMap::new(),
            steered: BTreeMap::new(),
            read: None,
            write_regions: ctx.write_regions.changed.subscribe(),
            switches: BTreeMap::new(),
            notes: Vec::new(),
        })
    }

    /// Returns the reason why the proxy must be disconnected, if there is one.
    pub(super) fn dismissal(&self, fleet: &ActiveConfig) -> Option<String> {
        let pop = &self.session.who.pop;
        if !fleet.file.pops.contains_key(pop) {
            return Some(format!("POP {pop} is no longer in the configuration"));
        }
        Some(self.session.dismissed.borrow().clone()).filter(|why| !why.is_empty())
    }

    /// Records the backends whose routing weight the control plane can set at this proxy. If the
    /// set has changed, all weights are recomputed at the next refresh.
    pub(super) fn set_steerable(&mut self, backends: BTreeSet<BackendName>) {
        if self.steerable != backends {
            self.steerable = backends;
            self.read = None;
        }
    }

    /// Sets the notes that `rampctl agents` shows for the proxy.
    pub(super) fn set_notes(&mut self, notes: Vec<String>) {
        if self.notes != notes {
            hosts::set_notes(self.ctx.as_ref(), &self.session.who.agent, &notes);
            self.notes = notes;
        }
    }

    /// Returns the backends to which the proxy kept sending requests despite a zero weight.
    pub(super) fn disobeyed(&self) -> impl Iterator<Item = &BackendName> {
        self.backends
            .iter()
            .filter(|(_, used)| used.is_disobeyed)
            .map(|(name, _)| name)
    }

    /// Returns the backends whose service was busy at this proxy and suddenly has no requests.
    pub(super) fn stopped(&self) -> impl Iterator<Item = &BackendName> {
        let now = self.ctx.clock.now();
        let stopped = self.backends.iter().filter(move |(name, used)| {
            used.was_busy
                && STOPPED.contains(&now.since(used.wanted))
                && self.demand(Some(name.service())) < 0.1
        });
        stopped.map(|(name, _)| name)
    }

    /// Returns the proxy's requests per second for `service`, or for all services together if
    /// `service` is `None`.
    pub(super) fn demand(&self, service: Option<&str>) -> f64 {
        match service {
            Some(service) => self.demand.get(service).copied().unwrap_or_default(),
            None => self.demand.values().sum(),
        }
    }

    pub(super) fn in_flight(&self, name: &BackendName) -> u64 {
        self.backends.get(name).map_or(0, |used| used.in_flight)
    }

    /// Returns whether a request that started at `began` was sent before the backend `name` was
    /// last taken out of rotation. The failure of such an old request must not reopen the breaker
    /// of a recovered backend.
    pub(super) fn is_straggler(&self, name: &BackendName, began: Timestamp) -> bool {
        self.backends
            .get(name)
            .is_some_and(|used| began < used.out_since)
    }

    /// Returns whether the proxy has permission to send a trial request, which tests whether a
    /// backend has recovered, but has not sent that request yet.
    pub(super) fn awaits_trial(&self) -> bool {
        let mut trials = self
            .backends
            .values()
            .filter_map(|used| used.trial.as_ref());
        trials.any(|trial| trial.sent.is_none() && !trial.is_over)
    }

    /// Recomputes this proxy's routing weights for each service whose decisions have changed.
    /// Weights that can change as time passes are recomputed too.
    pub(super) fn refresh(&mut self, fleet: &ActiveConfig) {
        while self.grants.try_recv().is_ok() {}
        let since = self
            .read
            .filter(|(revision, _)| *revision == fleet.revision);
        let (sequence, changed) = self
            .ctx
            .published
            .changed_services(since.map_or(0, |(_, sequence)| sequence));
        self.read = Some((fleet.revision, sequence));
        if since.is_none() {
            self.session.told().config_revision = fleet.revision;
            self.backends
                .retain(|name, _| fleet.backend(name).is_some());
            self.demand
                .retain(|name, _| fleet.file.services.contains_key(name));
        }
        let is_all_due = since.is_none() || self.write_regions.has_changed().unwrap_or(false);
        let old = self.steered.iter();
        let old = old.filter(|(_, steering)| is_all_due || !steering.is_steady());
        let mut due = BTreeSet::from_iter(old.map(|(service, _)| service.clone()));
        if is_all_due {
            self.write_regions.mark_unchanged();
            due.extend(self.read_switches(fleet));
        }
        due.extend(
            changed.iter().filter_map(|name| {
                Some(fleet.file.services.get_key_value(name.as_str())?.0.clone())
            }),
        );
        for service in due {
            self.steered.remove(&service);
            self.steer(fleet, service);
        }
    }

    /// Notes the running switches, and returns the services whose write region this proxy can be
    /// made to follow.
    fn read_switches(&mut self, fleet: &ActiveConfig) -> Vec<ServiceName> {
        let all = fleet.file.services.iter();
        let all = all.filter(|(_, service)| service.has_write_region());
        let switches = all.clone().filter_map(|(name, _)| {
            let term = write_regions::running_switch(self.ctx.as_ref(), name.as_str())?;
            Some((name.clone(), term))
        });
        self.switches = switches.collect();
        let steerable = BTreeSet::from_iter(self.steerable.iter().map(BackendName::service));
        let names = all.map(|(name, _)| name);
        let names = names.filter(|name| steerable.contains(name.as_str()));
        names.cloned().collect()
    }

    /// Confirms each running switch for which the proxy has stopped sending requests, or whose
    /// service it does not serve. `has_stopped` is asked only about services that can be steered.
    pub(super) fn confirm_switches(&self, has_stopped: impl Fn(&ServiceName, u64) -> bool) {
        let now = self.ctx.clock.now();
        for (service, &term) in &self.switches {
            let is_own = |name: &BackendName| name.service() == service.as_str();
            let mut used = self.backends.iter().filter(|(name, _)| is_own(name));
            let is_confirmed = if self.steerable.iter().any(is_own) {
                has_stopped(service, term) && used.all(|(_, used)| used.in_flight == 0)
            } else {
                used.all(|(_, used)| used.in_flight == 0 && now.since(used.wanted) >= STOPPED.end)
            };
            if is_confirmed {
                let agent = &self.session.who.agent;
                self.ctx
                    .write_regions
                    .confirm(agent, service.as_str(), term);
            }
        }
    }

    fn steer(&mut self, fleet: &ActiveConfig, service: ServiceName) {
        let who = &self.session.who;
        let now = self.ctx.clock.now();
        let has = |name: &BackendName| self.steerable.contains(name);
        let asker = TargetProxy {
            kind: self.session.kind,
            agent: Some(&who.agent),
            pop: &who.pop,
            has: &has,
        };
        let steering = Steering::of(self.ctx.as_ref(), fleet, &service, &asker);
        let demand = self.demand(Some(service.as_str()));
        for (at, backend) in fleet
            .file
            .region_order(who.pop.as_str(), service.as_str())
            .enumerate()
        {
            let name = &backend.name;
            let Some(used) = self.backends.get_mut(name) else {
                continue;
            };
            let weight = steering.as_ref().and_then(|steering| steering.weight(name));
            used.set_out(weight.is_some_and(|weight| weight.is_out), now);
            let is_unweighted = weight.is_some_and(|weight| weight.share <= 0.0);
            used.unweighted_since = is_unweighted.then(|| used.unweighted_since.unwrap_or(now));
            // Find the proxy's lease (permission) to send a trial request to this backend. If the
            // proxy holds several leases for the backend, they are used one at a time.
            let lease = steering
                .iter()
                .flat_map(|steering| &steering.leases)
                .find(|lease| lease.at == at);
            used.trial
                .take_if(|trial| lease.is_none_or(|lease| lease.id != trial.lease));
            if let Some(lease) = lease {
                let granted = lease.granted;
                let lease = lease.id.clone();
                let trial = used.trial.get_or_insert(Trial {
                    lease,
                    granted,
                    sent: None,
                    is_over: false,
                });
                if trial.waits(demand, now) {
                    let mut recent = self.ctx.proxy_outcomes.recent.lock();
                    recent
                        .entry(name.clone())
                        .or_default()
                        .record_waiting_trial();
                }
                if trial.sent.is_none() && now.since(trial.granted) >= OFFERED_FOR {
                    // The time for sending the trial request is over, and no report shows that it
                    // was sent. A busy Envoy must have routed a request to the backend by now, but
                    // Envoy does not report requests that found no healthy host. For a busy Envoy,
                    // therefore, assume that no host was healthy and count the trial as failed.
                    let has_vanished = self.session.kind == Kind::Envoy
                        && weight.is_some()
                        && self.steerable.contains(name)
                        && demand >= BUSY;
                    trial.end(
                        &self.ctx.evaluation_queue,
                        name,
                        if has_vanished {
                            TrialOutcome::Failed
                        } else {
                            TrialOutcome::Returned
                        },
                    );
                }
                used.unweighted_since = None;
            }
        }
        let Some(mut steering) = steering else { return };
        let trials = Vec::from_iter(
            steering
                .backends
                .iter()
                .map(|name| self.backends.get(name)?.trial.as_ref()),
        );
        let is_wanted = |trial: &Trial| trial.sent.is_none() && !trial.is_over;
        steering.offer_trials(|lease| trials[lease.at].is_some_and(is_wanted), demand, now);
        self.steered.insert(service, steering);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // Remove the proxy from the list of agents, and record that its connection was lost rather
        // than closed on purpose. Envoy and HAProxy never announce that they are disconnecting.
        grpc::forget(self.ctx.as_ref(), &self.session, false);
        let who = &self.session.who;
        tracing::info!(agent = %who.agent, pop = %who.pop, "an agent disconnected");
    }
}

impl BackendUse {
    fn set_out(&mut self, is_out: bool, now: Timestamp) {
        if is_out && !self.is_out {
            self.out_since = now;
            self.stragglers = self.in_flight;
        }
        self.is_out = is_out;
    }

    /// Updates the state of the proxy's traffic to this backend from newly reported `outcomes`.
    /// Failures of requests that were sent before the backend was taken out of rotation are removed
    /// from `outcomes`, because they must not reopen the breaker of a recovered backend.
    fn record(
        &mut self,
        ctx: &AggregationContext,
        name: &BackendName,
        outcomes: &mut Outcomes,
        now: Timestamp,
    ) {
        let late = outcomes.failed.min(self.stragglers);
        outcomes.failed -= late;
        self.stragglers = (self.stragglers - late).min(outcomes.in_flight);
        self.in_flight = outcomes.in_flight;
        if self
            .unweighted_since
            .is_some_and(|since| now.since(since) >= OBEYS_WITHIN)
            && outcomes.sent > 0
        {
            self.is_disobeyed = true;
        }
        let Some(trial) = &mut self.trial else { return };
        trial.sent = trial.sent.or((outcomes.sent > 0).then_some(now));
        let outcome = match outcomes.ended() {
            _ if trial.sent.is_none() => return,
            0 if outcomes.in_flight > self.stragglers => return,
            // The trial request is no longer in flight but has no outcome, so its client must have
            // disconnected. End the trial without a verdict.
            0 => TrialOutcome::Returned,
            ended if 2 * outcomes.served > ended => TrialOutcome::Succeeded,
            _ => TrialOutcome::Failed,
        };
        trial.end(&ctx.evaluation_queue, name, outcome);
    }
}

impl Trial {
    /// Returns whether the trial request appears to be waiting for the backend. Envoy does not
    /// report requests that are waiting for a connection, so the proxy's request rate (`demand`) is
    /// used to estimate whether the request has been sent.
    fn waits(&self, demand: f64, now: Timestamp) -> bool {
        let waited = now.since(self.sent.unwrap_or(self.granted));
        let is_sent = self.sent.is_some() || demand * waited.as_secs_f64() >= TRIAL_WAITS_REQUESTS;
        !self.is_over && is_sent && waited >= TRIAL_WAITS_AFTER
    }

    fn end(
        &mut self,
        evaluation_queue: &EvaluationQueue,
        backend: &BackendName,
        outcome: TrialOutcome,
    ) {
        if !self.is_over {
            let backend = backend.clone();
            let lease = self.lease.clone();
            // Queue the trial request's result for the task that evaluates the backend's breaker.
            // If the queue is full, the result is dropped, and the permission for this trial (the
            // lease) simply expires.
            evaluation_queue.trial(TrialReport {
                backend,
                lease,
                outcome,
                slow: false,
            });
            self.is_over = true;
        }
    }
}
