//! The state that all simulated agents share, and the counters that measure them.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    fleet::Names,
    held::Held,
    time::{Micros, NEVER, micros},
    traffic::Phases,
};

/// The traffic and faults that the agents currently experience.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Situation {
    pub(crate) phases: Phases,
    /// The index of a POP whose agents cannot reach any control plane.
    pub(crate) cut_off: Option<usize>,
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) names: Names,
    pub(crate) control_planes: Vec<SocketAddr>,
    pub(crate) situation: watch::Sender<Arc<Situation>>,
    pub(crate) sums: Sums,
    /// The recorded event times, one entry for each agent.
    pub(crate) marks: Vec<Marks>,
    pub(crate) held: Mutex<Held>,
    errors: Mutex<BTreeMap<String, u64>>,
    start: Instant,
    start_unix: Duration,
}

/// The times at which events last happened at one agent. [`NEVER`] means not yet.
#[derive(Debug)]
pub(crate) struct Marks {
    /// When the agent had received its configuration and all decisions.
    pub(crate) in_sync: AtomicU64,
    /// When the agent stopped traffic to the target service's first region.
    pub(crate) shut: AtomicU64,
}

/// Counters summed over all agents.
#[derive(Debug, Default)]
pub(crate) struct Sums {
    pub(crate) requests: AtomicU64,
    /// The number of requests that failed because of the injected fault.
    pub(crate) failed: AtomicU64,
    /// The time of the first response that failed because of the injected fault.
    pub(crate) first_failure: AtomicU64,
    pub(crate) sent: Flow,
    pub(crate) received: Flow,
    /// The reports, which are also counted in `sent`.
    pub(crate) reports: Flow,
    /// The number of connection attempts.
    pub(crate) attempts: AtomicU64,
    /// The number of agents that are currently in sync with the control plane.
    pub(crate) in_sync: AtomicU64,
    /// The number of timer wake-ups. `late_wakes` counts those that came too late for reliable
    /// timing.
    pub(crate) wakes: AtomicU64,
    pub(crate) late_wakes: AtomicU64,
}

/// The message and byte counts for one direction of the streams.
#[derive(Debug, Default)]
pub(crate) struct Flow {
    pub(crate) messages: AtomicU64,
    pub(crate) bytes: AtomicU64,
}

impl Flow {
    /// Counts a message.
    pub(crate) fn add(&self, bytes: usize) {
        self.messages.fetch_add(1, Relaxed);
        self.bytes.fetch_add(bytes as u64, Relaxed);
    }
}

impl Shared {
    pub(crate) fn new(names: Names, agents: usize, control_planes: Vec<SocketAddr>) -> Self {
        let unmarked = || Marks {
            in_sync: AtomicU64::new(NEVER),
            shut: AtomicU64::new(NEVER),
        };
        let start_unix = SystemTime::now().duration_since(UNIX_EPOCH);
        let calm = Situation {
            phases: Phases(Vec::new()),
            cut_off: None,
        };
        Self {
            names,
            control_planes,
            situation: watch::Sender::new(Arc::new(calm)),
            sums: Sums::default(),
            marks: (0..agents).map(|_| unmarked()).collect(),
            held: Mutex::default(),
            errors: Mutex::default(),
            start: Instant::now(),
            start_unix: start_unix.unwrap_or_default(),
        }
    }

    pub(crate) fn now(&self) -> Micros {
        micros(self.start.elapsed())
    }

    /// Converts a simulation time to an `Instant`.
    pub(crate) fn instant(&self, at: Micros) -> Instant {
        self.start + Duration::from_micros(at)
    }

    /// Converts a Unix time, reported by another process on this machine, to simulation time.
    pub(crate) fn at_unix(&self, time: Duration) -> Micros {
        micros(time.saturating_sub(self.start_unix))
    }

    /// Counts an error by its text.
    pub(crate) fn error(&self, text: String) {
        *self.errors.lock().entry(text).or_default() += 1;
    }

    /// Returns and resets the error counts.
    pub(crate) fn take_errors(&self) -> BTreeMap<String, u64> {
        std::mem::take(&mut *self.errors.lock())
    }
}
