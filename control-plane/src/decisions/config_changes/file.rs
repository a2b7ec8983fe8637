//! Reads the file or directory given by `--config` at start-up, and then watches it for changes.
//!
//! At start-up, the store may hold a different configuration. The file is applied if it has never
//! been active before. If it was active once and has since been replaced, it is out of date: either
//! its host missed a change, or someone put it back to undo one. The store's configuration then
//! stays active, and an event, a metric and a problem in `rampctl status` report this.
//!
//! A file that is invalid at start-up is reported, and the store's configuration stays active. The
//! first valid version of that file is then treated as the file at start-up.
//!
//! A file that changes while the replica is running is applied. The exception is a file that
//! reaches this host late, after other replicas have already applied it and moved on to a newer
//! one. A file that would undo a change made through the API is rejected, until it has that change too.

mod manual_changes;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use fleet_config::{
    ConfigErrors,
    files::{self, File, Files},
    model::Fleet,
};
use fleet_rules::Timestamp;
use prost::Message;
use rampmeter_api::v1;

use super::{
    ApplyError, Change, ChangeError, InUse,
    change::{Changed, digest_of_parts},
};
use crate::{
    aggregation::AggregationContext,
    decisions::{DecisionContext, rollouts},
    state::{
        StateContext,
        config::{
            ActiveConfig, digest,
            history::{self, input_digest},
            merge::{self, AT_START},
            off_runtime, refresh, sync,
        },
        events::{self, Caller},
        shutdown::pause,
    },
    store::{About, ConfigChange, ConfigRecord, FileStanding},
};

/// The time for which the fleet file on disk must stay unchanged before it is applied.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The configuration in the store is polled once per this many checks of the fleet file. Polling is
/// only a fallback for lost change notifications.
const REFRESH_EVERY: u32 = 5;

/// The fleet file, or directory of files, that `--config` names.
#[derive(Debug, Clone)]
pub struct ConfigFile {
    path: PathBuf,
    files: Vec<File>,
    /// The digest that identifies `files` in the configuration history, or empty if the files are
    /// invalid.
    digest: String,
    /// Why the file was unreadable or invalid at start-up.
    error: Option<String>,
    /// The mistakes in the file that are errors unless the stored configuration has them too.
    hazards: Option<String>,
}

impl ConfigFile {
    /// Reads and validates the fleet file or directory at `path`.
    ///
    /// # Errors
    /// Returns why the file cannot be read, or a list of all errors in it.
    pub fn read(path: &Path) -> Result<Self, String> {
        let mut file = Self::open(path);
        file.error
            .take()
            .or(file.hazards.take())
            .map_or(Ok(file), Err)
    }

    /// Like [`Self::read`], but also returns a file that is unreadable or invalid. A replica that
    /// starts with such a file runs the store's configuration until the file is repaired.
    pub fn open(path: &Path) -> Self {
        let files = read(path);
        let checked = match &files {
            Ok(files) => check(files).map_err(|errors| errors.to_string()),
            Err(error) => Err(error.clone()),
        };
        let error = checked.as_ref().err().cloned();
        let (fleet, digest) = checked.unwrap_or_default();
        Self {
            path: path.to_owned(),
            files: files.unwrap_or_default(),
            error,
            hazards: fleet.check_hazards(None).err().map(|all| all.to_string()),
            digest,
        }
    }

    /// Returns the mistakes for which the file cannot fill an empty store.
    pub fn hazards(&self) -> Option<&str> {
        self.hazards.as_deref()
    }

    /// Returns why the file was unreadable or invalid when it was opened.
    pub fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    fn size(&self) -> usize {
        self.files.iter().map(|file| file.text.len()).sum()
    }

    fn source(&self) -> String {
        format!("file:{}", self.path.display())
    }

    async fn apply(
        &self,
        ctx: &DecisionContext,
        at_start: bool,
        expected: u64,
    ) -> Result<Changed, ChangeError> {
        let reason = if at_start { AT_START } else { "" }.to_owned();
        let caller = Caller {
            reason,
            ..Caller::default()
        };
        let change = Change {
            files: self.files.clone(),
            source: self.source(),
            caller,
            expected,
            ..Change::default()
        };
        match change.clone().make(ctx).await {
            // Another replica committed first, possibly the same file, so try once more.
            Err(ChangeError::Apply(ApplyError::Conflict { .. })) if expected == 0 => {
                change.make(ctx).await
            }
            done => done,
        }
    }
}

fn read(path: &Path) -> Result<Vec<File>, String> {
    files::read(path).map_err(|(path, why)| format!("{}: {why}", path.display()))
}

/// Validates `files`. Also returns the digest that identifies them in the configuration history.
fn check(files: &[File]) -> Result<(Fleet, String), ConfigErrors> {
    let parsed = Files::parse(files)?;
    if parsed.are_partial() {
        parsed.check().map(|fleet| (fleet, digest_of_parts(files)))
    } else {
        parsed
            .assemble(None)
            .map(|(fleet, text)| (fleet, digest(&text)))
    }
}

/// Keeps the active configuration up to date from the store and from `file`, if given, until the
/// process shuts down.
pub(crate) async fn watch(ctx: &DecisionContext, file: Option<ConfigFile>) {
    let mut file = file.map(WatchedFile::new);
    if let Some(file) = &mut file {
        file.take(ctx).await;
    }
    let mut checks = 0_u32;
    loop {
        if let Some(file) = &mut file {
            file.check(ctx).await;
        }
        if checks.is_multiple_of(REFRESH_EVERY) {
            // Ignore a failed refresh, because the store call already logs that the store is
            // unreachable.
            let _ = refresh(ctx).await;
        }
        checks = checks.wrapping_add(1);
        // Notice a change early, so that the wait for a second, matching read begins early too.
        for _ in 0..4 {
            if !pause(ctx, CHECK_EVERY / 4).await {
                return;
            }
            if file
                .as_ref()
                .is_some_and(|file| file.seen != read(&file.file.path))
            {
                break;
            }
        }
    }
}

struct WatchedFile {
    file: ConfigFile,
    /// The result of the last read. A file is applied only once two consecutive reads match, so
    /// that a partly written file is never used.
    seen: Result<Vec<File>, String>,
    /// Whether the file's current content has been applied or permanently rejected.
    settled: bool,
    /// Whether the replica has finished starting up. From then on, new content in the file counts
    /// as a deliberate change.
    started: bool,
    /// Whether the file has been valid at any time since start-up.
    was_valid: bool,
    /// Whether this file is the fleet's active configuration or was at some earlier time.
    has_run: bool,
    /// When the newest file seen on this replica's disk became the active configuration. Used to
    /// recognise a file that reaches this disk late.
    reached: Option<Timestamp>,
    /// The change that this replica made by writing its file to an empty store. It is provisional,
    /// because a configuration restored from an agent's backup may still replace it.
    provisional: Option<ConfigChange>,
    /// The ID of the rollout that must finish before this file can be applied.
    waits_for: Option<String>,
    /// The reason why the file was rejected, or empty if it was not. Each reason is reported once.
    refused: String,
    /// The revision that this file was applied as, and the services that were kept in that revision
    /// because they still had traffic, although the file omits them.
    kept: (u64, InUse),
    /// The cached result of [`Self::agreement`], with the file's digest and the revision that it is for.
    agreement: Option<(String, u64, Option<String>)>,
    /// The last earlier content of the file that was accepted, if this replica has seen one.
    base: Option<Vec<File>>,
    /// The time from which manual changes may be missing from `base`. Another replica's file does not
    /// move it, because that file may have changes that this replica's lacks.
    unchecked_since: Option<Timestamp>,
    /// The revision whose manual changes the file would undo, for as long as that is so.
    undoes: Option<u64>,
}

impl WatchedFile {
    fn new(file: ConfigFile) -> Self {
        Self {
            seen: Ok(file.files.clone()),
            settled: file.error.is_some(),
            started: false,
            was_valid: file.error.is_none(),
            has_run: false,
            reached: None,
            provisional: None,
            waits_for: None,
            refused: file.error.clone().unwrap_or_default(),
            kept: Default::default(),
            agreement: None,
            base: None,
            unchecked_since: None,
            undoes: None,
            file,
        }
    }

    async fn check(&mut self, ctx: &DecisionContext) {
        let found = read(&self.file.path);
        let whole = self.seen == found;
        self.seen = found;
        if whole {
            self.take(ctx).await;
        }
        ctx.config_rejected.send_replace(!self.refused.is_empty());
        let mut problem = None;
        if let Some(fleet) = ctx.config() {
            // Report an error from start-up only now, because the event names the active revision.
            if self.file.error.take().is_some() {
                let errors = std::mem::take(&mut self.refused);
                self.refuse(ctx, errors).await;
            }
            self.follow_backup(ctx, &fleet);
            // Remember in the store that this file has been applied from disk. A file that changed
            // nothing creates no revision, so it would otherwise be mistaken for a new file after a
            // restart.
            if self.has_run && !fleet.has_run_from_disk(&self.file.digest) {
                // Ignore a failed write, because the next check of the file tries again.
                let (digest, now) = (&self.file.digest, ctx.clock.now());
                let _ = sync::edit_disk_files(ctx, |files| files.add(digest, now)).await;
            }
            self.remember_agreement(ctx, &fleet).await;
            problem = self.problem(ctx, &fleet).await;
        }
        ctx.config_file.send_replace(FileStanding {
            path: self.file.path.display().to_string(),
            problem: problem.unwrap_or_default(),
        });
    }

    /// Records in the store that the file has all manual changes so far, so that a replica that starts
    /// with a later version of the file may apply it.
    async fn remember_agreement(&mut self, ctx: &StateContext, fleet: &Arc<ActiveConfig>) {
        if manual_changes::last(fleet, manual_changes::last_from_disk(fleet)).is_some()
            && let Some(fingerprint) = self.agreement(fleet).await
            && !manual_changes::is_agreed(fleet, &fingerprint)
        {
            let now = ctx.clock.now().max(manual_changes::last_from_disk(fleet));
            // Ignore a failed write, because the next check of the file tries again.
            let _ = sync::edit_disk_files(ctx, |files| files.set_agreed(&fingerprint, now)).await;
        }
    }

    /// Returns whether the file's content was accepted, and was not rolled back by its own rollout.
    fn was_accepted(&self, ctx: &DecisionContext) -> bool {
        let rollout = rollouts::of_input(ctx, &self.file.digest);
        self.settled
            && !self.file.digest.is_empty()
            && rollout.is_none_or(|last| last.state() == v1::RolloutState::Done)
    }

    /// Rejects the file if it would undo changes that were made through the API, and returns whether it
    /// would.
    async fn undoes_manual_changes(
        &mut self,
        ctx: &DecisionContext,
        live: &Arc<ActiveConfig>,
    ) -> bool {
        if self.undoes == Some(live.revision) {
            return true;
        }
        let (files, base, own) = (self.file.files.clone(), self.base.clone(), live.clone());
        let kept = Vec::from_iter(self.kept.1.names().cloned());
        let since = *self
            .unchecked_since
            .get_or_insert_with(|| manual_changes::last_from_disk(live));
        let check = move || manual_changes::check(&own, &files, (base.as_deref(), since), &kept);
        let Err(why) = off_runtime(self.file.size() + live.yaml.len(), check).await else {
            self.undoes = None;
            return false;
        };
        self.undoes = Some(live.revision);
        self.refuse(ctx, why).await;
        true
    }

    /// Handles the case where this replica wrote its file to an empty store, and a configuration
    /// restored from a backup then replaced it. The file is applied again as a normal change,
    /// unless it has been active before.
    fn follow_backup(&mut self, ctx: &StateContext, fleet: &Arc<ActiveConfig>) {
        if let Some(own) = self.provisional.take_if(|own| fleet.applied < own.applied) {
            let mut earlier = ConfigRecord::from(&**fleet);
            earlier.digests.retain(|entry| history::is_list(entry));
            earlier
                .changes
                .retain(|change| change.applied < own.applied);
            self.settled = merge::ran_before(&earlier, &own, sync::disks(ctx));
            self.has_run = self.settled;
        }
    }

    /// Applies the file that was last read from disk, or reports why it is not applied.
    async fn take(&mut self, ctx: &DecisionContext) {
        match &self.seen {
            Err(error) => return self.refuse(ctx, error.clone()).await,
            Ok(files) if *files != self.file.files => {
                let files = files.clone();
                let before = std::mem::replace(&mut self.file.files, files.clone());
                if self.was_accepted(ctx) {
                    self.base = Some(before);
                }
                self.undoes = None;
                let digest = off_runtime(self.file.size(), move || {
                    check(&files).unwrap_or_default().1
                })
                .await;
                let before = std::mem::replace(&mut self.file.digest, digest);
                if before != self.file.digest {
                    rollouts::abort_file(ctx, &before).await;
                }
                self.waits_for = None;
                self.settled = false;
                self.has_run = false;
                self.started = self.was_valid;
                if !self.was_valid && !self.file.digest.is_empty() {
                    self.was_valid = true;
                    self.refused.clear();
                }
            }
            Ok(_) => {}
        }
        if self.settled && !self.may_have_all(ctx) {
            // Clear an earlier error, because the file may only have been temporarily unreadable.
            if !self.file.digest.is_empty() {
                self.refused.clear();
            }
            return;
        }
        self.waits_for
            .take_if(|id| rollouts::running(ctx).iter().all(|open| open.id != *id));
        if self.waits_for.is_some() {
            return;
        }
        if !self.settled && self.was_valid && self.is_old(ctx).await {
            self.settled = true;
            self.has_run = true;
            self.refused.clear();
            return;
        }
        let live = ctx.config();
        if let Some(live) = live.as_ref().filter(|_| !self.settled)
            && self.undoes_manual_changes(ctx, live).await
        {
            return;
        }
        let checked = live.map_or(0, |live| live.revision);
        match self.file.apply(ctx, !self.started, checked).await {
            Ok(Changed {
                applied, rollout, ..
            }) => {
                self.provisional = ctx
                    .config()
                    .and_then(|fleet| fleet.changes.first().cloned())
                    .filter(merge::is_first_file);
                self.settled = true;
                self.started = true;
                self.was_valid = true;
                self.has_run = rollout.is_none() && applied.kept.is_empty();
                self.refused.clear();
                self.file.digest = applied.digest;
                self.reached = ctx.config().map(|fleet| fleet.applied);
                // A provisional file may yet be replaced by a backup with earlier manual changes.
                self.unchecked_since = self.reached.filter(|_| self.provisional.is_none());
                let revision = rollout.map_or(applied.revision, |rollout| rollout.revision);
                let kept = applied.kept;
                let is_news = !kept.is_empty() && self.kept.1.names().ne(kept.names());
                if is_news {
                    let text = format!(
                        "{} would remove {kept}, which clients still use. The rest of the file \
                         was applied, and the removal is postponed until the service has no \
                         traffic or its regions are drained. To remove the service now, run \
                         `rampctl apply --break-glass`",
                        self.file.source()
                    );
                    tracing::error!(revision, "{text}");
                    self.report(ctx, text).await;
                }
                self.kept = (revision, kept);
            }
            Err(ChangeError::Busy(rollout)) => self.waits_for = Some(rollout),
            Err(ChangeError::Apply(error @ (ApplyError::Invalid(_) | ApplyError::InUse(_)))) => {
                self.settled = matches!(error, ApplyError::Invalid(_));
                self.file.digest.clear();
                self.has_run = false;
                self.refuse(ctx, error.to_string()).await;
            }
            // Any other error is retried at the next check of the file. The store call has already
            // logged it if the store is unreachable.
            Err(error) => tracing::debug!(%error, "the configuration is not applied yet"),
        }
    }

    /// Returns whether to apply the file again to finish removing services. That is the case if a
    /// service that was kept because of its traffic can now be removed, and the configuration has
    /// not changed since the service was kept.
    fn may_have_all(&self, ctx: &AggregationContext) -> bool {
        let (revision, kept) = &self.kept;
        let fleet = ctx.config().filter(|fleet| fleet.revision == *revision);
        fleet.is_some_and(|fleet| kept.may_one_go(ctx, &fleet.file))
    }

    /// Returns whether the file must be skipped because the fleet had already applied it before
    /// this replica started, or before the file reached this disk. If another configuration has
    /// replaced the file since, this also logs a warning and records an event.
    async fn is_old(&mut self, ctx: &DecisionContext) -> bool {
        // If the store is unreachable, use the configuration that this replica already has.
        let _ = refresh(ctx).await;
        let Some(fleet) = ctx.config() else {
            return false;
        };
        let is_old = if self.started {
            self.catches_up(&fleet)
        } else {
            let run = fleet
                .changes
                .iter()
                .find(|change| input_digest(change) == self.file.digest);
            self.reached = run.map(|change| change.applied);
            fleet.has_run(&self.file.digest)
        };
        if is_old && let Some(problem) = self.problem(ctx, &fleet).await {
            let text = format!(
                "{} {problem}; revision {} stays active",
                self.file.source(),
                fleet.revision
            );
            tracing::warn!("{text}");
            self.report(ctx, text).await;
        }
        is_old
    }

    /// Returns whether the file has merely reached this disk late, and so must not be applied. For
    /// example, the other replicas have gone from file A to B to C, and this disk has only now
    /// changed from A to B.
    fn catches_up(&mut self, fleet: &Arc<ActiveConfig>) -> bool {
        let replaced = fleet.changes.iter().skip(1).rev();
        let mut missed = replaced
            .filter(|change| change.actor.is_empty() && Some(change.applied) > self.reached);
        let Some(change) = missed.find(|change| input_digest(change) == self.file.digest) else {
            return false;
        };
        // If the late file is the active configuration again, consider this disk fully caught up,
        // because the disk may never receive the files that were active in between.
        let is_active = fleet.digests.first() == Some(&change.digest);
        self.reached = Some(if is_active {
            fleet.applied
        } else {
            change.applied
        });
        self.refused.clear();
        true
    }

    /// Explains why the file on disk is not the active configuration, in a phrase that follows the
    /// file's name. Returns `None` if there is no problem to report.
    async fn problem(&mut self, ctx: &StateContext, fleet: &Arc<ActiveConfig>) -> Option<String> {
        let (revision, kept) = &self.kept;
        if !self.refused.is_empty() {
            return Some("was rejected: `rampctl events` shows why".to_owned());
        }
        if *revision == fleet.revision && !kept.is_empty() {
            return Some(format!(
                "removes {kept}, but the removal is postponed because clients still use it: \
                 drain it first, or run `rampctl apply --break-glass`"
            ));
        }
        if fleet.digests.first() == Some(&self.file.digest) || self.agreement(fleet).await.is_some()
        {
            return None;
        }
        if let Some(other) = &self.waits_for {
            return Some(format!("is waiting for rollout {other} to finish"));
        }
        if let Some(rollout) = rollouts::of_input(ctx, &self.file.digest)
            .filter(|last| last.state() != v1::RolloutState::Done)
        {
            return (!rollout.is_open()).then(|| {
                format!(
                    "is not active, because its rollout {} did not finish: fix the file, or try \
                 again with `rampctl apply`",
                    rollout.id
                )
            });
        }
        // Any `rampctl apply` leads here, so the advice must not be to undo that change.
        let earlier = fleet.had(&self.file.digest);
        let earlier = earlier.map(|revision| format!("is revision {revision}, which "));
        Some(format!(
            "{}has since been replaced: update the file to match `rampctl config`",
            earlier.unwrap_or_default()
        ))
    }

    /// Returns the fingerprint of the file's settings if they are the active ones. The result is cached,
    /// because parsing is slow.
    async fn agreement(&mut self, fleet: &Arc<ActiveConfig>) -> Option<String> {
        let known = self.agreement.as_ref();
        let known = known.filter(|(digest, revision, _)| {
            (digest, *revision) == (&self.file.digest, fleet.revision)
        });
        if let Some((.., agreed)) = known {
            return agreed.clone();
        }
        let files = self.file.files.clone();
        let live = fleet.clone();
        let compare = move || manual_changes::agreement(&live, &files);
        let agreed = off_runtime(self.file.size() + fleet.yaml.len(), compare).await;
        self.agreement = Some((self.file.digest.clone(), fleet.revision, agreed.clone()));
        agreed
    }

    async fn refuse(&mut self, ctx: &DecisionContext, errors: String) {
        if errors == self.refused {
            return;
        }
        let stays = ctx.config().map_or(0, |f| f.revision);
        tracing::error!(file = %self.file.path.display(), stays, "the configuration was rejected:\n{errors}");
        let source = self.file.source();
        let summary = format!("{source} was rejected, and revision {stays} stays active: {errors}");
        self.report(ctx, summary).await;
        self.refused = errors;
    }

    /// Records an event about a file that was rejected or only partly applied.
    async fn report(&self, ctx: &StateContext, summary: String) {
        let source = self.file.source();
        let event = events::of_config(ctx, v1::EventKind::ConfigRefused, summary, &source);
        let news = vec![Bytes::from(event.encode_to_vec())];
        events::append(ctx, About::Fleet, news).await;
    }
}

#[cfg(test)]
mod tests;
