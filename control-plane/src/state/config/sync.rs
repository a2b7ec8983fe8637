//! Keeps a replica's configuration in sync with the store's.
//!
//! Several tasks do this concurrently, and the store's responses can arrive out of order. Each task
//! therefore replaces only the configuration that was active when it made its request, and
//! otherwise tries again.

use std::sync::Arc;

use fleet_config::model;
use fleet_rules::Timestamp;

use super::{
    ActiveConfig, ConfigLocks,
    fork::{self, Fork},
    history::{self, DiskFiles},
    merge::{self, Disks, merge},
    off_runtime,
};
use crate::{
    state::{StateContext, events, lost_decisions, store_calls},
    store::{ConfigRecord, PutConfig, StoreError},
};

/// The maximum number of attempts to sync the configuration with the store. An attempt is repeated
/// only because another task or replica changed the configuration first.
const ATTEMPTS: usize = 20;

/// Syncs the configuration with the store. This replica adopts a configuration that another replica
/// has applied, or writes its own configuration back if the store has lost it.
pub(crate) async fn refresh(ctx: &StateContext) -> Result<(), StoreError> {
    for _ in 0..ATTEMPTS {
        let before = ctx.config();
        let stored = store_calls::read(ctx, "config", ctx.store.config()).await?;
        let next = match (&stored, before.as_deref()) {
            (None, None) => return Ok(()),
            (Some(stored), Some(own)) if is_known(own, stored) => return Ok(()),
            (Some(stored), Some(own)) => {
                let own = own.into();
                match Fork::find(stored, &own, disks(ctx)) {
                    Some(fork) => {
                        let base = common_file(ctx, &fork).await?;
                        join(ctx, fork, base).await
                    }
                    None => merge(stored, &own, disks(ctx)),
                }
            }
            (Some(stored), None) => stored.clone(),
            (None, Some(own)) => own.into(),
        };
        let is_stored = stored.as_ref() == Some(&next) || repair(ctx, stored, &next).await?;
        if is_stored && take(ctx, before.as_ref(), next).await {
            return Ok(());
        }
    }
    Err(StoreError::Repairing)
}

/// Reads the last fleet file that two diverged copies of the configuration shared, which is needed
/// to merge them. Returns `None` if the store no longer has that file.
async fn common_file(ctx: &StateContext, fork: &Fork) -> Result<Option<String>, StoreError> {
    for revision in fork.base_revisions() {
        let kept = ctx.store.earlier_config(revision);
        match store_calls::read(ctx, "earlier_config", kept).await {
            Ok(Some(record)) if fork.is_base(&record.yaml) => return Ok(Some(record.yaml)),
            Ok(_) | Err(StoreError::Corrupt(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Merges two diverged copies of the configuration. Changes that cannot be merged are reported
/// before the result is stored, because afterwards nothing shows that the copies diverged.
async fn join(ctx: &StateContext, fork: Fork, base: Option<String>) -> ConfigRecord {
    let key = fork.key();
    let now = ctx.clock.now();
    let joined = off_runtime(fork.size(), move || fork.join(base.as_deref(), now)).await;
    if let Some(loss) = joined.loss {
        lost_decisions::report(ctx, &key, loss).await;
    }
    joined.record
}

/// Changes the stored list of the files that replicas have applied from their disks. This creates no new
/// revision.
pub(crate) async fn edit_disk_files(
    ctx: &StateContext,
    edit: impl FnOnce(&mut DiskFiles),
) -> Result<(), StoreError> {
    let Some(mut record) = store_calls::read(ctx, "config", ctx.store.config()).await? else {
        return Ok(());
    };
    let mut files = DiskFiles::read(&record.digests);
    edit(&mut files);
    record.digests = history::with_disk_files(&record.digests, &files);
    let put = ctx.store.put_config(record.revision, record, Vec::new());
    store_calls::write(ctx, "put_config", put).await?;
    refresh(ctx).await
}

/// Returns whether the configuration `copy` from a backup is more recent than the active one, or
/// has changes that the active one lacks.
pub(crate) fn lacks(ctx: &StateContext, copy: &ConfigRecord) -> bool {
    ctx.config().is_none_or(|own| {
        let own = ConfigRecord::from(&*own);
        merge(&own, copy, disks(ctx)).yaml != own.yaml
            || Fork::find(&own, copy, disks(ctx)).is_some()
    })
}

/// Merges `copy`, the configuration from an agent's backup, into the active configuration. The
/// result is activated even while the store is unreachable. That is safe because `copy` had been
/// committed to a store before it was backed up.
pub(crate) async fn restore(ctx: &StateContext, copy: &ConfigRecord) {
    for _ in 0..ATTEMPTS {
        let before = ctx.config();
        let next = match before.as_deref() {
            Some(own) => {
                let own = own.into();
                match Fork::find(&own, copy, disks(ctx)) {
                    Some(fork) => {
                        // Merge even if the store is unreachable, because the agent sends its
                        // backup only once.
                        let base = common_file(ctx, &fork).await.ok().flatten();
                        join(ctx, fork, base).await
                    }
                    None => merge(&own, copy, disks(ctx)),
                }
            }
            None => copy.clone(),
        };
        if take(ctx, before.as_ref(), next).await {
            break;
        }
    }
    // Ignore a failed sync with the store, because the configuration watcher tries again.
    let _ = refresh(ctx).await;
}

/// Returns whether the configuration `copy` belongs to this replica's fleet, judging by its history
/// rather than by its fleet identity. [`merge::is_same_fleet`] has the rules.
pub(crate) fn is_same_fleet(ctx: &StateContext, copy: &ConfigRecord) -> bool {
    ctx.config()
        .is_some_and(|own| merge::is_same_fleet(&(&*own).into(), copy, ctx.clock.now()))
}

pub(crate) fn disks(ctx: &StateContext) -> Disks {
    match ctx.store_name.as_str() {
        "memory" => Disks::One,
        _ => Disks::Several,
    }
}

/// Makes `record` the active configuration, unless it is already active or cannot be parsed.
/// Returns false if another task has replaced the configuration `before` in the meantime, so that
/// the caller can try again.
async fn take(
    ctx: &StateContext,
    before: Option<&Arc<ActiveConfig>>,
    record: ConfigRecord,
) -> bool {
    if before.is_some_and(|own| is_known(own, &record)) {
        return true;
    }
    let _only_reader = ctx.config_locks.reading.lock().await;
    if !is_active(ctx, before) {
        return false;
    }
    let revision = record.revision;
    let size = record.yaml.len();
    // Parse leniently, because another replica, possibly a newer one, has already validated the
    // file.
    let read = move || {
        model::Fleet::parse_lenient(&record.yaml, &record.source)
            .map(|file| Arc::new(ActiveConfig::of(record, Arc::new(file))))
    };
    match off_runtime(size, read).await {
        Ok(next) => replace(ctx, before, next),
        Err(errors) => {
            tracing::error!(revision, %errors, "cannot parse the configuration in the store; the previous one stays active");
            true
        }
    }
}

/// Activates the configuration `next`, which this replica has just written to the store. If another
/// task has replaced the previous configuration, `before`, in the meantime, this syncs with the
/// store instead.
pub(crate) async fn stored(
    ctx: &StateContext,
    before: Option<&Arc<ActiveConfig>>,
    next: Arc<ActiveConfig>,
) {
    if !replace(ctx, before, next) {
        // Ignore a failed sync with the store, because the configuration watcher tries again.
        let _ = refresh(ctx).await;
    }
}

fn is_known(fleet: &ActiveConfig, record: &ConfigRecord) -> bool {
    let candidate = match (&fleet.candidate, &record.candidate) {
        (Some(known), Some(record)) => known.is(record),
        (known, record) => known.is_none() && record.is_none(),
    };
    let same = (fleet.revision, fleet.applied) == (record.revision, record.applied);
    same && fleet.digests == record.digests && fleet.yaml == record.yaml && candidate
}

/// Writes the configuration `next` to a store whose own copy, `stored`, is missing or out of date.
/// Returns false if another replica wrote first.
async fn repair(
    ctx: &StateContext,
    stored: Option<ConfigRecord>,
    next: &ConfigRecord,
) -> Result<bool, StoreError> {
    let expected = stored.as_ref().map_or(0, |stored| stored.revision);
    let put = ctx.store.put_config(expected, next.clone(), Vec::new());
    let is_done = store_calls::write(ctx, "put_config", put).await? == PutConfig::Done;
    if is_done && stored.is_none_or(|stored| stored.yaml != next.yaml) {
        let revision = next.revision;
        let text = match next.changes.first() {
            Some(last) if fork::is_merge(last) => format!("revision {revision} {}", last.summary),
            _ => format!(
                "the store had lost the configuration, which was restored as revision {revision}"
            ),
        };
        events::report_recovery(ctx, text).await;
    }
    Ok(is_done)
}

/// Replaces the active configuration `before` with `next`. Does nothing and returns false if
/// another task has already replaced `before`.
fn replace(
    ctx: &StateContext,
    before: Option<&Arc<ActiveConfig>>,
    next: Arc<ActiveConfig>,
) -> bool {
    let mut affected = ctx.config_locks.replacing.lock();
    if !is_active(ctx, before) {
        return false;
    }
    if let Some(live) = ctx.config() {
        affected.extend(
            live.file
                .affected_services(&next.file)
                .into_iter()
                .map(|name| (name.clone(), (next.revision, next.applied))),
        );
        affected.retain(|name, _| next.file.services.contains_key(name));
    }
    activate(ctx, next);
    true
}

fn is_active(ctx: &StateContext, fleet: Option<&Arc<ActiveConfig>>) -> bool {
    ctx.config().as_ref().map(Arc::as_ptr) == fleet.map(Arc::as_ptr)
}

/// Returns the last configuration revision that affected a service, and when that revision was
/// applied. Only revisions activated since this replica started are known.
pub(crate) fn last_change(config_locks: &ConfigLocks, service: &str) -> Option<(u64, Timestamp)> {
    let affected = config_locks.replacing.lock();
    affected.get(service).copied()
}

/// Makes `config` the active configuration.
fn activate(ctx: &StateContext, config: Arc<ActiveConfig>) {
    for warning in &config.file.warnings {
        tracing::warn!(source = %config.source, "{warning}");
    }
    tracing::info!(
        revision = config.revision,
        source = %config.source,
        backends = config.backends().count(),
        "activated a configuration"
    );
    if let Some(parts) = ctx.follower() {
        parts.switch_config(config);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        decisions::config_changes::{apply, set_candidate},
        plane::Plane,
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
        let before = plane.config().expect("a configuration");
        let set = set_candidate(&plane, &file("/b"), "test", "", 0, false).await;
        set.expect("valid");
        let late = plane.config().expect("a configuration");
        let applied = apply(&plane, &file("/b"), "test", "", 0, false).await;
        applied.expect("valid");

        stored(&plane, Some(&before), late).await;
        let fleet = plane.config().expect("a configuration");
        assert_eq!((fleet.revision, fleet.candidate.is_some()), (2, false));
    }

    #[tokio::test]
    async fn a_stored_change_takes_effect_although_another_task_came_first() {
        let plane = plane_with(&file("/a")).await;
        let before = plane.config().expect("a configuration");
        let set = set_candidate(&plane, &file("/b"), "test", "", 0, false).await;
        set.expect("valid");

        let record = ConfigRecord::from(&*before);
        let put = plane.store.put_config(1, record, Vec::new()).await;
        assert_eq!(put, Ok(PutConfig::Done));
        stored(&plane, Some(&before), before.clone()).await;
        assert!(plane.config().expect("a configuration").candidate.is_none());
    }
}
