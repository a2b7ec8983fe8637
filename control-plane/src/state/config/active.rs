//! The active revision of the fleet's configuration, with data that is derived from it.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::{Arc, OnceLock},
};

use fleet_config::{features, model};
use fleet_rules::{
    BackendName, BreakerPolicy, Timestamp, kinds::group_of, shed::ShedKey, traffic::Method,
};

use super::envoy_clusters::ClusterIndex;
use crate::store::{self, ConfigChange, ConfigRecord};

/// One revision of the fleet's configuration.
#[derive(Debug, Clone)]
pub(crate) struct ActiveConfig {
    /// The revision number, which increases with every change.
    pub(crate) revision: u64,
    /// The text of the applied fleet file, in a form that agents of every version can read.
    pub(crate) yaml: String,
    /// The hash of the fleet file's text (`yaml`). An agent sends the same kind of hash in its
    /// `Hello` message to say which file it has.
    pub(crate) yaml_hash: u64,
    /// The parsed configuration.
    pub(crate) file: Arc<model::Fleet>,
    /// When this revision was applied.
    pub(crate) applied: Timestamp,
    /// Where this revision came from: a file path, or an operator and address.
    pub(crate) source: String,
    /// The digests of this fleet file and of earlier ones, newest first. One entry is not a single
    /// digest, but an encoded list of the digests of all files that replicas have applied from
    /// their own disks.
    pub(crate) digests: Vec<String>,
    /// The candidate configuration, which is evaluated alongside this one but never enforced.
    pub(crate) candidate: Option<CandidateConfig>,
    /// The history of changes up to this revision, newest first.
    pub(crate) changes: Vec<ConfigChange>,
    /// When each backend was added to the configuration, by name. Empty if an older control plane
    /// applied this revision.
    pub(crate) backends_since: BTreeMap<String, Timestamp>,
    /// The keys of all routes, by which agents report which routes are in use.
    pub(crate) route_keys: Arc<HashSet<u64>>,
    /// The title of each route by its key, built when they are first needed.
    route_names: Arc<OnceLock<HashMap<u64, String>>>,
    /// Reduced fleet files for older agents, one for each supported feature level. Each file omits
    /// the services that agents of that level cannot serve.
    for_older_agents: Arc<[Option<String>]>,
    /// The index of Envoy cluster names, built when the first Envoy needs it.
    clusters: Arc<OnceLock<ClusterIndex>>,
}

/// A configuration that is evaluated alongside the active one, without being enforced.
#[derive(Debug, Clone)]
pub(crate) struct CandidateConfig {
    /// The text of the candidate file.
    pub(crate) yaml: String,
    /// The parsed candidate configuration.
    pub(crate) file: Arc<model::Fleet>,
    /// When the candidate was set.
    pub(crate) applied: Timestamp,
    /// Where the candidate came from, such as an operator and address.
    pub(crate) source: String,
}

impl ActiveConfig {
    /// Builds the active configuration from a stored record and its parsed text, `file`.
    pub(crate) fn of(mut record: ConfigRecord, file: Arc<model::Fleet>) -> Self {
        let candidate = record.candidate.take().and_then(read_candidate);
        Self {
            revision: record.revision,
            yaml_hash: ShedKey::of(record.yaml.as_bytes()).bits(),
            for_older_agents: (features::OLDEST_LEVEL..=features::LEVEL)
                .map(|level| features::file_for(level, &record.yaml))
                .collect(),
            yaml: record.yaml,
            route_keys: Arc::new(file.routes().map(|entry| entry.route.key()).collect()),
            file,
            applied: record.applied,
            source: record.source,
            digests: record.digests,
            candidate,
            changes: record.changes,
            backends_since: record.backends_since,
            route_names: Arc::default(),
            clusters: Arc::default(),
        }
    }

    /// Returns a copy of this configuration with a different candidate, or with none.
    pub(crate) fn with_candidate(&self, candidate: Option<CandidateConfig>) -> Self {
        Self {
            candidate,
            ..self.clone()
        }
    }

    /// Returns every backend, with its name and its service.
    pub(crate) fn backends(
        &self,
    ) -> impl Iterator<Item = (&BackendName, &model::Service, &model::Backend)> {
        self.file.services.values().flat_map(|service| {
            let backends = service.backends.values();
            backends.map(move |backend| (&backend.name, service, backend))
        })
    }

    /// Returns a backend and its service, or `None` if the backend is not configured.
    pub(crate) fn backend(&self, name: &BackendName) -> Option<(&model::Service, &model::Backend)> {
        let service = self.file.services.get(name.service())?;
        Some((service, service.backends.get(name.region())?))
    }

    /// Returns the title of the route with this key, or `None` if there is no such route. Key
    /// 0 stands for requests without a route, and has an empty name.
    pub(crate) fn route_name(&self, key: u64) -> Option<&str> {
        self.route_names().get(&key).map(String::as_str)
    }

    /// Describes a [group](group_of) of requests by its method and route, or returns `None` if no
    /// route has that group.
    pub(crate) fn requests_in(&self, group: u32) -> Option<String> {
        self.route_names().iter().find_map(|(key, route)| {
            let mut methods = Method::ALL.into_iter();
            let method = methods.find(|one| group_of(*key, *one) == group)?.as_str();
            Some(match route.as_str() {
                "" => format!("{method} requests"),
                _ => format!("{method} requests on the route \"{route}\""),
            })
        })
    }

    fn route_names(&self) -> &HashMap<u64, String> {
        self.route_names.get_or_init(|| {
            let routes = self.file.routes();
            let names = routes.map(|entry| (entry.route.key(), entry.title()));
            names.chain([(0, String::new())]).collect()
        })
    }

    /// Returns a backend's breaker policy, or `None` if the backend is not configured.
    pub(crate) fn policy(&self, name: &BackendName) -> Option<&BreakerPolicy> {
        self.backend(name).map(|(service, _)| &service.breaker)
    }

    /// Returns the fleet file without the services that an agent of this version cannot serve, or
    /// `None` if the agent can use the full file.
    pub(crate) fn file_for(&self, version: &str) -> Option<&str> {
        self.for_older_agents
            .get(features::level_of(version).checked_sub(features::OLDEST_LEVEL)?)?
            .as_deref()
    }

    /// Returns the index from Envoy cluster names and addresses to backends.
    pub(crate) fn clusters(&self) -> &ClusterIndex {
        self.clusters.get_or_init(|| ClusterIndex::of(&self.file))
    }

    /// Returns whether a backend's breaker settings differ between the candidate configuration and
    /// the active one.
    pub(crate) fn candidate_differs(&self, name: &BackendName) -> bool {
        let policy = self.candidate.as_ref().and_then(|c| c.policy(name));
        policy.is_some() && policy != self.policy(name)
    }
}

impl CandidateConfig {
    /// Builds a candidate from a stored record and its parsed text, `file`.
    pub(crate) fn of(record: store::Candidate, file: Arc<model::Fleet>) -> Self {
        Self {
            yaml: record.yaml,
            file,
            applied: record.applied,
            source: record.source,
        }
    }

    /// Returns whether this candidate was built from `record`.
    pub(super) fn is(&self, record: &store::Candidate) -> bool {
        self.applied == record.applied && self.source == record.source && self.yaml == record.yaml
    }

    /// Returns the candidate's breaker policy for a backend, if the candidate has that backend.
    pub(crate) fn policy(&self, name: &BackendName) -> Option<&BreakerPolicy> {
        self.file.backend(name)?;
        Some(&self.file.service(name.service()).breaker)
    }
}

impl From<&ActiveConfig> for ConfigRecord {
    fn from(fleet: &ActiveConfig) -> Self {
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

/// Parses a candidate configuration from the store. Parsing is lenient, because another replica,
/// possibly a newer one, has already validated the candidate.
fn read_candidate(record: store::Candidate) -> Option<CandidateConfig> {
    match model::Fleet::parse_lenient(&record.yaml, &record.source) {
        Ok(file) => Some(CandidateConfig::of(record, Arc::new(file))),
        Err(errors) => {
            tracing::error!(%errors, "cannot parse the candidate configuration in the store, so it is not evaluated");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        decisions::config_changes::{apply, set_candidate},
        plane::Plane,
        state::config,
        store::{ReplicaId, memory::MemoryStore},
    };

    fn file(target: &str) -> String {
        format!(
            "pops: {{p: {{region_order: [r]}}}}\nservices:\n  pay:\n    routes: [{{path_prefix: /}}]\n    \
             backends: {{r: {{endpoints: [\"http://a\"]}}}}\n    breaker: {{latency_target: {target}}}\n"
        )
    }

    #[tokio::test]
    async fn options_are_applied_shown_as_changes_and_kept_apart_from_a_candidates() {
        let replica = ReplicaId::new("one");
        let store = Arc::new(MemoryStore::new(replica.clone()));
        let plane = Plane::new(replica, store, "memory".to_owned());
        let name = BackendName::parse("pay/r").expect("a name");
        let key = "~ services.pay.breaker.latency_target";
        let first = apply(&plane, &file("1s"), "test", "", 0, false).await;
        first.expect("valid");
        let second = apply(&plane, &file("2s"), "test", "", 0, false).await;
        assert_eq!(second.expect("valid").changes, [format!("{key}: 1s → 2s")]);
        let beside = set_candidate(&plane, &file("3s"), "test", "", 0, false).await;
        assert_eq!(beside.expect("valid").changes, [format!("{key}: 2s → 3s")]);
        let active = plane.config().expect("a configuration");
        assert!(active.candidate_differs(&name));
        let targets = [
            config::latency_target(&plane, &name),
            active
                .candidate
                .as_ref()
                .and_then(|all| all.policy(&name)?.latency_target),
        ];
        let expected = [2, 3].map(|seconds| Some(Duration::from_secs(seconds)));
        assert_eq!(targets, expected);
    }
}
