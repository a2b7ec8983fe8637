//! The state of the agent's background task, which turns decisions, local breakers and counters
//! into admission rules and reports. Requests never take its lock. All code here is synchronous,
//! and is called from `drive.rs` and `stream.rs`.

mod reporting;
mod rota;
mod tick;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use arc_swap::ArcSwap;
use fleet_config::Kind;
use fleet_rules::{BackendName, Steering, ids::ServiceName};
use rampmeter_api::{
    convert::{decision::Decision, duration_up_to},
    v1,
};
use tokio::sync::Notify;

use self::tick::Agenda;
use crate::{
    admit::{gate::CoreGate, snapshot::Snapshot},
    chain::groups::GroupSecret,
    clock::{Clock, unix_ms},
    config::{bootstrap::Bootstrap, configuration::ConfigSource},
    extension::{Attachment, Extension, ExtensionSlot},
    fleet::{
        apply::Decisions,
        backend_state::BackendState,
        backup::ReceivedBackup,
        discovery::Discovery,
        ejections::ReceivedEjections,
        endpoint_drains::EndpointDrains,
        guidance::Contact,
        link::{Connected, Link, LinkStatus},
        local::Identity,
        report::Pace,
        service_state::ServiceState,
        splits::Splits,
        stage::Stage,
        traffic::Traffic,
        usage::Usage,
        write_regions::WriteRegions,
    },
    health::findings::Findings,
};

/// How long the agent trusts a decision after the control plane last confirmed it. The control
/// plane's `Welcome` message can set a different duration.
pub const VALID_FOR: Duration = Duration::from_secs(30);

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
    pub(crate) group_secret: Arc<GroupSecret>,
    pub decisions: Decisions<BackendName, Decision>,
    /// The state of each backend. Values are boxed, because a `BTreeMap`'s nodes are often half
    /// empty.
    pub backends: BTreeMap<BackendName, Box<BackendState>>,
    pub steerings: Decisions<ServiceName, Steering>,
    pub services: BTreeMap<ServiceName, Box<ServiceState>>,
    pub valid_for: Duration,
    /// The identity of the fleet that the stored decisions belong to. It is empty until a control
    /// plane sends it. Never show all of it, because the secret of the hash in `baggage` comes from it.
    pub(crate) fleet: String,
    pub(crate) link: Option<Link>,
    pub status: LinkStatus,
    pub(crate) contact: Contact,
    pub probing: Findings,
    pub(super) extension: ExtensionSlot,
    /// A slot in which the proxy stores its own state for use by the background task.
    pub attachment: Attachment,
    pub(super) usage: Usage,
    pub(super) endpoint_drains: EndpointDrains,
    pub(super) ejections: ReceivedEjections,
    pub(crate) write_regions: WriteRegions,
    pub splits: Splits,
    pub(super) stage: Stage,
    pub(super) traffic: Traffic,
    pub(crate) backup: ReceivedBackup,
    /// The service discovery state of each backend whose endpoints this agent discovers.
    pub discovery: BTreeMap<BackendName, Discovery>,
    pace: Pace,
    row_pace: Pace,
    pub(super) agenda: Agenda,
    results: VecDeque<v1::TrialResult>,
    pub source: ConfigSource,
    pub(crate) yaml: Option<(u64, String)>,
    /// Why the latest configuration was rejected, if it was.
    pub config_error: Option<String>,
    /// The error for which the agent rejected the latest version of its host file or of a
    /// certificate, or `None` if there was no error.
    pub host_error: Option<String>,
    host_warning: Option<String>,
    pub(crate) bootstrap: Bootstrap,
    /// The commit that the agent was built from, or empty if it is unknown.
    pub commit: &'static str,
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
    pub fn host_warning(&self) -> Option<String> {
        self.host_warning.clone()
    }

    /// Sets or clears the warning about the host file, which `rampctl status` shows.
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
            group_secret: Arc::new(GroupSecret::random()),
            decisions: Decisions::default(),
            backends: BTreeMap::new(),
            steerings: Decisions::default(),
            services: BTreeMap::new(),
            valid_for: VALID_FOR,
            fleet: String::new(),
            link: None,
            status: LinkStatus::default(),
            contact: Contact::default(),
            probing: Findings::new(clock.now()),
            usage: Usage::default(),
            endpoint_drains: EndpointDrains::default(),
            ejections: ReceivedEjections::default(),
            write_regions: WriteRegions::default(),
            splits: Splits::default(),
            stage: Stage::default(),
            traffic: Traffic::default(),
            backup: ReceivedBackup::default(),
            discovery: BTreeMap::new(),
            pace: Pace::default(),
            row_pace: Pace::default(),
            agenda: Agenda::new(clock.now()),
            results: VecDeque::new(),
            source: ConfigSource::None,
            yaml: None,
            config_error: None,
            host_error: None,
            commit: "",
            host_warning: None,
            bootstrap: Bootstrap::default(),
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
            .with_group_secret(self.group_secret.clone())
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
        self.contact.replica.isolated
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
        self.contact.is_rejected = false;
        self.status.last_error = None;
        for backend_state in self.backends.values_mut() {
            backend_state.local.rejoined();
            // Rows that were collected without a stream would date old faults to the present.
            backend_state.unreported = Default::default();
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
        self.disconnect_write_regions();
        self.status.connected = None;
        (
            self.contact.replica.store,
            self.contact.replica.isolated,
            self.contact.replica.superseded,
        ) = Default::default();
        self.status.last_error = why.or(self.status.last_error.take());
        self.connect_probes(false, self.clock.now());
    }
}

/// Returns the Unix time in whole hours.
fn unix_hour() -> u64 {
    unix_ms() / 3_600_000
}
