//! The active configuration together with its backends' state. A snapshot is replaced atomically,
//! so each request sees one consistent configuration. A backend that stays in the configuration
//! keeps its counters, index and admission rule.

use std::{collections::HashMap, sync::Arc};

use fleet_config::model::Fleet;
use fleet_rules::ids::{BackendName, PopId, ServiceName};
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
    /// The fleet file, or `None` if none has been loaded yet.
    pub config: Option<Arc<Fleet>>,
    /// Whether the configuration comes from a bootstrap file.
    pub(crate) is_bootstrap: bool,
    /// The per-route counters of responses to clients. While this agent tests a new fleet file in a
    /// rollout, responses are still counted by the routes of the old file, which the other agents
    /// run.
    pub(crate) answers: Arc<ResponseCounters>,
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
            answers: Arc::default(),
            config: None,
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

    /// Returns the fleet file by which requests are routed, which is empty until one has been loaded.
    pub fn fleet(&self) -> &Fleet {
        self.config.as_ref().unwrap_or(&self.answers.fleet)
    }

    /// Returns whether the configuration has all of the fleet's routes. A bootstrap file may lack
    /// those of teams, and those that were added after it was written.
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
        let is_counted = |fleet| Arc::ptr_eq(fleet, &self.answers.fleet);
        !self.config.as_ref().is_none_or(is_counted)
    }

    /// Builds the snapshot for a new configuration, and lets the proxy's `extension` configure each
    /// backend. Existing backends keep their state.
    pub fn next(
        &self,
        extension: Option<&dyn Extension>,
        revision: u64,
        fleet: Arc<Fleet>,
        pop: &PopId,
        cores: usize,
        wake: &Arc<Notify>,
    ) -> Self {
        let mut backends = self.backends.clone();
        let mut dirty_set = self.dirty_set.clone();
        let mut known: HashMap<BackendName, BackendIndex> =
            backends.iter().map(|b| (b.name.clone(), b.index)).collect();
        for backend in fleet.backends() {
            let name = &backend.name;
            let index = *known.entry(name.clone()).or_insert_with(|| {
                let index = BackendIndex(backends.len() as u32);
                let mark = dirty_set.mark(backends.len());
                let backend = Backend::new(name.clone(), index, cores, wake.clone(), mark);
                backends.push(Arc::new(backend));
                index
            });
            let shared = &backends[index.0 as usize].shared;
            shared.configure(fleet.service(name.service()), backend, extension);
        }
        let services = fleet.services.iter().map(|(name, settings)| {
            let order = fleet.region_order(pop.as_str(), name.as_str());
            let regions = order.map(|b| backends[known[&b.name].0 as usize].clone());
            let before = self.services.get(name).map(Arc::as_ref);
            let regions = regions.collect();
            let quota = settings.quota.as_ref();
            let service = Service::new(name.clone(), regions, quota, cores, before);
            #[cfg(feature = "cache")]
            let service = service.keeping(settings.fallback.as_ref(), &self.cache, before);
            (name.clone(), Arc::new(service))
        });
        let splits = fleet.splits().into_keys().map(|name| {
            let known = self.splits.get(&name).cloned();
            let state = known.unwrap_or_else(|| Arc::new(SplitState::new(cores)));
            (name, state)
        });
        Self {
            revision,
            is_bootstrap: false,
            answers: if Arc::ptr_eq(&fleet, &self.answers.fleet) {
                self.answers.clone()
            } else {
                Arc::new(self.answers.next(fleet.clone(), cores))
            },
            services: services.collect(),
            splits: splits.collect(),
            config: Some(fleet.clone()),
            attachment: Attachment::default(),
            #[cfg(feature = "cache")]
            cache: self.cache.clone(),
            backends,
            dirty_set,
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
        let known = |b: &&Arc<Backend>| self.fleet().backend(&b.name).is_some();
        self.backends.iter().filter(known)
    }
}
