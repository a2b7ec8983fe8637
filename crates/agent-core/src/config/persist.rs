//! The state directory, which stores the agent's name, last good configuration and latest
//! decisions, so that the agent can start while the control plane is unreachable.
//!
//! Files are replaced atomically (written to a temporary file, synced and renamed), and carry a
//! length and a checksum. A damaged file is ignored with a warning, because it must not keep the
//! agent from starting.
//!
//! Only the files' owner can read them, because the configuration and the backup contain every
//! team's secrets.

use std::{
    fs::{self, File, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use fleet_rules::AgentId;
use prost::Message;
use rampmeter_api::v1;
use tokio::{
    sync::watch,
    time::{interval, sleep},
};

use crate::{
    clock::unix_ms,
    config::{
        configuration::{ConfigSource, FleetText},
        saved_addresses,
    },
    fleet::{
        control::{Control, Unsaved},
        drive::{Shared, stopped},
    },
};

/// The name of the file that holds the last good configuration.
pub const CONFIG: &str = "config";

/// The name of the state file that holds the latest breaker and routing decisions from the control
/// plane.
pub const DECISIONS: &str = "decisions";

/// The name of the file that lists the fleet's rolled-back traffic splits. It is written together
/// with the decisions, and does not exist until a split has been rolled back.
pub const ROLLBACKS: &str = "rollbacks";

/// The name of the file that lists the drained endpoints. It is written together with the
/// decisions, and does not exist until an endpoint has been drained.
const ENDPOINT_DRAINS: &str = "endpoint-drains";

/// The name of the file that holds the services' write regions. It is written as soon as one changes.
const WRITE_REGIONS: &str = "write-regions";

/// The name of the state file that holds the backup which the control plane stores at this agent. A
/// changed backup is written together with the decisions file.
pub(super) const BACKUP: &str = "backup";

/// The minimum interval between writes to the state directory. Decisions change often while traffic
/// ramps up after a recovery, and a decision that is a second old is good enough after a restart.
const EVERY: Duration = Duration::from_secs(1);

/// Loads the state that the agent saved before it was restarted.
pub fn restore(control: &mut Control, dir: &StateDir) {
    saved_addresses::restore(dir);
    let now = control.clock.now();
    if let Some(saved) = dir.load::<v1::Decisions>(DECISIONS) {
        control.restore(&saved, unix_ms(), now);
    }
    if let Some(Saved { message, .. }) = dir.load(ROLLBACKS) {
        control.splits.take_rollbacks(message);
    }
    if let Some(saved) = dir.load(ENDPOINT_DRAINS) {
        control.restore_drained_endpoints(saved, unix_ms(), now);
    }
    let saved = dir.load(WRITE_REGIONS).map(|saved| saved.message);
    control.restore_write_regions(saved.unwrap_or_default(), now);
    if let Some(Saved { message, .. }) = dir.load(BACKUP) {
        control.backup.whole = message;
    }
    if let Some(Saved { message, .. }) = dir.load::<v1::Config>(CONFIG) {
        let text = FleetText::read(message.revision, message.yaml);
        if let Err(error) = control.install_text(ConfigSource::Disk, text, now) {
            tracing::warn!("cannot use the configuration saved in the state directory: {error}");
        }
    }
}

/// Periodically writes changed state to disk until stopped, and then one last time. Failed writes
/// are retried, because the disk may be full only temporarily.
pub async fn keep(control: Shared, dir: StateDir, stop: watch::Receiver<bool>) {
    let write_regions = keep_write_regions(&control, &dir, stop.clone());
    tokio::join!(write_regions, keep_periodically(&control, &dir, stop));
}

/// Saves the write regions without delay, because the agent confirms a switch only afterwards.
async fn keep_write_regions(control: &Shared, dir: &StateDir, mut stop: watch::Receiver<bool>) {
    let unsaved = control.lock().write_regions.unsaved.clone();
    let mut has_failed = false;
    loop {
        tokio::select! {
            biased;
            () = unsaved.notified() => {}
            () = stopped(&mut stop) => return,
            () = sleep(EVERY), if has_failed => {}
        }
        let (changes, list) = control.lock().write_regions.for_saving();
        let dir = dir.clone();
        let written = tokio::task::spawn_blocking(move || dir.save(WRITE_REGIONS, &list)).await;
        let written = written.unwrap_or_else(|error| Err(io::Error::other(error)));
        if let (Err(error), false) = (&written, has_failed) {
            tracing::warn!("cannot save the write regions in the state directory: {error}");
        }
        has_failed = written.is_err();
        control.lock().write_regions.note_saved(changes);
    }
}

async fn keep_periodically(control: &Shared, dir: &StateDir, mut stop: watch::Receiver<bool>) {
    let mut tick = interval(EVERY);
    let mut complained = false;
    let mut addresses = saved_addresses::Writer::default();
    loop {
        let stopped = tokio::select! {
            _ = tick.tick() => false,
            () = stopped(&mut stop) => true,
        };
        addresses.save(dir.clone()).await;
        let changed = take(&mut control.lock());
        let dir = dir.clone();
        let all = changed.unsaved();
        let has_backup = changed.backup.is_some();
        let written = tokio::task::spawn_blocking(move || changed.write(&dir)).await;
        let (failed, error) = match written {
            Ok((failed, error)) => (failed, error),
            Err(error) => (all, Some(io::Error::other(error))),
        };
        control.lock().unsaved.keep(failed);
        control.lock().backup.is_unsaved |= has_backup && failed.decisions;
        match error {
            None if all == Unsaved::default() => {}
            None if complained => {
                complained = false;
                tracing::info!("the state directory is writable again");
            }
            Some(error) if !complained => {
                complained = true;
                tracing::warn!(
                    "cannot write to the state directory: {error}; the agent keeps serving and \
                     retries every {} s",
                    EVERY.as_secs()
                );
            }
            None | Some(_) => {}
        }
        if stopped {
            return;
        }
    }
}

/// The changed state that has to be written to disk.
#[derive(Debug, Default)]
struct Changed {
    name: Option<AgentId>,
    config: Option<v1::Config>,
    /// The control plane's decisions as an encoded [`v1::Decisions`], or `None` if they do not need
    /// saving.
    decisions: Option<Vec<u8>>,
    rollbacks: Option<v1::RolledBackSplits>,
    endpoint_drains: Option<v1::DrainedEndpoints>,
    /// The control plane's backup as an encoded [`v1::Backup`], or `None` if it does not need
    /// saving.
    backup: Option<Vec<u8>>,
}

fn take(control: &mut Control) -> Changed {
    let mut unsaved = std::mem::take(&mut control.unsaved);
    let backup = &mut control.backup;
    let backup = std::mem::take(&mut backup.is_unsaved).then(|| backup.whole.encode_to_vec());
    // Whenever the backup is saved, save the decisions too, because only the decisions file records
    // which fleet the backup belongs to.
    unsaved.decisions |= backup.is_some();
    let config = control.yaml.as_ref().filter(|_| unsaved.config).cloned();
    let config = config.map(|(revision, yaml)| v1::Config {
        revision,
        yaml,
        ..v1::Config::default()
    });
    let decisions = unsaved.decisions.then(|| encode_decisions(control));
    Changed {
        name: unsaved.name.then(|| control.identity.agent.clone()),
        config,
        decisions,
        backup,
        rollbacks: unsaved
            .decisions
            .then(|| control.splits.of_fleet.clone())
            .flatten(),
        endpoint_drains: unsaved
            .decisions
            .then(|| control.drained_endpoints(control.clock.now()))
            .flatten(),
    }
}

/// Encodes all stored control plane decisions as one `v1::Decisions` message for the state
/// directory.
///
/// They are encoded one at a time, because thousands of unencoded messages would take many times
/// more memory. This works because concatenated protobuf messages decode as one message with all
/// their entries.
fn encode_decisions(control: &Control) -> Vec<u8> {
    let now = control.clock.now();
    let backends = control.decisions.wire(now).map(|decision| v1::Decisions {
        decisions: vec![decision],
        ..v1::Decisions::default()
    });
    let services = control.steerings.wire(now).map(|decision| v1::Decisions {
        services: vec![decision],
        ..v1::Decisions::default()
    });
    let fleet = v1::Decisions {
        fleet: control.fleet.clone(),
        ..v1::Decisions::default()
    };
    let parts = backends.chain(services).chain([fleet]);
    parts.flat_map(|part| part.encode_to_vec()).collect()
}

impl Changed {
    fn unsaved(&self) -> Unsaved {
        Unsaved {
            name: self.name.is_some(),
            config: self.config.is_some(),
            decisions: self.decisions.is_some(),
        }
    }

    /// Writes each changed state file. Returns two values: flags for the files that could not be
    /// written, and the first error. A failure does not stop the remaining writes, because smaller
    /// files may still fit on a nearly full disk.
    fn write(&self, dir: &StateDir) -> (Unsaved, Option<io::Error>) {
        let name = self.name.as_ref().map(|name| dir.keep_name(name));
        let config = self.config.as_ref().map(|config| dir.save(CONFIG, config));
        let decisions = self.decisions.as_ref();
        let decisions = decisions.map(|decisions| {
            let rollbacks = self
                .rollbacks
                .as_ref()
                .map_or(Ok(()), |list| dir.save(ROLLBACKS, list));
            let drains = self.endpoint_drains.as_ref();
            let drains = drains.map_or(Ok(()), |list| dir.save(ENDPOINT_DRAINS, list));
            let decisions = dir.save_encoded(DECISIONS, decisions);
            let backup = self.backup.as_ref();
            let backup = backup.map_or(Ok(()), |backup| dir.save_encoded(BACKUP, backup));
            decisions.and(rollbacks).and(drains).and(backup)
        });
        let [name, config, decisions] =
            [name, config, decisions].map(|written| written.and_then(Result::err));
        let failed = Unsaved {
            name: name.is_some(),
            config: config.is_some(),
            decisions: decisions.is_some(),
        };
        (failed, name.or(config).or(decisions))
    }
}

/// The first word of every state file, which includes the format version.
const MAGIC: &str = "rampmeter-agent-1";

/// The name of the file that holds the agent's name.
const NAME: &str = "agent-id";

/// The size of the largest state file that is loaded, in bytes. It allows for a fleet file plus
/// some overhead.
const MAX_BYTES: u64 = 64 << 20;

/// The mode of every state file: only its owner can read and write it.
const PRIVATE: u32 = 0o600;

/// The directory in which one agent saves its state.
#[derive(Debug, Clone)]
pub struct StateDir {
    path: PathBuf,
}

/// A message loaded from the state directory.
#[derive(Debug, Clone, PartialEq)]
pub struct Saved<M> {
    /// When the message was written, in Unix milliseconds.
    pub unix_ms: u64,
    /// The decoded message.
    pub message: M,
}

impl StateDir {
    /// Opens the directory, creating it if necessary. A full or read-only disk is not an error,
    /// because existing files can still be read and writes are retried.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or written for any other reason.
    pub fn open(path: &Path) -> io::Result<Self> {
        if let Err(error) = probe(path) {
            if !is_the_disk(&error) {
                return Err(error);
            }
            tracing::warn!(
                path = %path.display(),
                "cannot write to the state directory: {error}; starting with the files that it \
                 already contains"
            );
        }
        restrict_existing_files(path);
        Ok(Self {
            path: path.to_owned(),
        })
    }

    /// Returns the agent's saved name. If there is none, saves and returns `fresh`.
    ///
    /// # Errors
    /// Fails if the name cannot be saved.
    pub fn agent_id(&self, fresh: AgentId) -> io::Result<AgentId> {
        if let Some(kept) = self.kept_name() {
            return Ok(kept);
        }
        self.keep_name(&fresh)?;
        Ok(fresh)
    }

    /// Returns the agent's saved name, if there is one.
    pub fn kept_name(&self) -> Option<AgentId> {
        let path = self.path.join(NAME);
        let text = bounded_files::read_without_timeout(&path, MAX_BYTES)
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        match text.map(|text| AgentId::new(text.trim())) {
            Ok(Ok(id)) => return Some(id),
            Ok(Err(error)) => {
                tracing::warn!(path = %path.display(), "ignoring the saved agent name, which is invalid: {error}");
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(path = %path.display(), "ignoring the saved agent name, which cannot be read: {error}");
            }
        }
        None
    }

    /// Saves the agent's name.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn keep_name(&self, name: &AgentId) -> io::Result<()> {
        self.replace(NAME, format!("{name}\n").as_bytes())
    }

    /// Saves a message in the file `name`.
    ///
    /// # Errors
    /// Fails if the file cannot be written. The previous version then remains.
    pub fn save(&self, name: &str, message: &impl Message) -> io::Result<()> {
        self.save_encoded(name, &message.encode_to_vec())
    }

    /// Like [`save`](Self::save), for a message that is already encoded.
    pub(crate) fn save_encoded(&self, name: &str, body: &[u8]) -> io::Result<()> {
        let head = format!(
            "{MAGIC} {} {} {:016x}\n",
            unix_ms(),
            body.len(),
            checksum(body)
        );
        self.replace(name, &[head.as_bytes(), body].concat())
    }

    /// Loads the message saved in the state file `name`. Returns `None` if the file is missing or
    /// damaged, and logs a warning if it is damaged.
    pub fn load<M: Message + Default>(&self, name: &str) -> Option<Saved<M>> {
        let path = self.path.join(name);
        match bounded_files::read_without_timeout(&path, MAX_BYTES) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(path = %path.display(), "cannot read a state file: {error}");
                None
            }
            Ok(bytes) => {
                let saved = decode(&bytes);
                if saved.is_none() {
                    tracing::warn!(path = %path.display(), "ignoring a state file that is damaged or has an unsupported format \
                         version");
                }
                saved
            }
        }
    }

    fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        // The directory may be missing if the disk was full when the agent started.
        fs::create_dir_all(&self.path)?;
        bounded_files::replace(&self.path, name, bytes, |_| {})?;
        File::open(&self.path)?.sync_all()
    }
}

/// Makes the state files that contain secrets readable only by their owner, because older releases
/// created them with the process's umask. The directory and its other files are left unchanged,
/// because the operator may use the directory for other things.
fn restrict_existing_files(dir: &Path) {
    for name in [CONFIG, BACKUP] {
        for path in [dir.join(name), dir.join(format!("{name}.new"))] {
            let is_exposed = fs::symlink_metadata(&path)
                .is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o077 != 0);
            if is_exposed
                && let Err(error) = fs::set_permissions(&path, Permissions::from_mode(PRIVATE))
            {
                tracing::warn!(path = %path.display(), "other users can read the secrets in this file, and its mode cannot be changed: {error}");
            }
        }
    }
}

/// Checks that the state directory is writable, by creating and removing a temporary file in it. A
/// missing directory is created first.
fn probe(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)?;
    let probe = path.join(".probe");
    File::create(&probe)?;
    fs::remove_file(&probe)
}

/// Returns whether an error means that the disk is full, read-only or broken, rather than that the
/// path is wrong.
fn is_the_disk(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    /// The errno of an I/O error, which has no `ErrorKind` of its own.
    const EIO: i32 = 5;
    let full = matches!(
        error.kind(),
        StorageFull | ReadOnlyFilesystem | QuotaExceeded
    );
    full || error.raw_os_error() == Some(EIO)
}

fn decode<M: Message + Default>(bytes: &[u8]) -> Option<Saved<M>> {
    let end = bytes.iter().take(128).position(|byte| *byte == b'\n')?;
    let head = std::str::from_utf8(&bytes[..end]).ok()?;
    let body = &bytes[end + 1..];
    let mut words = head.split(' ');
    let ours = words.next() == Some(MAGIC);
    let unix_ms = words.next()?.parse().ok()?;
    let length: usize = words.next()?.parse().ok()?;
    let sum = u64::from_str_radix(words.next()?, 16).ok()?;
    let whole = ours && length == body.len() && sum == checksum(body);
    let message = M::decode(body).ok().filter(|_| whole)?;
    Some(Saved { unix_ms, message })
}

/// Computes a 64-bit FNV-1a checksum, which detects disk corruption and incomplete files, but not
/// tampering.
fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod state_dir_tests {
    use rampmeter_api::v1;

    use super::*;

    fn config() -> v1::Config {
        v1::Config {
            revision: 7,
            yaml: "pops: {}\n".to_owned(),
            ..v1::Config::default()
        }
    }

    fn dir() -> (tempfile::TempDir, StateDir) {
        let root = tempfile::tempdir().expect("a directory for the test");
        let dir = StateDir::open(&root.path().join("state")).expect("it is writable");
        (root, dir)
    }

    #[test]
    fn saved_state_is_loaded_and_the_newest_wins() {
        let (_root, dir) = dir();
        assert_eq!(dir.load::<v1::Config>("config"), None);
        dir.save("config", &v1::Config::default()).expect("saved");
        dir.save("config", &config()).expect("saved");
        let loaded = dir.load::<v1::Config>("config").expect("it was saved");
        assert_eq!(loaded.message, config());
        assert!(loaded.unix_ms > 0);
    }

    #[test]
    fn files_with_secrets_are_private_also_when_an_older_release_wrote_them() {
        let (_root, dir) = dir();
        let mode = |name: &str| {
            fs::metadata(dir.path.join(name))
                .expect("it exists")
                .permissions()
                .mode()
                & 0o777
        };
        let expose = |name: &str| {
            let path = dir.path.join(name);
            fs::write(&path, "old").expect("written");
            fs::set_permissions(path, Permissions::from_mode(0o644)).expect("changed");
        };
        let names = ["config", "backup", "backup.new", "notes"];
        names.into_iter().for_each(expose);
        StateDir::open(&dir.path).expect("it is writable");
        assert_eq!(names.map(mode), [0o600, 0o600, 0o600, 0o644]);

        expose("config.new");
        dir.save("config", &config()).expect("saved");
        assert_eq!(mode("config"), 0o600);
    }

    #[test]
    fn a_file_that_is_cut_or_changed_anywhere_is_ignored() {
        let (_root, dir) = dir();
        dir.save("config", &config()).expect("saved");
        let path = dir.path.join("config");
        let whole = fs::read(&path).expect("it was saved");
        for at in 0..whole.len() {
            fs::write(&path, &whole[..at]).expect("written");
            assert_eq!(dir.load::<v1::Config>("config"), None, "cut at {at}");
            // The timestamp is not covered by the checksum, so a change there may go unnoticed.
            let is_time = (MAGIC.len() + 1..MAGIC.len() + 14).contains(&at);
            let mut changed = whole.clone();
            changed[at] ^= 1;
            fs::write(&path, &changed).expect("written");
            let loaded = dir.load::<v1::Config>("config");
            assert!(is_time || loaded.is_none(), "changed at {at}");
        }
    }

    #[test]
    fn only_what_somebody_typed_keeps_an_agent_from_starting() {
        let error = |errno| io::Error::from_raw_os_error(errno);
        // EIO, ENOSPC, EROFS, EDQUOT.
        assert!([5, 28, 30, 122].iter().all(|no| is_the_disk(&error(*no))));
        // EACCES, ENOTDIR.
        assert!(!is_the_disk(&error(13)) && !is_the_disk(&error(20)));
    }

    #[test]
    fn an_agent_keeps_its_name_over_restarts() {
        let (_root, dir) = dir();
        let name = |name| AgentId::new(name).expect("a valid name");
        assert_eq!(dir.agent_id(name("a")).expect("kept"), name("a"));
        assert_eq!(dir.agent_id(name("b")).expect("kept"), name("a"));
        fs::write(dir.path.join("agent-id"), "no name!").expect("written");
        assert_eq!(dir.agent_id(name("c")).expect("kept"), name("c"));
    }
}
