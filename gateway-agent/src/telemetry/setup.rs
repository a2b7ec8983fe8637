//! Holds the active access log and tracing settings, and each core's cached copy of those settings.
//!
//! A core detects a change of settings with one atomic load, and only then updates its copy. That
//! load is the only cost per request when the access log and tracing are both disabled.

use std::{
    cell::RefCell,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc::{Receiver, SyncSender, TryRecvError, sync_channel},
    },
    time::Instant,
};

use tokio::sync::watch;

use crate::telemetry::{counts::Counts, failure_limit::FailureLimit, record::Record};

/// The capacity of each core's queue of records, for the access log and for tracing separately.
///
/// The queues are emptied every 50 ms, so a core would have to finish 160,000 requests per second
/// to lose a record. A record takes about 1 KiB and at most 6 KiB, so a full queue typically holds
/// 8 MiB, and 48 MiB in the worst case.
pub(crate) const QUEUE: usize = 8192;

/// The sending end of the queue that carries one core's request records to the access log writer or
/// the span exporter.
pub(crate) type Queue = SyncSender<Box<Record>>;

/// The receiving ends of the per-core queues, from which the access log writer or the span exporter
/// reads request records.
#[derive(Debug)]
pub(crate) struct Queues {
    queues: Vec<Receiver<Box<Record>>>,
    /// The index of the queue to read first next time, so that no core is starved.
    next: usize,
}

impl Queues {
    /// Passes queued request records to `take`, until the queues are empty or `take` returns
    /// `false`.
    ///
    /// Returns whether more records can still arrive, which is the case until every core has
    /// dropped its queue.
    pub(crate) fn drain(&mut self, mut take: impl FnMut(Box<Record>) -> bool) -> bool {
        let count = self.queues.len();
        let mut gone = 0;
        for at in (0..count).map(|at| (self.next + at) % count) {
            loop {
                let record = match self.queues[at].try_recv() {
                    Ok(record) => record,
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => {
                        gone += 1;
                        break;
                    }
                };
                if !take(record) {
                    self.next = at + 1;
                    return true;
                }
            }
        }
        gone < count
    }
}

/// Creates one queue of records per core, and returns the sending and receiving ends.
pub(crate) fn queues(cores: usize) -> (Vec<Queue>, Queues) {
    let (into, out) = (0..cores).map(|_| sync_channel(QUEUE)).unzip();
    let queues = Queues {
        queues: out,
        next: 0,
    };
    (into, queues)
}

/// The sample rates and queues of the access log and of tracing. A field is `None` if that feature
/// is off. The whole value is replaced when the settings change.
#[derive(Debug, Default)]
pub(crate) struct Setup {
    pub(crate) log: Option<Output>,
    pub(crate) tracing: Option<Output>,
}

/// One telemetry output (the access log or tracing): its sample rate, from 0 to 1, and the queues
/// that carry request records to its thread.
#[derive(Debug, Clone)]
pub(crate) struct Output {
    pub(crate) sample: f64,
    /// One queue per core, carrying request records to the thread that writes the access log or
    /// exports spans.
    pub(crate) queues: Arc<[Queue]>,
}

/// The settings and counters of the access log and tracing, shared by all cores.
#[derive(Debug, Clone, Default)]
pub(crate) struct Telemetry {
    setup: Arc<watch::Sender<Arc<Setup>>>,
    pub(crate) counts: Arc<Counts>,
    pub(crate) cores: usize,
    /// The number of requests so far to reopen the access log file. The log writer reopens the file
    /// whenever this number changes.
    reopens: Arc<AtomicU64>,
}

impl Telemetry {
    /// Creates the shared state with both the access log and tracing turned off.
    pub(crate) fn new(cores: usize) -> Self {
        Self {
            cores,
            ..Self::default()
        }
    }

    /// Asks the writer to reopen the log file, for example after log rotation.
    pub(crate) fn reopen(&self) {
        self.reopens.fetch_add(1, Relaxed);
    }

    /// Returns a counter that increases whenever the log file must be reopened.
    pub(crate) fn reopens(&self) -> u64 {
        self.reopens.load(Relaxed)
    }

    /// Replaces the access log and tracing settings. Each core uses the new settings from its next
    /// request on.
    pub(crate) fn install(&self, setup: Setup) {
        self.setup.send_replace(Arc::new(setup));
    }

    /// Creates the telemetry handle for the core with index `core`.
    pub(crate) fn core(&self, core: usize) -> CoreTelemetry {
        let mut news = self.setup.subscribe();
        let setup = news.borrow_and_update().clone();
        let view = View::new(&setup, core, self);
        CoreTelemetry {
            core,
            shared: self.clone(),
            view: RefCell::new(view),
            news: RefCell::new(news),
        }
    }
}

/// One core's handle to the access log and tracing, with a cached copy of the settings.
#[derive(Debug)]
pub(crate) struct CoreTelemetry {
    core: usize,
    shared: Telemetry,
    view: RefCell<Option<Rc<View>>>,
    news: RefCell<watch::Receiver<Arc<Setup>>>,
}

impl CoreTelemetry {
    /// Counts an error that the agent generated for a request that matched no service.
    pub(crate) fn count_error(&self, reason: &'static str, detail: &'static str) {
        self.shared.counts.errors.add(reason, detail);
    }

    /// Returns this core's current settings, or `None` if both the access log and tracing are
    /// disabled.
    pub(crate) fn view(&self) -> Option<Rc<View>> {
        self.refresh();
        self.view.borrow().clone()
    }

    /// Updates this core's cached access log and tracing settings if they have changed. This must
    /// also be called on an idle core, because outdated settings would keep the queues to the old
    /// writer threads open.
    pub(crate) fn refresh(&self) {
        let mut news = self.news.borrow_mut();
        // An error means that the sender is gone, so the settings will not change again.
        if news.has_changed().unwrap_or(false) {
            let setup = news.borrow_and_update().clone();
            *self.view.borrow_mut() = View::new(&setup, self.core, &self.shared);
        }
    }
}

/// One core's copy of the access log and tracing settings.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) log: Option<Outlet>,
    pub(crate) tracing: Option<Outlet>,
    pub(crate) counts: Arc<Counts>,
    flood: RefCell<FailureLimit>,
    /// The time from which seconds are counted for the per-second limit on logged failures.
    since: Instant,
}

/// One core's queue to the access log writer or the span exporter, together with the share of
/// requests to sample.
#[derive(Debug)]
pub(crate) struct Outlet {
    pub(crate) sample: f64,
    queue: Queue,
}

impl Outlet {
    /// Queues a record. Returns `false` if the record was dropped because the queue is full.
    pub(crate) fn put(&self, record: Box<Record>) -> bool {
        self.queue.try_send(record).is_ok()
    }
}

impl View {
    fn new(setup: &Setup, core: usize, shared: &Telemetry) -> Option<Rc<Self>> {
        let outlet = |kept: &Output| {
            Some(Outlet {
                sample: kept.sample,
                queue: kept.queues.get(core)?.clone(),
            })
        };
        let log = setup.log.as_ref().and_then(outlet);
        let tracing = setup.tracing.as_ref().and_then(outlet);
        (log.is_some() || tracing.is_some()).then(|| {
            Rc::new(Self {
                log,
                tracing,
                counts: shared.counts.clone(),
                flood: RefCell::new(FailureLimit::new(shared.cores)),
                since: Instant::now(),
            })
        })
    }

    /// Applies the rate limit on logging failed requests. Returns `None` if this failure must not
    /// be logged. If logging is allowed, returns the number of failures suppressed since the last
    /// logged failure.
    pub(crate) fn let_failure_through(&self, now: Instant) -> Option<u64> {
        let second = now.saturating_duration_since(self.since).as_secs();
        let through = self.flood.borrow_mut().let_through(second);
        if through.is_none() {
            self.counts.lines_suppressed.add(1);
        }
        through
    }
}
