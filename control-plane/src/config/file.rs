//! `--config FILE`: read at the start, then watched.
//!
//! At the start the store may hold another configuration. A file that the fleet
//! has replaced since is an old one, left on a host that missed a change, or put
//! back to undo one: the store's stays, with an event, a metric and a problem in
//! `rampctl status`. A file never seen before is news and is applied. A change
//! made while this replica runs is intended and applied, unless this disk is only catching up
//! with those of other replicas.

use std::{
    cell::LazyCell,
    path::{Path, PathBuf},
    time::Duration,
};

use breaker_core::Timestamp;
use bytes::Bytes;
use prost::Message;
use rampmeter_api::v1;

use super::{
    Applied, ApplyError, InForce, InUse, apply, history::digest, merge::AT_START, refresh,
};
use crate::{
    events::{self, Caller},
    plane::{Plane, pause},
    store::{About, FileStanding},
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
    yaml: String,
    /// The digest of the text as it would be in force; empty if it is invalid.
    digest: String,
}

impl ConfigFile {
    /// Reads a file and checks it.
    ///
    /// # Errors
    /// Why it cannot be read, or everything that is wrong in it.
    pub fn read(path: &Path) -> Result<Self, String> {
        let yaml = read(path)?;
        let name = path.display().to_string();
        let read = fleet_config::FleetConfig::parse_respelled(&yaml, &name);
        let digest = read.map(|(_, text)| digest(&text));
        Ok(Self {
            path: path.to_owned(),
            digest: digest.map_err(|errors| errors.to_string())?,
            yaml,
        })
    }

    fn source(&self) -> String {
        format!("file:{}", self.path.display())
    }

    async fn apply(&self, plane: &Plane, at_start: bool) -> Result<Applied, ApplyError> {
        let reason = if at_start { AT_START } else { "" }.to_owned();
        let caller = Caller {
            reason,
            ..Caller::default()
        };
        match apply(plane, &self.yaml, &self.source(), &caller, 0, false).await {
            // Another replica was faster, perhaps with the same file.
            Err(ApplyError::Conflict { .. }) => {
                apply(plane, &self.yaml, &self.source(), &caller, 0, false).await
            }
            done => done,
        }
    }
}

fn read(path: &Path) -> Result<String, String> {
    let name = path.display();
    let size = std::fs::metadata(path)
        .map_err(|e| format!("{name}: {e}"))?
        .len();
    if size > fleet_config::MAX_FILE_BYTES as u64 {
        let allowed = fleet_config::MAX_FILE_BYTES;
        return Err(format!(
            "{name}: {size} bytes: at most {allowed} are allowed"
        ));
    }
    let bytes = std::fs::read(path).map_err(|e| format!("{name}: {e}"))?;
    fleet_config::decode(bytes).map_err(|e| format!("{name}: {e}"))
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
    seen: Result<String, String>,
    /// The file's content was put in force, or refused for good.
    settled: bool,
    /// The start is over: what comes now is a change.
    started: bool,
    /// When the fleet applied the last file that this disk had.
    reached: Option<Timestamp>,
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
            seen: Ok(file.yaml.clone()),
            file,
            settled: false,
            started: false,
            reached: None,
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
        let fleet = plane.in_force();
        let problem = fleet.and_then(|fleet| self.problem(&fleet));
        plane.config_file.send_replace(FileStanding {
            path: self.file.path.display().to_string(),
            problem: problem.unwrap_or_default(),
        });
    }

    /// Acts on what is on the disk.
    async fn take(&mut self, plane: &Plane) {
        match &self.seen {
            Err(error) => return self.refuse(plane, error.clone()).await,
            Ok(yaml) if *yaml != self.file.yaml => {
                self.file.yaml.clone_from(yaml);
                self.settled = false;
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
        if !self.settled && self.is_old(plane).await {
            self.settled = true;
            return;
        }
        match self.file.apply(plane, !self.started).await {
            Ok(applied) => {
                self.settled = true;
                self.started = true;
                self.refused.clear();
                self.file.digest = applied.digest;
                self.reached = plane.fleet().map(|fleet| fleet.applied);
                let (revision, kept) = (applied.revision, applied.kept);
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
            Err(error @ (ApplyError::Invalid(_) | ApplyError::InUse(_))) => {
                self.settled = matches!(error, ApplyError::Invalid(_));
                self.file.digest.clear();
                self.refuse(plane, error.to_string()).await;
            }
            // The next look tries again; `ask` has logged that the store is away.
            Err(error) => tracing::debug!(%error, "the configuration is not applied yet"),
        }
    }

    /// A kept service may go now, and the configuration has not changed since.
    fn may_have_all(&self, plane: &Plane) -> bool {
        let (revision, kept) = &self.kept;
        let fleet = plane.fleet().filter(|fleet| fleet.revision == *revision);
        fleet.is_some_and(|fleet| kept.may_one_go(plane, &fleet.config))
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
                    .find(|change| change.digest == self.file.digest);
                self.reached = run.map(|change| change.applied);
                fleet.digests.contains(&self.file.digest)
            }
        };
        if let Some(problem) = self.problem(&fleet).filter(|_| is_old) {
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
        // Parsing takes long, and mostly no file was missed.
        let own = LazyCell::new(|| {
            let read = fleet_config::FleetConfig::parse_respelled(&self.file.yaml, "");
            read.map(|(_, text)| digest(&text)).unwrap_or_default()
        });
        let Some(change) = missed.find(|change| change.digest == *own) else {
            return false;
        };
        // It may have left out files, up to one that was put back.
        let is_in_force = fleet.digests.first() == Some(&change.digest);
        self.reached = Some(if is_in_force {
            fleet.applied
        } else {
            change.applied
        });
        self.file.digest.clone_from(&change.digest);
        self.refused.clear();
        true
    }

    /// Why the file is not what is in force, as it follows its name.
    fn problem(&mut self, fleet: &InForce) -> Option<String> {
        let (revision, kept) = &self.kept;
        if !self.refused.is_empty() {
            return Some("is refused: `rampctl events` says why".to_owned());
        }
        if *revision == fleet.revision && !kept.is_empty() {
            return Some(format!("drops {kept}, which callers use: that stays"));
        }
        if fleet.digests.first() == Some(&self.file.digest) || self.means(fleet) {
            return None;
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
    fn means(&mut self, fleet: &InForce) -> bool {
        let known = self.means_the_same.as_ref();
        let known = known.filter(|(digest, revision, _)| {
            (digest, *revision) == (&self.file.digest, fleet.revision)
        });
        if let Some((.., same)) = known {
            return *same;
        }
        let path = self.file.path.display().to_string();
        let read = fleet_config::FleetFile::parse_respelled(&self.file.yaml, &path);
        let same = read
            .is_ok_and(|(file, _)| file.config == fleet.config && file.options == fleet.options);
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
