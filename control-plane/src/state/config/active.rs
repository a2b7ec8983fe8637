//! Holds the active configuration in two forms, the internal model and the public [`Fleet`] type,
//! and caches data that is derived from it.

use std::{
    collections::HashSet,
    ops::Deref,
    sync::{Arc, OnceLock},
};

use breaker_core::{BackendName, Tuning};
use fleet_config::{features, model};

use super::{Candidate, Fleet, envoy_clusters::ClusterIndex};
use crate::store::{self, ConfigRecord};

/// The active configuration: a [`Fleet`] and its internal model. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct InForce {
    pub(crate) fleet: Arc<Fleet>,
    pub(crate) file: Arc<model::Fleet>,
    /// The parsed candidate configuration, which is being evaluated beside the active one. Empty if
    /// there is no candidate.
    pub(crate) candidate_file: Arc<model::Fleet>,
    pub(crate) route_keys: Arc<HashSet<u64>>,
    /// Reduced fleet files for older agents, indexed by the agent's feature level. Each file omits
    /// the services that agents of that level cannot serve.
    for_older_agents: Arc<[Option<String>]>,
    /// The index of Envoy cluster names, built when the first Envoy needs it.
    clusters: Arc<OnceLock<ClusterIndex>>,
}

impl Deref for InForce {
    type Target = Fleet;

    fn deref(&self) -> &Fleet {
        &self.fleet
    }
}

impl InForce {
    /// Builds the active configuration from a stored record and its parsed text, `file`.
    pub(crate) fn of(mut record: ConfigRecord, file: Arc<model::Fleet>) -> Self {
        let candidate = record.candidate.take().and_then(read_candidate);
        let alone = Self {
            for_older_agents: features::files_by_level(&record.yaml).into(),
            fleet: Arc::new(Fleet::of(record, file.view())),
            route_keys: Arc::new(file.routes().map(|entry| entry.route.key()).collect()),
            clusters: Arc::default(),
            candidate_file: Arc::default(),
            file,
        };
        if candidate.is_some() {
            alone.beside(candidate)
        } else {
            alone
        }
    }

    /// Returns a copy of this configuration with a different candidate, or with none.
    pub(crate) fn beside(&self, candidate: Option<(store::Candidate, Arc<model::Fleet>)>) -> Self {
        let (candidate, file) = candidate
            .map(|(record, file)| (Candidate::of(record, file.view()), file))
            .unzip();
        Self {
            fleet: Arc::new(Fleet {
                candidate,
                ..Fleet::clone(self)
            }),
            candidate_file: file.unwrap_or_default(),
            ..self.clone()
        }
    }

    /// Returns the fleet file without the services that an agent of this version cannot serve, or
    /// `None` if the agent can use the full file.
    pub(crate) fn file_for(&self, version: &str) -> Option<&str> {
        self.for_older_agents
            .get(features::level_of(version))?
            .as_deref()
    }

    /// Returns the index from Envoy cluster names and addresses to backends.
    pub(crate) fn clusters(&self) -> &ClusterIndex {
        self.clusters.get_or_init(|| ClusterIndex::of(&self.file))
    }

    /// Returns the tuning settings of a backend's breaker.
    pub(crate) fn tuning(&self, name: &BackendName) -> Tuning {
        self.file.service(name.service()).tuning
    }

    /// Returns the tuning settings of a backend's breaker in the candidate configuration.
    pub(crate) fn candidate_tuning(&self, name: &BackendName) -> Tuning {
        self.candidate_file.service(name.service()).tuning
    }

    /// Returns whether a backend's breaker settings differ between the candidate configuration and
    /// the active one.
    pub(crate) fn candidate_differs(&self, name: &BackendName) -> bool {
        let policy = self.candidate.as_ref().and_then(|c| c.config.policy(name));
        let live = (self.config.policy(name), self.tuning(name));
        policy.is_some() && (policy, self.candidate_tuning(name)) != live
    }
}

/// Parses a candidate configuration from the store. Parsing is lenient, because another replica,
/// possibly a newer one, has already validated the candidate.
fn read_candidate(record: store::Candidate) -> Option<(store::Candidate, Arc<model::Fleet>)> {
    match model::Fleet::parse_lenient(&record.yaml, &record.source) {
        Ok(file) => Some((record, Arc::new(file))),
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
        let in_force = plane.in_force().expect("a configuration");
        assert!(in_force.candidate_differs(&name));
        let targets = [plane.tuning(&name), in_force.candidate_tuning(&name)];
        let expected = [2, 3].map(|seconds| Some(Duration::from_secs(seconds)));
        assert_eq!(targets.map(|tuning| tuning.latency_target), expected);
    }
}
