//! Writes the last good configuration and decisions to the state directory.

use std::{io, time::Duration};

use fleet_rules::AgentId;
use prost::Message as _;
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
        state_dir::{Saved, StateDir},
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

#[cfg(test)]
mod tests;
