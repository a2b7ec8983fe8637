//! The state of the agent's background task, which turns decisions, local breakers and counters
//! into admission rules and reports. Requests never take its lock. All code here is synchronous,
//! and is called from `drive.rs` and `stream.rs`.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use breaker_core::{BackendName, Steering, Timestamp, breaker::TrialOutcome, ids::ServiceName};
use fleet_config::Kind;
use rampmeter_api::{
    convert::{decision::Decision, duration_up_to},
    v1,
};
use tokio::sync::Notify;

use crate::{
    admit::{backend::BackendIndex, gate::CoreGate, snapshot::Snapshot},
    clock::{Clock, unix_ms},
    config::configuration::ConfigSource,
    extension::{Attachment, Extension, ExtensionSlot},
    fleet::{
        apply::Decisions,
        backend_state::{BackendState, Context},
        backup::ReceivedBackup,
        discovery::Discovery,
        endpoint_drains::EndpointDrains,
        link::{Connected, Due, Link, LinkStatus, Sources},
        local::Identity,
        report::Pace,
        service_state::ServiceState,
        splits::Splits,
        stage::Stage,
        traffic::Traffic,
        usage::Usage,
    },
    health::findings::Findings,
};

/// How long the agent trusts a decision after the control plane last confirmed it. The control
/// plane's `Welcome` message can set a different duration.
pub const VALID_FOR: Duration = Duration::from_secs(30);

/// The number of times per second that the background task runs. Each run also checks a few idle
/// backends, because their state can change without any request or message, for example when a
/// decision expires.
const TURNS: usize = 50;

/// The maximum number of idle backends that one run of the background task checks for state
/// changes, such as an expired decision.
const PATROLLED: usize = 40;

/// If two runs of the background task are further apart than this, the agent assumes that its
/// process or machine was suspended and that requests have piled up.
const STOOD_STILL: Duration = Duration::from_millis(500);

/// The maximum number of trial request results that are buffered while the agent is disconnected
/// from the control plane. Dropping older results is harmless, because the leases that permitted
/// those trials have expired: a backend has only one or two leases at a time.
const MAX_RESULTS: usize = 256;

/// The state of one agent's background task, which exchanges decisions and reports with the control
/// plane.
#[derive(Debug)]
pub struct Control {
    /// This agent's name and POP.
    pub identity: Identity,
    /// The kind of agent, such as a gateway or a tower layer.
    pub kind: Kind,
    /// The agent's clock.
    pub clock: Clock,
    pub table: Arc<ArcSwap<Snapshot>>,
    pub(crate) wake: Arc<Notify>,
    pub cores: usize,
    /// The Unix time in hours. Requests mix it into the hash of their load-shedding key, so that
    /// the shedding order changes every hour.
    hour: Arc<AtomicU64>,
    pub decisions: Decisions<BackendName, Decision>,
    /// The state of each backend. Values are boxed, because a `BTreeMap`'s nodes are often half
    /// empty.
    pub backends: BTreeMap<BackendName, Box<BackendState>>,
    pub steerings: Decisions<ServiceName, Steering>,
    pub services: BTreeMap<ServiceName, Box<ServiceState>>,
    pub valid_for: Duration,
    /// The services whose requests have been rejected because of a control plane decision since the
    /// control plane stopped responding. Their decisions expire sooner, so that a recovered backend
    /// is not kept blocked.
    pub(super) refusing: BTreeSet<ServiceName>,
    /// When a decision from the control plane last caused this agent to reject requests. Shortly
    /// after that, the agent checks more often that the control plane is still responding.
    pub(super) refused_at: Option<Timestamp>,
    /// The time until which heartbeats do not extend the validity of stored decisions. It is set
    /// when the control plane's store recovers from an outage, because decisions from before the
    /// outage may be outdated.
    pub(super) unconfirmed_until: Timestamp,
    /// Whether the control plane has failed to respond to a heartbeat.
    pub(super) is_unanswered: bool,
    /// The identity of the fleet that the stored decisions belong to. It is empty until a control
    /// plane sends it.
    pub(crate) fleet: String,
    pub(crate) link: Option<Link>,
    pub status: LinkStatus,
    /// The status of the connected replica. Its POP sizes outlast the stream.
    pub(super) replica: v1::ReplicaStatus,
    /// Whether the last replica that responded rejected this agent.
    pub(crate) is_rejected: bool,
    /// The regions that accept no connections while no control plane decides for this agent.
    pub(super) lost_regions: BTreeSet<String>,
    /// The last time at which this agent had lost its control plane.
    pub(super) unguided_at: Option<Timestamp>,
    pub probing: Findings,
    pub(super) extension: ExtensionSlot,
    /// A slot in which the proxy stores its own state for use by the background task.
    pub attachment: Attachment,
    pub(super) usage: Usage,
    pub(super) endpoint_drains: EndpointDrains,
    pub splits: Splits,
    pub(super) stage: Stage,
    pub(super) traffic: Traffic,
    pub(crate) backup: ReceivedBackup,
    /// The service discovery state of each backend whose endpoints this agent discovers.
    pub discovery: BTreeMap<BackendName, Discovery>,
    pace: Pace,
    /// The backends that the background task must evaluate on every run, because they have
    /// requests, failures, a decision that changes over time, or something to report.
    /// `awake_services` lists such services.
    awake: BTreeSet<BackendName>,
    awake_services: BTreeSet<ServiceName>,
    /// The index of the next backend in the round-robin check of idle backends.
    patrol: usize,
    /// When the background task last ran. A long gap reveals that the process was suspended.
    last_turn: Timestamp,
    /// The last period during which the agent's process was suspended, as (end, start).
    stood_still: Option<(Timestamp, Timestamp)>,
    results: VecDeque<v1::TrialResult>,
    pub source: ConfigSource,
    pub(crate) yaml: Option<(u64, String)>,
    /// Why the latest configuration was rejected, if it was.
    pub config_error: Option<String>,
    /// The error for which the agent rejected the latest version of its host file or of a
    /// certificate, or `None` if there was no error.
    pub host_error: Option<String>,
    host_warning: Option<String>,
    /// The state files that need to be written.
    pub unsaved: Unsaved,
}

/// Flags for the state files that need to be written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Unsaved {
    /// Whether the configuration needs to be saved.
    pub config: bool,
    /// Whether the decisions need to be saved.
    pub decisions: bool,
    /// Whether the agent's generated name needs to be saved.
    pub name: bool,
}

impl Unsaved {
    /// Marks the files in `failed` as unsaved again, so that writing them is retried.
    pub fn keep(&mut self, failed: Self) {
        self.config |= failed.config;
        self.decisions |= failed.decisions;
        self.name |= failed.name;
    }
}

impl Control {
    /// Returns the warning that the host file does not suit the agent's traffic, if there is one.
    #[doc(hidden)]
    pub fn host_warning(&self) -> Option<String> {
        self.host_warning.clone()
    }

    /// Sets or clears the warning about the host file, which `rampctl status` shows.
    #[doc(hidden)]
    pub fn set_host_warning(&mut self, warning: Option<String>) {
        self.host_warning = warning;
    }

    /// Creates the state of an agent that has no configuration and no decisions yet.
    pub fn new(identity: Identity, cores: usize) -> Self {
        let clock = Clock::new();
        Self {
            identity,
            kind: Kind::Gateway,
            clock,
            table: Arc::new(ArcSwap::from_pointee(Snapshot::empty())),
            wake: Arc::new(Notify::new()),
            cores,
            extension: ExtensionSlot::default(),
            attachment: Attachment::default(),
            hour: Arc::new(AtomicU64::new(unix_hour())),
            decisions: Decisions::default(),
            backends: BTreeMap::new(),
            steerings: Decisions::default(),
            services: BTreeMap::new(),
            valid_for: VALID_FOR,
            refusing: BTreeSet::new(),
            refused_at: None,
            unconfirmed_until: Timestamp::default(),
            is_unanswered: false,
            fleet: String::new(),
            link: None,
            status: LinkStatus::default(),
            replica: v1::ReplicaStatus::default(),
            is_rejected: false,
            lost_regions: BTreeSet::new(),
            unguided_at: None,
            probing: Findings::new(clock.now()),
            usage: Usage::default(),
            endpoint_drains: EndpointDrains::default(),
            splits: Splits::default(),
            stage: Stage::default(),
            traffic: Traffic::default(),
            backup: ReceivedBackup::default(),
            discovery: BTreeMap::new(),
            pace: Pace::default(),
            awake: BTreeSet::new(),
            awake_services: BTreeSet::new(),
            patrol: 0,
            last_turn: clock.now(),
            stood_still: None,
            results: VecDeque::new(),
            source: ConfigSource::None,
            yaml: None,
            config_error: None,
            host_error: None,
            host_warning: None,
            unsaved: Unsaved::default(),
        }
    }

    /// Sets the size of the response cache. Must be called before any configuration is installed.
    #[cfg(feature = "cache")]
    pub fn keep_answers(&self, within: fleet_config::CacheBytes) {
        self.table.store(Arc::new(Snapshot::with_cache(within)));
    }

    /// Registers the hooks through which a proxy attaches its own state to configurations. The
    /// hooks run on the active configuration now, and on each later one before requests use it.
    /// Only the first call has an effect.
    pub fn extend(&self, extension: &'static dyn Extension) {
        self.extension.fill(extension, &self.table);
    }

    /// Creates one `CoreGate` per CPU core. A core's gate decides whether to admit the requests
    /// that the core handles.
    pub fn gates(&self) -> Vec<CoreGate> {
        let gate = |core| {
            let hour = self.hour.clone();
            CoreGate::new(
                core,
                self.table.clone(),
                self.clock,
                hour,
                self.extension.clone(),
            )
        };
        (0..self.cores).map(gate).collect()
    }

    /// Returns the response cache that all services share.
    #[cfg(feature = "cache")]
    pub fn store(&self) -> Arc<response_cache::store::Store> {
        self.table.load().cache.clone()
    }

    /// Returns whether a configuration is active.
    pub fn is_ready(&self) -> bool {
        self.source != ConfigSource::None
    }

    /// Returns whether the connected replica decides for this agent without its store.
    pub fn has_isolated_replica(&self) -> bool {
        self.replica.isolated
    }

    /// Returns whether the agent has no address for any endpoint, because no name has resolved.
    pub fn lacks_addresses(&self) -> bool {
        let table = self.table.load();
        let mut backends = table
            .backends()
            .map(|backend| &backend.shared.addresses)
            .peekable();
        backends.peek().is_some() && backends.all(|addresses| addresses.is_unresolved())
    }

    /// Returns the revision of the active configuration, or 0 if there is none or it came from a
    /// local file.
    pub fn config_revision(&self) -> u64 {
        self.table.load().revision
    }

    /// Handles the `Welcome` message, which means that the stream to the control plane is
    /// established.
    pub fn welcome(&mut self, welcome: &v1::Welcome, link: Link, connected: Connected) {
        let at_most = Duration::from_secs(3600);
        let valid_for = duration_up_to("valid_for", welcome.valid_for.as_ref(), at_most);
        self.valid_for = valid_for.ok().filter(|d| !d.is_zero()).unwrap_or(VALID_FOR);
        self.answered();
        self.decisions.begin_stream();
        self.steerings.begin_stream();
        self.enter(&welcome.fleet, self.clock.now());
        self.link = Some(link);
        self.status.connected = Some(connected);
        self.status.streams += 1;
        self.is_rejected = false;
        self.status.last_error = None;
        for backend_state in self.backends.values_mut() {
            backend_state.local.rejoined();
            if let Some(limit) = &mut backend_state.limit {
                limit.begin_stream();
            }
        }
        self.connect_probes(true, self.clock.now());
    }

    /// Records that the stream to the control plane has closed or could not be established.
    pub fn disconnected(&mut self, why: Option<String>) {
        self.link = None;
        self.enter_stage(v1::Stage::default(), None, self.clock.now());
        self.usage.disconnected();
        self.status.connected = None;
        (
            self.replica.store,
            self.replica.isolated,
            self.replica.superseded,
        ) = Default::default();
        self.status.last_error = why.or(self.status.last_error.take());
        self.connect_probes(false, self.clock.now());
    }

    /// Handles the control plane's request for an immediate report on the given backends.
    pub fn report_now(&mut self, ask: &v1::ReportNow, now: Timestamp) {
        for name in &ask.backends {
            if let Some(backend_state) = self.backends.get_mut(name.as_str()) {
                backend_state.drain(now);
                backend_state.pending.asked(now);
                self.awake.insert(backend_state.backend.name.clone());
            }
        }
        self.flush(now);
    }

    /// Runs one background tick: collects the counters, advances local breakers, recomputes
    /// admission rules and sends the reports that are due.
    pub fn turn(&mut self, now: Timestamp) {
        self.hour.store(unix_hour(), Relaxed);
        let last_turn = std::mem::replace(&mut self.last_turn, now);
        if now.since(last_turn) > STOOD_STILL {
            self.stood_still = Some((now, last_turn));
        }
        self.expire_endpoint_drains(now);
        self.wake_up();
        for name in std::mem::take(&mut self.awake) {
            let Some(backend_state) = self.backends.get_mut(&name) else {
                continue;
            };
            if backend_state.drain(now) || !backend_state.is_quiet() {
                self.refresh(&name, now);
            } else if backend_state.is_awake(now) {
                self.awake.insert(name);
            }
        }
        for name in std::mem::take(&mut self.awake_services) {
            let valid_for = self.valid_for(name.as_str());
            let Some(service_state) = self.services.get_mut(&name) else {
                continue;
            };
            service_state.drain(now, self.stood_still);
            let held = self.steerings.get(name.as_str());
            let outdated = service_state.is_outdated(held, valid_for, now);
            if service_state.is_awake() {
                self.awake_services.insert(name.clone());
            }
            if outdated {
                self.steer(&name, now);
            }
        }
        self.flush(now);
        self.report_usage(now);
        self.watch_splits(now);
        self.watch_traffic(now);
    }

    /// Marks the backends that the background task must evaluate in this run: those that have had
    /// requests since the last run, plus a few idle ones in rotation.
    fn wake_up(&mut self) {
        let table = self.table.load();
        let all = table.numbers();
        let some = all.div_ceil(TURNS).min(PATROLLED);
        let patrol = (0..some).map(|offset| (self.patrol + offset) % all);
        for at in table.dirty_set.take().chain(patrol) {
            let name = &table.backend(BackendIndex(at as u32)).name;
            let service = self.services.get_key_value(name.service());
            self.awake_services
                .extend(service.map(|(name, _)| name.clone()));
            self.awake.insert(name.clone());
        }
        self.patrol = (self.patrol + some) % all.max(1);
    }

    pub(crate) fn refresh_all(&mut self, now: Timestamp) {
        let names: Vec<BackendName> = self.backends.keys().cloned().collect();
        for name in names {
            self.refresh(&name, now);
        }
        let names: Vec<ServiceName> = self.services.keys().cloned().collect();
        for name in names {
            self.steer(&name, now);
        }
    }

    pub(super) fn steer(&mut self, name: &ServiceName, now: Timestamp) {
        let valid_for = self.valid_for(name.as_str());
        self.update_fleet_shares(name);
        let contingency = self.contingency_plan(name, now);
        if let Some(service_state) = self.services.get_mut(name) {
            service_state.contingency = contingency;
            let held = self.steerings.get(name.as_str());
            service_state.refresh(held, valid_for, &self.identity.pop, now);
        }
    }

    pub(super) fn refresh(&mut self, name: &BackendName, now: Timestamp) {
        let steering = self.steerings.get(name.service());
        let alone = self.is_alone(name, steering.map(|held| &held.decision), now);
        let by_drain = alone && !self.is_alone(name, None, now);
        let alone = alone || !self.fits_elsewhere(name, now);
        self.note_refusing(name, alone, now);
        let valid_for = self.valid_for(name.service());
        let stay = self.stay_elsewhere(name);
        let obeys_fleet = self.apply_contingency_limit(name, now)
            || (self.usage.grants_limits
                && !self.is_silent()
                && !self.stage.isolates(name.service()));
        let Some(backend_state) = self.backends.get_mut(name) else {
            return;
        };
        backend_state.limit_settings.obeys_fleet = obeys_fleet;
        backend_state.expect(stay);
        if by_drain {
            backend_state.local.left_alone_by_drain(now);
        }
        let context = Context {
            identity: &self.identity,
            held: self.decisions.get(name.as_str()),
            valid_for,
            alone,
            now,
        };
        let ended = backend_state.refresh(&context);
        if backend_state.is_awake(now) {
            self.awake.insert(name.clone());
        }
        for (lease, outcome) in ended {
            self.result(name.as_str(), &lease.id, outcome, lease.was_slow());
        }
    }

    pub(super) fn result(
        &mut self,
        backend: &str,
        lease_id: &str,
        outcome: TrialOutcome,
        slow: bool,
    ) {
        tracing::debug!(backend, lease_id, ?outcome, slow, "trial request finished");
        if self.results.len() == MAX_RESULTS {
            self.results.pop_front();
        }
        self.results.push_back(v1::TrialResult {
            backend: backend.to_owned(),
            lease_id: lease_id.to_owned(),
            outcome: v1::TrialOutcome::from(outcome).into(),
            slow,
        });
    }

    /// Sends buffered trial results and due reports to the control plane, until the outgoing
    /// message queue is full.
    fn flush(&mut self, now: Timestamp) {
        let Some(link) = &mut self.link else {
            return;
        };
        while let Some(result) = self.results.front() {
            if !link.trial_result(result) {
                return;
            }
            self.results.pop_front();
        }
        let backends = &mut self.backends;
        let services = &mut self.services;
        let awake = || self.awake.iter().filter_map(|name| backends.get(name));
        let awake_services = || {
            self.awake_services
                .iter()
                .filter_map(|name| services.get(name))
        };
        let urgent = awake().any(|backend_state| backend_state.pending.is_urgent())
            || awake_services().any(|service_state| service_state.is_urgent());
        let urgent = urgent && self.pace.allow(now);
        let hot = link.hot;
        // Backends and services without problems all report at the same moment, so that their
        // reports fit into one message.
        let calm = if link.steady_schedule.due_at() <= now {
            Duration::ZERO
        } else {
            Duration::MAX
        };
        let calm_of = |backend_state: &BackendState| {
            let service = services.get(backend_state.backend.name.service());
            // Report more often during a failover, because a region that takes over another's
            // traffic may fill up at any moment.
            let fails_over = |service_state: &ServiceState| {
                let mut regions = service_state.service.regions.iter();
                regions.any(|region| region.shared.stance.load().is_shut())
            };
            if service
                .is_some_and(|service_state| service_state.rehearses() || fails_over(service_state))
            {
                hot
            } else {
                calm
            }
        };
        let due = awake().filter(|backend_state| {
            (urgent && backend_state.pending.is_urgent())
                || backend_state.is_due(now, calm_of(backend_state), hot)
        });
        let due = due.map(|backend_state| Due::Backend(backend_state.backend.name.clone()));
        let due_services = awake_services().filter(|service_state| {
            (urgent && service_state.is_urgent()) || service_state.is_due(now, calm, hot)
        });
        let due_services =
            due_services.map(|service_state| Due::Service(service_state.service.name.clone()));
        let due: Vec<_> = due.chain(due_services).collect();
        if !due.is_empty() {
            link.steady_schedule.told(now, link.calm);
        }
        let mut sources = Sources {
            backends,
            services,
            stage: &self.stage,
        };
        let reported = link.report(due, &mut sources, now);
        for sent in [reported, link.probes(&mut self.probing, &self.stage, now)] {
            self.status.report_bytes += sent.bytes;
            self.status.reports += sent.reports;
        }
    }

    /// Returns whether this agent has sent the control plane a report within the last `span`.
    pub(crate) fn reported_within(&self, span: Duration, now: Timestamp) -> bool {
        let link = self.link.as_ref();
        link.is_some_and(|link| now.since(link.told) < span)
    }
}

/// Returns the Unix time in whole hours.
fn unix_hour() -> u64 {
    unix_ms() / 3_600_000
}
