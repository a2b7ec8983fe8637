//! Stores a validated fleet file as the next revision, together with the event that records it.

use std::sync::Arc;

use bytes::Bytes;
use fleet_config::model;
use prost::Message;
use rampmeter_api::v1;

use super::ApplyError;
use crate::{
    decisions::DecisionContext,
    state::{
        StateContext,
        config::{
            ActiveConfig,
            history::{self, DiskFiles},
            in_words, merge, off_runtime, sync,
        },
        events::{self, Caller},
        store_calls,
    },
    store::{ConfigRecord, PutConfig},
};

/// A validated fleet file that is ready to be committed, and who submitted it.
#[derive(Debug, Clone)]
pub(crate) struct Revision {
    pub(crate) file: Arc<model::Fleet>,
    pub(crate) text: String,
    /// The digest of the submitted files. These may be partial files that make up only part of the
    /// full fleet file in `text`.
    pub(crate) input_digest: String,
    /// A one-line summary of the changes.
    pub(crate) changes: String,
    pub(crate) source: String,
    /// Who makes the change. The actor is empty for a file on a control plane's disk.
    pub(crate) caller: Caller,
}

/// Returns the words that follow "was applied" in the event for a configuration change: "by ACTOR"
/// for an operator's change, or "from SOURCE on REPLICA" for a file on disk.
pub(super) fn by(ctx: &StateContext, source: &str, caller: &Caller) -> String {
    match (caller.actor.as_str(), caller.reason.as_str()) {
        ("", _) => format!("from {source} on {}", ctx.name),
        (actor, "") => format!("by {actor}"),
        (actor, reason) => format!("by {actor} ({reason})"),
    }
}

impl Revision {
    pub(crate) fn is_on_disk(&self) -> bool {
        self.caller.actor.is_empty()
    }

    /// Stores this fleet file in place of the active configuration (`active`), and returns the
    /// new revision number. Fails if another change was committed first.
    pub(crate) async fn commit(
        self,
        ctx: &DecisionContext,
        active: Option<&Arc<ActiveConfig>>,
        warnings: &[String],
    ) -> Result<u64, ApplyError> {
        let current = active.map(|live| &**live);
        let record = self.record(ctx, current);
        let expected = current.map_or(0, |live| live.revision);
        let mut summary = self.summary(ctx, current, &record);
        // Put the warnings in the log and the event, because someone who edits a file on disk gets
        // no API response that could show them.
        if self.is_on_disk() && !warnings.is_empty() {
            let warnings = in_words(warnings);
            tracing::warn!(source = self.source, "{warnings}");
            summary = format!("{summary}. Warning: {warnings}");
        }
        let mut event = events::of_config(ctx, v1::EventKind::ConfigApplied, summary, &self.source);
        if !self.is_on_disk() {
            self.caller.sign(&mut event);
        }
        let copy = record.clone();
        let next = off_runtime(self.text.len(), move || {
            Arc::new(ActiveConfig::of(copy, self.file))
        })
        .await;
        let put = ctx
            .store
            .put_config(expected, record, vec![Bytes::from(event.encode_to_vec())]);
        if let PutConfig::Lost(other) = store_calls::write(ctx, "put_config", put).await? {
            return Err(ApplyError::Conflict {
                current: other.map_or(0, |other| other.revision),
                expected,
            });
        }
        if current.is_none() {
            *ctx.config_locks.history_began.lock() = Some(next.applied);
        }
        sync::stored(ctx, active, next).await;
        Ok(expected + 1)
    }

    /// Returns the summary for the event that records this configuration change. It names the new
    /// revision and who applied it. If a file on disk replaces an operator's manual change, the
    /// summary says so.
    fn summary(
        &self,
        ctx: &StateContext,
        current: Option<&ActiveConfig>,
        next: &ConfigRecord,
    ) -> String {
        let digest = next.digests.first().map(String::as_str);
        let before = current.zip(digest);
        let again = match before.and_then(|(live, digest)| live.had(digest)) {
            Some(earlier) => format!(", which is the same as revision {earlier},"),
            None => String::new(),
        };
        let by_hand = current.and_then(|live| live.changes.first());
        let by_hand = by_hand.filter(|last| self.is_on_disk() && !last.actor.is_empty());
        let undone = match by_hand {
            Some(last) => format!(
                " (replacing revision {}, which {} applied manually)",
                last.revision, last.actor
            ),
            None => String::new(),
        };
        format!(
            "revision {}{again} was applied {}{undone}: {}",
            next.revision,
            by(ctx, &self.source, &self.caller),
            self.changes
        )
    }

    fn record(&self, ctx: &StateContext, current: Option<&ActiveConfig>) -> ConfigRecord {
        let Self {
            text,
            source,
            caller,
            file,
            ..
        } = self;
        let revision = current.map_or(0, |f| f.revision) + 1;
        let applied = ctx.clock.now();
        let mut change = history::change(
            revision,
            text,
            source,
            caller,
            applied,
            self.changes.clone(),
        );
        if self.is_on_disk() {
            change.replica = ctx.name.to_string();
            if current.is_none() && (file.rollout.is_some() || !file.owners.is_empty()) {
                merge::PROVISIONAL.clone_into(&mut change.reason);
            }
            if !file.owners.is_empty() {
                history::set_input_digest(&mut change, &self.input_digest);
            }
        }
        let digests = current.map(|f| f.digests.as_slice()).unwrap_or_default();
        let changes = current.map(|f| f.changes.as_slice()).unwrap_or_default();
        let beside = current.and_then(|fleet| ConfigRecord::from(fleet).candidate);
        let digests = history::digests(&change.digest, digests);
        let changes = history::changes(change, changes);
        let mut on_disks = DiskFiles::read(&digests);
        on_disks.add_changes(&changes);
        ConfigRecord {
            revision,
            applied,
            source: source.clone(),
            digests: history::with_disk_files(&digests, &on_disks),
            // Keep the candidate configuration, unless it is the very file that is now becoming the
            // active configuration.
            candidate: beside.filter(|candidate| candidate.yaml != *text),
            changes,
            backends_since: history::backends_since(current, file, applied),
            yaml: text.clone(),
        }
    }
}
