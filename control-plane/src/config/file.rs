//! `--config`, a file or a folder: read at the start, then watched.
//!
//! At the start the store may hold another configuration. A file that the fleet
//! has replaced since is an old one, left on a host that missed a change, or put
//! back to undo one: the store's stays, with an event, a metric and a problem in
//! `rampctl status`. A file never seen before is news and is applied. A change
//! made while this replica runs is intended and applied, unless this disk is only catching up
//! with those of other replicas.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use breaker_core::Timestamp;
use bytes::Bytes;
use fleet_config::{
    ConfigErrors,
    files::{self, File, Files},
};
use prost::Message;
use rampmeter_api::v1;

use super::{
    ApplyError, Change, ChangeError, InForce, InUse,
    change::{Changed, digest_of_parts},
    disk_files,
    history::{digest, input_digest},
    merge::{self, AT_START},
    off_runtime, refresh, sync,
};
use crate::{
    events::{self, Caller},
    plane::{Plane, pause},
    rollouts,
    store::{About, ConfigChange, ConfigRecord, FileStanding},
};

/// How often the file is looked at.
const LOOK: Duration = Duration::from_secs(1);

/// How often the store is asked for a configuration, in looks: hints announce a
/// change at once, this is for lost ones.
const REFRESH_EVERY: u32 = 5;

/// A fleet file on disk.
#[derive(Debug, Clone)]
pub struct ConfigFile {
    path: PathBuf,
    files: Vec<File>,
    /// Empty if it is invalid.
    digest: String,
}

impl ConfigFile {
    /// Reads a file and checks it.
    ///
    /// # Errors
    /// Why it cannot be read, or everything that is wrong in it.
    pub fn read(path: &Path) -> Result<Self, String> {
        let files = read(path)?;
        Ok(Self {
            path: path.to_owned(),
            digest: digest_of(&files).map_err(|errors| errors.to_string())?,
            files,
        })
    }

    fn size(&self) -> usize {
        self.files.iter().map(|file| file.text.len()).sum()
    }

    fn source(&self) -> String {
        format!("file:{}", self.path.display())
    }

    async fn apply(&self, plane: &Plane, at_start: bool) -> Result<Changed, ChangeError> {
        let reason = if at_start { AT_START } else { "" }.to_owned();
        let caller = Caller {
            reason,
            ..Caller::default()
        };
        let change = Change {
            files: self.files.clone(),
            source: self.source(),
            caller,
            ..Change::default()
        };
        match change.clone().make(plane).await {
            // Another replica was faster, perhaps with the same file.
            Err(ChangeError::Apply(ApplyError::Conflict { .. })) => change.make(plane).await,
            done => done,
        }
    }
}

fn read(path: &Path) -> Result<Vec<File>, String> {
    files::read(path).map_err(|(path, why)| format!("{}: {why}", path.display()))
}

/// Checks them, and returns what identifies them in the history.
fn digest_of(files: &[File]) -> Result<String, ConfigErrors> {
    let parsed = Files::parse(files)?;
    match parsed.are_partial() {
        true => parsed.check().map(|_| digest_of_parts(files)),
        false => parsed.assemble(None).map(|(_, text)| digest(&text)),
    }
}

/// Keeps the configuration in force up to date until the process ends: from the
/// file, if there is one, and from the store.
pub async fn watch(plane: &Plane, file: Option<ConfigFile>) {
    let mut file = file.map(WatchedFile::new);
    if let Some(file) = &mut file {
        file.take(plane).await;
    }
    let mut looks = 0_u32;
    loop {
        if let Some(file) = &mut file {
            file.look(plane).await;
        }
        if looks.is_multiple_of(REFRESH_EVERY) {
            // `ask` logs that the store is away.
            let _ = refresh(plane).await;
        }
        looks = looks.wrapping_add(1);
        if !pause(plane, LOOK).await {
            return;
        }
    }
}

struct WatchedFile {
    file: ConfigFile,
    /// What the last look found: a file is taken when it is the same at two looks, so
    /// that none is taken while it is written.
    seen: Result<Vec<File>, String>,
    /// The file's content was put in force, or refused for good.
    settled: bool,
    /// The start is over: what comes now is a change.
    started: bool,
    /// The fleet runs this file, or has run it.
    has_run: bool,
    /// When the fleet applied the last file that this disk had.
    reached: Option<Timestamp>,
    /// The change that it made in an empty store, while a backup may still replace that.
    provisional: Option<ConfigChange>,
    /// The rollout that it waits for.
    waits_for: Option<String>,
    /// Why it is refused; empty if it is not. Reported once.
    refused: String,
    /// Services that it drops and that were kept, with the revision that has them.
    kept: (u64, InUse),
    /// Whether the file with this digest means the same as this revision, however it is written.
    means_the_same: Option<(String, u64, bool)>,
}

impl WatchedFile {
    fn new(file: ConfigFile) -> Self {
        Self {
            seen: Ok(file.files.clone()),
            file,
            settled: false,
            started: false,
            has_run: false,
            reached: None,
            provisional: None,
            waits_for: None,
            refused: String::new(),
            kept: Default::default(),
            means_the_same: None,
        }
    }

    async fn look(&mut self, plane: &Plane) {
        let found = read(&self.file.path);
        let whole = self.seen == found;
        self.seen = found;
        if whole {
            self.take(plane).await;
        }
        plane.config_refused.send_replace(!self.refused.is_empty());
        let mut problem = None;
        if let Some(fleet) = plane.in_force() {
            self.follow_backup(plane, &fleet);
            // A file that changed nothing has no revision of its own, and must not count as new at a restart either.
            if self.has_run && !fleet.has_run_from_disk(&self.file.digest) {
                // The next look tries again.
                let _ = sync::remember_disk_file(plane, &self.file.digest).await;
            }
            problem = self.problem(plane, &fleet).await;
        }
        plane.config_file.send_replace(FileStanding {
            path: self.file.path.display().to_string(),
            problem: problem.unwrap_or_default(),
        });
    }

    /// A provisional file that has given way is a change like any other, unless the fleet has run it before.
    fn follow_backup(&mut self, plane: &Plane, fleet: &InForce) {
        if let Some(own) = self.provisional.take_if(|own| fleet.applied < own.applied) {
            let mut earlier = ConfigRecord::from(&**fleet);
            earlier.digests.retain(|entry| disk_files::is_list(entry));
            earlier
                .changes
                .retain(|change| change.applied < own.applied);
            self.settled = merge::ran_before(&earlier, &own, sync::disks(plane));
            self.has_run = self.settled;
        }
    }

    /// Acts on what is on the disk.
    async fn take(&mut self, plane: &Plane) {
        match &self.seen {
            Err(error) => return self.refuse(plane, error.clone()).await,
            Ok(files) if *files != self.file.files => {
                self.file.files.clone_from(files);
                let files = files.clone();
                let digest = off_runtime(self.file.size(), move || {
                    digest_of(&files).unwrap_or_default()
                })
                .await;
                let before = std::mem::replace(&mut self.file.digest, digest);
                if before != self.file.digest {
                    rollouts::abort_file(plane, &before).await;
                }
                self.waits_for = None;
                self.settled = false;
                self.has_run = false;
                self.started = true;
            }
            Ok(_) => {}
        }
        if self.settled && !self.may_have_all(plane) {
            // It may have been out of reach.
            if !self.file.digest.is_empty() {
                self.refused.clear();
            }
            return;
        }
        self.waits_for
            .take_if(|id| rollouts::open(plane).iter().all(|open| open.id != *id));
        if self.waits_for.is_some() {
            return;
        }
        if !self.settled && self.is_old(plane).await {
            self.settled = true;
            self.has_run = true;
            return;
        }
        match self.file.apply(plane, !self.started).await {
            Ok(Changed {
                applied, rollout, ..
            }) => {
                self.provisional = plane
                    .fleet()
                    .and_then(|fleet| fleet.changes.first().cloned())
                    .filter(merge::is_provisional);
                self.settled = true;
                self.started = true;
                self.has_run = rollout.is_none() && applied.kept.is_empty();
                self.refused.clear();
                self.file.digest = applied.digest;
                self.reached = plane.fleet().map(|fleet| fleet.applied);
                let (revision, kept) = (
                    rollout.map_or(applied.revision, |rollout| rollout.revision),
                    applied.kept,
                );
                let is_news = !kept.is_empty() && self.kept.1.names().ne(kept.names());
                if is_news {
                    let text = format!(
                        "{} drops {kept}, which callers use: that stays, and the rest of the file is \
                         in force. It goes once its callers are gone or its regions are drained, or \
                         at once with `rampctl apply --break-glass`",
                        self.file.source()
                    );
                    tracing::error!(revision, "{text}");
                    self.report(plane, text).await;
                }
                self.kept = (revision, kept);
            }
            Err(ChangeError::Busy(rollout)) => self.waits_for = Some(rollout),
            Err(ChangeError::Apply(error @ (ApplyError::Invalid(_) | ApplyError::InUse(_)))) => {
                self.settled = matches!(error, ApplyError::Invalid(_));
                self.file.digest.clear();
                self.has_run = false;
                self.refuse(plane, error.to_string()).await;
            }
            // The next look tries again; `ask` has logged that the store is away.
            Err(error) => tracing::debug!(%error, "the configuration is not applied yet"),
        }
    }

    /// A kept service may go now, and the configuration has not changed since.
    fn may_have_all(&self, plane: &Plane) -> bool {
        let (revision, kept) = &self.kept;
        let fleet = plane.in_force().filter(|fleet| fleet.revision == *revision);
        fleet.is_some_and(|fleet| kept.may_one_go(plane, &fleet.file))
    }

    /// The fleet has run this file before the start, or before it reached this disk. One that it has replaced since
    /// changes nothing, which is logged and an event.
    async fn is_old(&mut self, plane: &Plane) -> bool {
        // While the store is away, the known configuration stands.
        let _ = refresh(plane).await;
        let Some(fleet) = plane.in_force() else {
            return false;
        };
        let is_old = match self.started {
            true => self.catches_up(&fleet),
            false => {
                let run = fleet
                    .changes
                    .iter()
                    .find(|change| input_digest(change) == self.file.digest);
                self.reached = run.map(|change| change.applied);
                fleet.has_run(&self.file.digest)
            }
        };
        if is_old && let Some(problem) = self.problem(plane, &fleet).await {
            let text = format!(
                "{} {problem}; revision {} stays in force",
                self.file.source(),
                fleet.revision
            );
            tracing::warn!("{text}");
            self.report(plane, text).await;
        }
        is_old
    }

    /// Whether the file is one that other disks have had since this one's last, and that was replaced.
    fn catches_up(&mut self, fleet: &InForce) -> bool {
        let replaced = fleet.changes.iter().skip(1).rev();
        let mut missed = replaced
            .filter(|change| change.actor.is_empty() && Some(change.applied) > self.reached);
        let Some(change) = missed.find(|change| input_digest(change) == self.file.digest) else {
            return false;
        };
        // It may have left out files, up to one that was put back.
        let is_in_force = fleet.digests.first() == Some(&change.digest);
        self.reached = Some(if is_in_force {
            fleet.applied
        } else {
            change.applied
        });
        self.refused.clear();
        true
    }

    /// Why the file is not what is in force, as it follows its name.
    async fn problem(&mut self, plane: &Plane, fleet: &InForce) -> Option<String> {
        let (revision, kept) = &self.kept;
        if !self.refused.is_empty() {
            return Some("is refused: `rampctl events` says why".to_owned());
        }
        if *revision == fleet.revision && !kept.is_empty() {
            return Some(format!("drops {kept}, which callers use: that stays"));
        }
        if fleet.digests.first() == Some(&self.file.digest) || self.means(fleet).await {
            return None;
        }
        if let Some(other) = &self.waits_for {
            return Some(format!("waits for the end of rollout {other}"));
        }
        if let Some(rollout) = rollouts::of_input(plane, &self.file.digest)
            .filter(|last| last.state() != v1::RolloutState::Done)
        {
            return (!rollout.is_open()).then(|| format!("is not in force, as its rollout {} did not finish: mend it, or try again with `rampctl apply`", rollout.id));
        }
        Some(match fleet.had(&self.file.digest) {
            Some(earlier) => format!(
                "is revision {earlier}, which was replaced since: `rampctl apply --revision {earlier}` \
                 goes back to it"
            ),
            None => format!(
                "was replaced since: `rampctl apply {}` there goes back to it",
                self.file.path.display()
            ),
        })
    }

    /// Whether the file means the configuration in force. Parsing takes long, so it is done once.
    async fn means(&mut self, fleet: &InForce) -> bool {
        let known = self.means_the_same.as_ref();
        let known = known.filter(|(digest, revision, _)| {
            (digest, *revision) == (&self.file.digest, fleet.revision)
        });
        if let Some((.., same)) = known {
            return *same;
        }
        let (files, live) = (self.file.files.clone(), fleet.clone());
        let compare = move || {
            Files::parse(&files)
                .and_then(|files| files.assemble(Some(&live.yaml)))
                .is_ok_and(|(file, _)| live.file.changes_to(&file).is_empty())
        };
        let same = off_runtime(self.file.size() + fleet.yaml.len(), compare).await;
        self.means_the_same = Some((self.file.digest.clone(), fleet.revision, same));
        same
    }

    async fn refuse(&mut self, plane: &Plane, errors: String) {
        if errors == self.refused {
            return;
        }
        let stays = plane.fleet().map_or(0, |f| f.revision);
        tracing::error!(file = %self.file.path.display(), stays, "the configuration is refused:\n{errors}");
        let source = self.file.source();
        let summary = format!("{source} was refused, revision {stays} stays: {errors}");
        self.report(plane, summary).await;
        self.refused = errors;
    }

    /// Writes an event about a file that is not applied as it is.
    async fn report(&self, plane: &Plane, summary: String) {
        let source = self.file.source();
        let event = events::of_config(plane, v1::EventKind::ConfigRefused, summary, &source);
        let news = vec![Bytes::from(event.encode_to_vec())];
        plane.append(About::Fleet, news).await;
    }
}

#[cfg(test)]
mod tests;
