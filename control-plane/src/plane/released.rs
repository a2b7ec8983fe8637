//! The released view of the configuration. The control plane's own code reads only `ActiveConfig`,
//! so this view is built only for programs that create a `Plane` themselves.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use breaker_core::{BackendName, PopId, Timestamp, ids::ServiceName, plan::RegionOrder};
use fleet_config::{FleetConfig, FleetOptions, model};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    state::config::{ActiveConfig, CandidateConfig},
    store::{self, ConfigChange, ConfigRecord},
};

/// One revision of the fleet's configuration.
#[derive(Debug, Clone)]
pub struct Fleet {
    /// The revision number, which increases with every change.
    pub revision: u64,
    /// The text of the applied fleet file, in a form that agents of every version can read.
    pub yaml: String,
    /// The hash of the fleet file's text (`yaml`). An agent sends the same kind of hash in its
    /// `Hello` message to say which file it has.
    pub yaml_hash: u64,
    /// The parsed configuration.
    pub config: FleetConfig,
    /// When this revision was applied.
    pub applied: Timestamp,
    /// Where this revision came from: a file path, or an operator and address.
    pub source: String,
    /// The digests of this fleet file and of earlier ones, newest first. One entry is not a single
    /// digest, but an encoded list of the digests of all files that replicas have applied from
    /// their own disks.
    pub digests: Vec<String>,
    /// The candidate configuration, which is evaluated alongside this one but never enforced.
    pub candidate: Option<Candidate>,
    /// The history of changes up to this revision, newest first.
    pub changes: Vec<ConfigChange>,
    /// When each backend was added to the configuration, by name. Empty if an older control plane
    /// applied this revision.
    pub backends_since: BTreeMap<String, Timestamp>,
}

/// A configuration that is evaluated alongside the active one, without being enforced.
#[derive(Debug, Clone)]
pub struct Candidate {
    /// The text of the candidate file.
    pub yaml: String,
    /// The parsed candidate configuration.
    pub config: FleetConfig,
    /// When the candidate was set.
    pub applied: Timestamp,
    /// Where the candidate came from, such as an operator and address.
    pub source: String,
}

impl Fleet {
    pub(crate) fn of(config: &ActiveConfig) -> Self {
        let config = config.clone();
        Self {
            revision: config.revision,
            yaml: config.yaml,
            yaml_hash: config.yaml_hash,
            config: config.file.view(),
            applied: config.applied,
            source: config.source,
            digests: config.digests,
            candidate: config.candidate.map(|candidate| Candidate {
                yaml: candidate.yaml,
                config: candidate.file.view(),
                applied: candidate.applied,
                source: candidate.source,
            }),
            changes: config.changes,
            backends_since: config.backends_since,
        }
    }

    /// Converts this view to the type that the control plane's own code reads.
    pub(crate) fn to_active(&self) -> ActiveConfig {
        let mut record = ConfigRecord::from(self);
        let candidate = record.candidate.take().zip(self.candidate.as_ref());
        let mut active = ActiveConfig::of(record, to_model(&self.config));
        active.yaml_hash = self.yaml_hash;
        active.candidate =
            candidate.map(|(record, view)| CandidateConfig::of(record, to_model(&view.config)));
        active
    }

    /// Returns the regions of a service, in the order in which a POP prefers them.
    pub fn order(&self, pop: &PopId, service: &ServiceName) -> RegionOrder {
        self.to_active().order(pop, service)
    }

    /// Returns the distinct region orders that the POPs have for a service.
    pub fn orders(&self, service: &ServiceName) -> BTreeSet<RegionOrder> {
        self.to_active().orders(service)
    }

    /// Returns when a backend was added to the configuration.
    pub fn since(&self, backend: &BackendName) -> Timestamp {
        self.to_active().since(backend)
    }
}

impl From<&Fleet> for ConfigRecord {
    fn from(fleet: &Fleet) -> Self {
        let candidate = fleet.candidate.as_ref().map(|candidate| store::Candidate {
            yaml: candidate.yaml.clone(),
            applied: candidate.applied,
            source: candidate.source.clone(),
        });
        Self {
            revision: fleet.revision,
            yaml: fleet.yaml.clone(),
            applied: fleet.applied,
            source: fleet.source.clone(),
            digests: fleet.digests.clone(),
            candidate,
            changes: fleet.changes.clone(),
            backends_since: fleet.backends_since.clone(),
        }
    }
}

pub(crate) fn to_model(config: &FleetConfig) -> Arc<model::Fleet> {
    model::Fleet::of_views(config, &FleetOptions::default())
}

type Watched<T> = watch::Sender<Option<Arc<T>>>;

/// Keeps the public field `Plane::fleet` equal to the active configuration, in both directions. The
/// mutex holds the value that the field had when the two were last equal.
#[derive(Default)]
pub(crate) struct FleetMirror(Mutex<Option<Arc<Fleet>>>);

impl FleetMirror {
    /// Publishes the view of a configuration that the control plane has activated.
    pub(crate) fn export(&self, config: &ActiveConfig, field: &Watched<Fleet>) {
        let mut mirrored = self.0.lock();
        *mirrored = Some(Arc::new(Fleet::of(config)));
        field.send_replace(mirrored.clone());
    }

    /// Activates the value of `field` if the program has replaced that value.
    pub(crate) fn import(&self, field: &Watched<Fleet>, active: &Watched<ActiveConfig>) {
        let mut mirrored = self.0.lock();
        let current = field.borrow().clone();
        if current.as_ref().map(Arc::as_ptr) != mirrored.as_ref().map(Arc::as_ptr) {
            active.send_replace(current.as_ref().map(|fleet| Arc::new(fleet.to_active())));
            *mirrored = current;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        plane::Plane,
        released::config::apply,
        state::StateContext,
        store::{ReplicaId, memory::MemoryStore},
    };

    const FILE: &str = "
pops: {p: {region_order: [r]}}
services: {pay: {routes: [{path_prefix: /}], backends: {r: {endpoints: ['http://a']}}}}";

    #[tokio::test]
    async fn the_released_field_shows_the_active_configuration_and_can_replace_it() {
        let name = ReplicaId::new("one");
        let store = Arc::new(MemoryStore::new(name.clone()));
        let plane = Plane::new(name, store, "memory".to_owned());
        apply(&plane, FILE, "test", "", 0, false).await.unwrap();
        let mut view = Fleet::clone(&plane.fleet().unwrap());
        assert_eq!(view.config, plane.config().unwrap().file.view());
        assert_eq!(view.config.backends().count(), 1);

        view.config.services.clear();
        plane.fleet.send_replace(Some(Arc::new(view)));
        assert_eq!(plane.config().unwrap().backends().count(), 0);
    }
}
