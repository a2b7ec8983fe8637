//! Keeps a replica's configuration and the store's the same.
//!
//! Several tasks do that at once, and answers of the store overtake each other. So each task
//! replaces only the configuration that was in force when it asked, and asks again otherwise.

use std::sync::{Arc, PoisonError};

use breaker_core::ids::ServiceName;
use fleet_config::FleetFile;

use super::{Fleet, InForce};
use crate::{
    plane::Plane,
    store::{ConfigRecord, PutConfig, StoreError},
};

/// Takes over a configuration that another replica has put in force.
pub async fn refresh(plane: &Plane) -> Result<(), StoreError> {
    loop {
        let before = plane.fleet();
        let Some(record) = plane.look("config", plane.store.config()).await? else {
            return restore(plane, 0).await;
        };
        if let Some(fleet) = &before {
            if is_known(fleet, &record) {
                return Ok(());
            }
            // A failover lost the last changes.
            if fleet.has_replaced(&record) {
                return restore(plane, record.revision).await;
            }
        }
        // Another replica, perhaps a newer one, has checked it strictly.
        let file = match FleetFile::parse_lenient(&record.yaml, &record.source) {
            Ok(file) => file,
            Err(errors) => {
                let revision = record.revision;
                tracing::error!(revision, %errors, "the store's configuration cannot be read; the one before stays");
                return Ok(());
            }
        };
        if replace(plane, before.as_ref(), InForce::of(record, file)) {
            return Ok(());
        }
    }
}

/// Puts in force what this replica has just stored in place of `before`.
pub(super) async fn stored(plane: &Plane, before: Option<&InForce>, next: InForce) {
    if !replace(plane, before.map(|before| &before.fleet), next) {
        // Tried again by the watcher of the configuration.
        let _ = refresh(plane).await;
    }
}

fn is_known(fleet: &Fleet, record: &ConfigRecord) -> bool {
    let candidate = match (&fleet.candidate, &record.candidate) {
        (Some(known), Some(record)) => known.is(record),
        (known, record) => known.is_none() && record.is_none(),
    };
    let newer = fleet.revision > record.revision && fleet.yaml == record.yaml;
    let same = fleet.revision == record.revision && fleet.yaml == record.yaml && candidate;
    newer || same
}

/// Gives a store that lost the configuration in force, and has `revision` of it or none, the
/// newest back.
async fn restore(plane: &Plane, revision: u64) -> Result<(), StoreError> {
    let Some(fleet) = plane.fleet() else {
        return Ok(());
    };
    let record = ConfigRecord::from(&*fleet);
    let put = plane.store.put_config(revision, record, Vec::new());
    // Lost: another replica gave its own back first; the next refresh takes it.
    if plane.ask("put_config", put).await? == PutConfig::Done {
        tracing::warn!(
            revision = fleet.revision,
            "the store had lost the configuration and has it back"
        );
    }
    Ok(())
}

/// Does nothing, and returns false, if `before` is no longer in force.
fn replace(plane: &Plane, before: Option<&Arc<Fleet>>, next: InForce) -> bool {
    let lock = plane.replacing_config.lock();
    let _lock = lock.unwrap_or_else(PoisonError::into_inner);
    let unchanged = plane.fleet().as_ref().map(Arc::as_ptr) == before.map(Arc::as_ptr);
    if unchanged {
        put_in_force(plane, next);
    }
    unchanged
}

fn put_in_force(plane: &Plane, fleet: InForce) {
    for warning in &fleet.config.warnings {
        tracing::warn!(source = %fleet.source, "{warning}");
    }
    let configured = |name: &breaker_core::BackendName| fleet.config.backend(name).is_some();
    plane.table.retain(configured);
    plane.board.retain(configured);
    plane.figures.retain(configured);
    plane.metrics.retain(configured);
    let service = |name: &ServiceName| fleet.config.services.contains_key(name);
    plane.table.retain_services(service);
    plane.board.services.retain(service);
    plane.figures.services.retain(service);
    plane.candidates.retain(configured);
    let backends: Vec<_> = fleet
        .config
        .backends()
        .map(|(name, ..)| name.clone())
        .collect();
    tracing::info!(
        revision = fleet.revision, source = %fleet.source, backends = backends.len(),
        "a configuration is in force"
    );
    let services: Vec<_> = fleet.config.services.keys().cloned().collect();
    plane.set_in_force(fleet);
    plane.mailbox.urge(backends);
    plane.mailbox.urge_services(services);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        config::{apply, set_candidate},
        store::{ReplicaId, memory::MemoryStore},
    };

    fn file(path: &str) -> String {
        format!(
            "pops: {{p: {{region_order: [r]}}}}\nservices:\n  pay:\n    routes: [{{path_prefix: {path}}}]\n    \
             backends: {{r: {{endpoints: [\"http://a\"]}}}}\n"
        )
    }

    async fn plane_with(yaml: &str) -> Plane {
        let name = ReplicaId::new("one");
        let store = Arc::new(MemoryStore::new(name.clone()));
        let plane = Plane::new(name, store, "memory".to_owned());
        let applied = apply(&plane, yaml, "test", "", 0, false).await;
        applied.expect("valid");
        plane
    }

    #[tokio::test]
    async fn a_late_answer_of_the_store_does_not_undo_a_newer_change() {
        let plane = plane_with(&file("/a")).await;
        let before = plane.in_force().expect("a configuration");
        let set = set_candidate(&plane, &file("/b"), "test", "", 0, false).await;
        set.expect("valid");
        let late = plane.in_force().expect("a configuration");
        let applied = apply(&plane, &file("/b"), "test", "", 0, false).await;
        applied.expect("valid");

        stored(&plane, Some(&before), late).await;
        let fleet = plane.fleet().expect("a configuration");
        assert_eq!((fleet.revision, fleet.candidate.is_some()), (2, false));
    }

    #[tokio::test]
    async fn a_stored_change_takes_effect_although_another_task_came_first() {
        let plane = plane_with(&file("/a")).await;
        let before = plane.in_force().expect("a configuration");
        let set = set_candidate(&plane, &file("/b"), "test", "", 0, false).await;
        set.expect("valid");

        let record = ConfigRecord::from(&*before);
        let put = plane.store.put_config(1, record, Vec::new()).await;
        assert_eq!(put, Ok(PutConfig::Done));
        stored(&plane, Some(&before), before.clone()).await;
        assert!(plane.fleet().expect("a configuration").candidate.is_none());
    }
}
