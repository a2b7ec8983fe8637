//! Holds the active configuration, and keeps it in step with the store. The fleet has one file,
//! which is replaced by compare-and-swap, so all agents see a consistent file.
//! `decisions/config_changes/` makes the changes.

mod active;
pub(crate) mod envoy_clusters;
mod failover;
mod fork;
pub(crate) mod history;
pub(crate) mod merge;
pub(crate) mod sync;

use std::collections::BTreeMap;

use fleet_rules::{BackendName, Timestamp, ids::ServiceName};
use parking_lot::Mutex;

use super::StateContext;

pub(crate) use self::failover::settings;

pub(crate) use self::sync::refresh;

pub(crate) use self::active::{ActiveConfig, CandidateConfig};
pub(crate) use self::history::{digest, is_plausible};

pub(crate) use self::sync::{is_same_fleet, lacks, last_change, restore};

/// Files of at least this many bytes are parsed on a blocking thread, so that they do not stall the
/// async runtime.
const LARGE: usize = 8 << 10;

/// The locks that keep a replica from parsing or changing the configuration in several tasks at
/// once, and what the replica remembers about its changes.
#[derive(Debug, Default)]
pub(crate) struct ConfigLocks {
    /// The locks that make configuration changes run one at a time. Real changes use one lock and
    /// dry runs the other, so that they do not wait for each other.
    pub(crate) changes: [tokio::sync::Mutex<()>; 2],
    /// The lock held while a stored file is parsed, so that only one task parses it.
    reading: tokio::sync::Mutex<()>,
    /// The lock held while the active configuration is compared and replaced. The map inside holds,
    /// for each service, the last revision that affected it and the time of that revision.
    replacing: Mutex<BTreeMap<ServiceName, (u64, Timestamp)>>,
    /// When this replica wrote the first configuration to an empty store, if it did. The time is
    /// used to detect that the store has lost its data.
    pub(crate) history_began: Mutex<Option<Timestamp>>,
}

/// Runs `work`, which processes configuration files whose total size is `bytes`. If the files are
/// large, `work` runs on a blocking thread so that it does not delay heartbeats.
pub(crate) async fn off_runtime<T: Send + 'static>(
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if bytes < LARGE {
        return work();
    }
    match tokio::task::spawn_blocking(work)
        .await
        .map_err(tokio::task::JoinError::try_into_panic)
    {
        Ok(done) => done,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The blocking task was cancelled because the runtime is shutting down. There is no result
        // to return, so wait until this task is dropped too.
        Err(Err(_)) => std::future::pending().await,
    }
}

pub(crate) fn in_words(changes: &[String]) -> String {
    const NAMED: usize = 5;
    let named = changes
        .iter()
        .take(NAMED)
        .cloned()
        .collect::<Vec<_>>()
        .join("; ");
    match changes.len() {
        0 => "no effective changes".to_owned(),
        n if n > NAMED => format!("{named}; and {} more", n - NAMED),
        _ => named,
    }
}

/// Returns a backend's `latency_target` in the active configuration.
pub(crate) fn latency_target(
    ctx: &StateContext,
    name: &BackendName,
) -> Option<std::time::Duration> {
    let config = ctx.active_config.borrow();
    config.as_ref()?.policy(name)?.latency_target
}
