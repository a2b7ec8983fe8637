//! The configuration in force with its backends, swapped as a whole. A backend that stays in
//! the configuration keeps its counts, number and admission rule.

use std::{collections::HashMap, sync::Arc};

use breaker_core::ids::{BackendName, PopId, ServiceName};
use fleet_config::{FleetConfig, FleetOptions, model::Fleet};
#[cfg(feature = "cache")]
use response_cache::store::Store;
use tokio::sync::Notify;

use crate::{
    admit::{
        backend::{Backend, BackendIndex},
        counts::{
            answers::Answers,
            dirty_set::DirtySet,
            split::{SplitState, SplitStates},
        },
        service::Service,
    },
    extension::{Attachment, Extension},
};

/// One configuration, ready for requests.
#[derive(Debug)]
pub struct Snapshot {
    /// Its revision; 0 when it came from a file of this host.
    pub revision: u64,
    fleet: Arc<Fleet>,
    /// What callers get. During a stage they are those of the file in force.
    pub(crate) answers: Arc<Answers>,
    /// The released view of the fleet file; `None` until there is one.
    pub config: Option<Arc<FleetConfig>>,
    /// The settings that `config` has no field for.
    pub options: FleetOptions,
    /// The proxy's own state.
    pub attachment: Attachment,
    pub splits: SplitStates,
    /// Each service, with its backends in the order this agent's POP prefers them.
    pub services: HashMap<ServiceName, Arc<Service>>,
    /// Answers kept by all services; the same in every snapshot.
    #[cfg(feature = "cache")]
    pub cache: Arc<Store>,
    /// Every backend ever configured, by number: a request that was routed by
    /// the snapshot before this one still finds its backend.
    backends: Vec<Arc<Backend>>,
    /// Which of them had requests lately.
    pub(crate) dirty_set: DirtySet,
}

impl Snapshot {
    /// No configuration, and the default size of the cache.
    pub fn empty() -> Self {
        Self {
            #[cfg(feature = "cache")]
            cache: Store::new(fleet_config::CacheBytes::default().0),
            revision: 0,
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

    /// No configuration, and a cache of this size.
    #[cfg(feature = "cache")]
    pub fn with_cache(bytes: fleet_config::CacheBytes) -> Self {
        Self {
            cache: Store::new(bytes.0),
            ..Self::empty()
        }
    }

    /// The next snapshot. Backends that `self` has are kept.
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

    /// The fleet file that requests follow.
    pub fn fleet(&self) -> &Fleet {
        &self.fleet
    }

    /// Where answers are counted.
    pub fn answers(&self) -> &Arc<Answers> {
        &self.answers
    }

    /// Whether its file is that of a rollout, and not the one in force.
    pub fn is_staged(&self) -> bool {
        self.config.is_some() && !Arc::ptr_eq(&self.fleet, &self.answers.fleet)
    }

    /// The same, with a proxy's settings of backends.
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

    /// The same with the options of its file.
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
            // An owner who sets a target prefers a quick refusal.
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
            answers: match Arc::ptr_eq(&fleet, &self.answers.fleet) {
                true => self.answers.clone(),
                false => Arc::new(Answers::new(fleet.clone(), cores)),
            },
            fleet,
            options,
            ..self
        }
    }

    /// The backend of a number that some snapshot gave out.
    pub fn backend(&self, index: BackendIndex) -> &Arc<Backend> {
        &self.backends[index.0 as usize]
    }

    /// How many backends were ever configured.
    pub(crate) fn numbers(&self) -> usize {
        self.backends.len()
    }

    /// Every backend of the configuration in force.
    pub fn backends(&self) -> impl Iterator<Item = &Arc<Backend>> {
        let known = |b: &&Arc<Backend>| {
            let config = self.config.as_ref();
            config.is_some_and(|config| config.backend(&b.name).is_some())
        };
        self.backends.iter().filter(known)
    }
}
