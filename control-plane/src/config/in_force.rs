//! The configuration in force together with the options of its services, which [`Fleet`] has no
//! field for.

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
};

use breaker_core::{BackendName, Tuning};
use fleet_config::{FleetFile, FleetOptions, diff_with_options, features};

use super::{Candidate, Fleet};
use crate::{
    adapters::envoy::ClusterIndex,
    store::{self, ConfigRecord},
};

/// A [`Fleet`] with its options; cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct InForce {
    pub(crate) fleet: Arc<Fleet>,
    pub(crate) options: FleetOptions,
    /// The defaults where there is no candidate.
    pub(crate) candidate_options: FleetOptions,
    /// By feature level, the file for agents that lack what a service requires.
    for_older_agents: Arc<[Option<String>]>,
    /// Made for the first Envoy.
    clusters: Arc<OnceLock<ClusterIndex>>,
}

impl Deref for InForce {
    type Target = Fleet;

    fn deref(&self) -> &Fleet {
        &self.fleet
    }
}

impl InForce {
    /// A record whose text means `file`.
    pub(super) fn of(mut record: ConfigRecord, file: FleetFile) -> Self {
        let candidate = record.candidate.take().and_then(read_candidate);
        Self::new(Fleet::of(record, file.config), file.options, candidate)
    }

    /// The same beside another candidate, or none.
    pub(super) fn beside(&self, candidate: Option<(store::Candidate, FleetFile)>) -> Self {
        Self::new(Fleet::clone(self), self.options.clone(), candidate)
    }

    fn new(
        fleet: Fleet,
        options: FleetOptions,
        candidate: Option<(store::Candidate, FleetFile)>,
    ) -> Self {
        let (candidate, candidate_options) = candidate
            .map(|(record, file)| (Candidate::of(record, file.config), file.options))
            .unzip();
        Self {
            for_older_agents: (0..=features::LEVEL)
                .map(|level| features::file_for(level, &fleet.yaml))
                .collect(),
            fleet: Arc::new(Fleet { candidate, ..fleet }),
            clusters: Arc::default(),
            options,
            candidate_options: candidate_options.unwrap_or_default(),
        }
    }

    /// The file for an agent of this version; `None`: the one in force.
    pub(crate) fn file_for(&self, version: &str) -> Option<&str> {
        self.for_older_agents
            .get(features::level_of(version))?
            .as_deref()
    }

    /// Its backends by what Envoys call them.
    pub(crate) fn clusters(&self) -> &ClusterIndex {
        self.clusters
            .get_or_init(|| ClusterIndex::of(&self.config, &self.options))
    }

    /// What tunes a backend's breaker.
    pub(crate) fn tuning(&self, name: &BackendName) -> Tuning {
        self.options.of(name.service()).tuning
    }

    /// The same by the candidate.
    pub(crate) fn candidate_tuning(&self, name: &BackendName) -> Tuning {
        self.candidate_options.of(name.service()).tuning
    }

    /// The candidate has other breaker settings for a backend.
    pub(crate) fn candidate_differs(&self, name: &BackendName) -> bool {
        let policy = self.candidate.as_ref().and_then(|c| c.config.policy(name));
        let live = (self.config.policy(name), self.tuning(name));
        policy.is_some() && (policy, self.candidate_tuning(name)) != live
    }

    /// What a file would change, one line each.
    pub(super) fn changes_by(&self, next: &FleetFile) -> Vec<String> {
        diff_with_options((&self.config, &self.options), (&next.config, &next.options))
    }
}

/// Another replica, perhaps a newer one, has checked it strictly.
fn read_candidate(record: store::Candidate) -> Option<(store::Candidate, FleetFile)> {
    match FleetFile::parse_lenient(&record.yaml, &record.source) {
        Ok(file) => Some((record, file)),
        Err(errors) => {
            tracing::error!(%errors, "the store's candidate cannot be read: it is not judged");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        config::{apply, set_candidate},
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
