//! `--config FILE`: read at the start, then watched.
//!
//! At the start the store may hold another configuration. A file that the fleet
//! has replaced since is an old one, left on a host that missed a change, or put
//! back to undo one: the store's stays, with an event, a metric and a problem in
//! `rampctl status`. A file never seen before is news and is applied. A change
//! made while this replica runs is intended and always applied.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use prost::Message;
use rampmeter_api::v1;

use super::{Applied, ApplyError, InForce, InUse, apply, history::digest, refresh};
use crate::{
    events,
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

    async fn apply(&self, plane: &Plane) -> Result<Applied, ApplyError> {
        match apply(plane, &self.yaml, &self.source(), "", 0, false).await {
            // Another replica was faster, perhaps with the same file.
            Err(ApplyError::Conflict { .. }) => {
                apply(plane, &self.yaml, &self.source(), "", 0, false).await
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
        if !self.started && self.is_old(plane).await {
            self.settled = true;
            return;
        }
        match self.file.apply(plane).await {
            Ok(applied) => {
                self.settled = true;
                self.started = true;
                self.refused.clear();
                self.file.digest = applied.digest;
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

    /// At the start: the fleet has run this file before. One that it has replaced since
    /// changes nothing, which is logged and an event.
    async fn is_old(&mut self, plane: &Plane) -> bool {
        // While the store is away, the known configuration stands.
        let _ = refresh(plane).await;
        let Some(fleet) = plane.in_force() else {
            return false;
        };
        let is_old = fleet.digests.contains(&self.file.digest);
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
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::store::{ReplicaId, memory::MemoryStore};

    #[tokio::test]
    async fn a_file_that_means_what_is_in_force_is_no_problem_however_it_is_written() {
        let text = "pops: {p: {region_order: [r]}}\nservices:\n  pay:\n    routes: [{path_prefix: /}]\n    \
                    backends: {r: {endpoints: [\"http://a\"]}}\n";
        let name = ReplicaId::new("one");
        let store = Arc::new(MemoryStore::new(name.clone()));
        let plane = Plane::new(name, store, "memory".to_owned());
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("fleet.yaml");
        std::fs::write(&path, text).expect("a file");
        let mut watched = WatchedFile::new(ConfigFile::read(&path).expect("valid"));
        watched.take(&plane).await;
        let with_comment = format!("# By hand.\n{text}");
        let other = text.replace("http://a", "http://b");
        let option = format!("{text}    breaker: {{latency_target: 1s}}\n");
        for (applied, has_problem) in [(with_comment, false), (other, true), (option, true)] {
            let applied = apply(&plane, &applied, "rampctl", "", 0, false).await;
            applied.expect("valid");
            watched.look(&plane).await;
            let problem = plane.config_file.borrow().problem.clone();
            assert_eq!(!problem.is_empty(), has_problem, "{problem}");
        }
    }

    #[tokio::test]
    async fn a_file_is_taken_when_it_is_the_same_at_two_looks() {
        let file = |open: &str| {
            format!(
                "pops: {{p: {{region_order: [r]}}}}\nservices:\n  pay:\n    routes: [{{path_prefix: /}}]\n    \
                 backends: {{r: {{endpoints: [\"http://a\"]}}}}\n    breaker: {{open_duration: {open}}}\n"
            )
        };
        let name = ReplicaId::new("one");
        let store = Arc::new(MemoryStore::new(name.clone()));
        let plane = Plane::new(name, store, "memory".to_owned());
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("fleet.yaml");
        let write = |text: &str| std::fs::write(&path, text).expect("a file");
        let before = file("1s");
        write(&before);
        let mut watched = WatchedFile::new(ConfigFile::read(&path).expect("valid"));
        let in_force = || plane.fleet().expect("a configuration").yaml.clone();
        watched.take(&plane).await;
        assert_eq!(in_force(), before);
        let next = file("2s");
        let half = next.split("    breaker").next().expect("a valid file, too");
        for (text, expected) in [
            (half, &before),
            (next.as_str(), &before),
            (next.as_str(), &next),
            ("", &next),
            (next.as_str(), &next),
        ] {
            write(text);
            watched.look(&plane).await;
            assert_eq!(&in_force(), expected);
            assert!(watched.refused.is_empty(), "{}", watched.refused);
        }
    }
}
