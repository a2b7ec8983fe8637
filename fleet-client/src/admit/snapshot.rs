//! The active configuration together with its backends' state. A snapshot is replaced atomically,
//! so each request sees one consistent configuration. A backend that stays in the configuration
//! keeps its counters, index and admission rule.

use std::{
    collections::HashMap,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use breaker_core::ids::{BackendName, PopId, ServiceName};
use fleet_config::{FleetConfig, FleetOptions, model::Fleet};
#[cfg(feature = "cache")]
use response_cache::store::Store;
use tokio::sync::Notify;

use crate::{
    admit::{
        backend::{Backend, BackendIndex},
        counts::{
            dirty_set::DirtySet,
            responses::ResponseCounters,
            split::{SplitState, SplitStates},
        },
        service::Service,
    },
    extension::{Attachment, Extension},
};

/// One version of the configuration, with all the state needed to serve requests.
#[derive(Debug)]
pub struct Snapshot {
    /// The configuration's revision, or 0 if it was loaded from a local file.
    pub revision: u64,
    fleet: Arc<Fleet>,
    /// Whether the configuration comes from a bootstrap file.
    pub(crate) is_bootstrap: bool,
    /// The per-route counters of responses to clients. While this agent tests a new fleet file in a
    /// rollout, responses are still counted by the routes of the old file, which the other agents
    /// run.
    pub(crate) answers: Arc<ResponseCounters>,
    /// The fleet file as a `FleetConfig`, the type that earlier releases expose in their API. It is
    /// `None` if no file has been loaded yet.
    pub config: Option<Arc<FleetConfig>>,
    /// The fleet file's settings that `FleetConfig` has no fields for. They are stored separately
    /// because `FleetConfig` is part of the released API.
    pub options: FleetOptions,
    /// Proxy-specific state, such as TLS settings, that the proxy stores with this version of the
    /// configuration.
    pub attachment: Attachment,
    pub splits: SplitStates,
    /// Each service, with its backends in the order this agent's POP prefers them.
    pub services: HashMap<ServiceName, Arc<Service>>,
    /// The response cache, which all services share and which survives configuration changes.
    #[cfg(feature = "cache")]
    pub cache: Arc<Store>,
    /// Every backend that was ever configured, by index. Removed backends are kept so that a
    /// request that was routed under an earlier configuration can still find its backend.
    backends: Vec<Arc<Backend>>,
    /// The set of backends that have had requests since the background task last looked, so that
    /// the task can skip idle backends.
    pub(crate) dirty_set: DirtySet,
}

impl Snapshot {
    /// Creates a snapshot with no configuration and a cache of the default size.
    pub fn empty() -> Self {
        Self {
            #[cfg(feature = "cache")]
            cache: Store::new(fleet_config::CacheBytes::default().0),
            revision: 0,
            is_bootstrap: false,
            fleet: Arc::default(),
            answers: Arc::default(),
            config: None,
            options: FleetOptions::default(),
            attachment: Attachment::default(),
            splits: SplitStates::new(),
            services: HashMap::new(),
            backends: Vec::new(),
            dirty_set: DirtySet::default(),
        }
    }

    /// Creates a snapshot with no configuration and a cache of the given size.
    #[cfg(feature = "cache")]
    pub fn with_cache(bytes: fleet_config::CacheBytes) -> Self {
        Self {
            cache: Store::new(bytes.0),
            ..Self::empty()
        }
    }

    /// Builds the snapshot for a new configuration. Existing backends keep their state.
    pub fn next(
        &self,
        revision: u64,
        config: Arc<FleetConfig>,
        pop: &PopId,
        cores: usize,
        wake: &Arc<Notify>,
    ) -> Self {
        self.next_with(None, revision, config, pop, cores, wake)
            .with_options(FleetOptions::default())
    }

    /// Returns the fleet file by which requests are routed.
    pub fn fleet(&self) -> &Fleet {
        &self.fleet
    }

    /// Returns whether the configuration has all of the fleet's routes. A bootstrap file may lack
    /// those of teams, and those that were added after it was written.
    #[doc(hidden)]
    pub fn is_complete(&self) -> bool {
        self.config.is_some() && !self.is_bootstrap
    }

    /// Returns the per-route response counters.
    pub fn answers(&self) -> &Arc<ResponseCounters> {
        &self.answers
    }

    /// Returns whether this agent is testing a new fleet file as part of a rollout. Returns `false`
    /// if it runs the same file as the rest of the fleet.
    pub fn is_staged(&self) -> bool {
        self.config.is_some() && !Arc::ptr_eq(&self.fleet, &self.answers.fleet)
    }

    /// Builds the snapshot for a new configuration, and lets the proxy's `extension` configure each
    /// backend.
    pub(crate) fn next_with(
        &self,
        extension: Option<&dyn Extension>,
        revision: u64,
        config: Arc<FleetConfig>,
        pop: &PopId,
        cores: usize,
        wake: &Arc<Notify>,
    ) -> Self {
        let mut backends = self.backends.clone();
        let mut dirty_set = self.dirty_set.clone();
        let mut known: HashMap<BackendName, BackendIndex> =
            backends.iter().map(|b| (b.name.clone(), b.index)).collect();
        for (name, service, backend) in config.backends() {
            let index = *known.entry(name.clone()).or_insert_with(|| {
                let index = BackendIndex(backends.len() as u32);
                let mark = dirty_set.mark(backends.len());
                let backend = Backend::new(name.clone(), index, cores, wake.clone(), mark);
                backends.push(Arc::new(backend));
                index
            });
            let shared = &backends[index.0 as usize].shared;
            shared.configure(service, backend, extension);
        }
        let services = config.services.iter().map(|(name, settings)| {
            let order = config.region_order(pop, name);
            let regions = order.map(|b| backends[known[&b.name].0 as usize].clone());
            let before = self.services.get(name).map(Arc::as_ref);
            let regions = regions.collect();
            let throttle = settings.throttle.as_ref();
            let service = Service::new(name.clone(), regions, throttle, cores, before);
            #[cfg(feature = "cache")]
            let service = service.keeping(settings.fallback.as_ref(), &self.cache, before);
            (name.clone(), Arc::new(service))
        });
        Self {
            revision,
            is_bootstrap: false,
            fleet: Arc::default(),
            answers: self.answers.clone(),
            services: services.collect(),
            config: Some(config.clone()),
            options: FleetOptions::default(),
            attachment: Attachment::default(),
            splits: self.splits.clone(),
            #[cfg(feature = "cache")]
            cache: self.cache.clone(),
            backends,
            dirty_set,
        }
    }

    /// Applies `options`, the fleet file's settings that `FleetConfig` has no fields for, to this
    /// configuration and its backends.
    pub fn with_options(self, options: FleetOptions) -> Self {
        let fleet = self
            .config
            .as_ref()
            .map(|config| Fleet::of_views(config, &options))
            .unwrap_or_default();
        for backend in self.backends() {
            let of_service = fleet.service(backend.name.service());
            let metric = of_service
                .load_report
                .as_ref()
                .map(|report| report.metric.as_str());
            backend.shared.load.configure(metric);
            backend.shared.departure.configure(of_service.drain_time());
            let tuning = of_service.tuning;
            let found = self.config.as_ref().and_then(|c| c.backend(&backend.name));
            backend.shared.queue.set_options(of_service);
            let needs_approval = &backend.shared.needs_approval;
            needs_approval.store(of_service.moves_only_by_approval(), Relaxed);
            let per_endpoint = of_service.endpoint_concurrency;
            backend.shared.endpoint_slots.configure(per_endpoint);
            let statuses = Arc::new(of_service.failure_statuses.clone());
            backend.shared.failure_statuses.store(statuses);
            // Requests normally wait for a stalled backend to recover. Disable that if the service
            // has a latency target, because a quick rejection is then better than a late response.
            let holding = found.filter(|_| tuning.latency_target.is_none());
            let longest = holding.map(|(service, _)| service.timeouts.total);
            backend.shared.stall.configure(longest.unwrap_or_default());
        }
        let cores = self
            .backends
            .first()
            .map_or(1, |backend| backend.shards.len());
        let splits = fleet.splits().into_keys().map(|name| {
            let known = self.splits.get(&name).cloned();
            (
                name,
                known.unwrap_or_else(|| Arc::new(SplitState::new(cores))),
            )
        });
        Self {
            splits: splits.collect(),
            answers: if Arc::ptr_eq(&fleet, &self.answers.fleet) {
                self.answers.clone()
            } else {
                Arc::new(self.answers.next(fleet.clone(), cores))
            },
            fleet,
            options,
            ..self
        }
    }

    /// Returns the backend with the given index. Indexes stay valid across configuration changes,
    /// even for removed backends.
    pub fn backend(&self, index: BackendIndex) -> &Arc<Backend> {
        &self.backends[index.0 as usize]
    }

    /// Returns the number of backends that were ever configured.
    pub(crate) fn numbers(&self) -> usize {
        self.backends.len()
    }

    /// Returns the backends in this snapshot's configuration.
    pub fn backends(&self) -> impl Iterator<Item = &Arc<Backend>> {
        let known = |b: &&Arc<Backend>| {
            let config = self.config.as_ref();
            config.is_some_and(|config| config.backend(&b.name).is_some())
        };
        self.backends.iter().filter(known)
    }
}
