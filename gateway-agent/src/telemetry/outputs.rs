//! Starts and stops the access log writer and the span exporter as the host file (the agent's local
//! configuration) changes. Each of the two has its own thread, so that a slow disk or collector
//! never delays requests or control plane decisions.

use std::{
    sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TryRecvError, sync_channel},
    thread,
    time::{Duration, Instant},
};

use agent_core::fleet::drive::stopped;
use fleet_config::{AccessLog, HostConfig, Tracing};
use tokio::{
    runtime::Builder,
    sync::watch,
    time::{MissedTickBehavior, interval},
};

use crate::{
    config::host::SharedHost,
    telemetry::{
        export::{Exporter, PACE, Schedule, collector},
        setup::{Output, Queues, Setup, Telemetry, queues},
        writer::Writer,
    },
};

/// The time allowed for flushing the remaining log lines and spans when the agent stops.
const CLOSING: Duration = Duration::from_secs(3);

/// The interval between checks for changed access log and tracing settings.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Manages the two telemetry outputs: the thread that writes the access log and the thread that
/// exports spans.
#[derive(Debug)]
pub(crate) struct Outputs {
    telemetry: Telemetry,
    /// The agent's name, which spans report as `service.instance.id`.
    agent: String,
    pace: Schedule,
    /// The access log and tracing settings last applied, kept to detect changes. An output that
    /// failed to start is still listed here.
    configured: (Option<AccessLog>, Option<Tracing>),
    log: Option<(AccessLog, Output)>,
    tracing: Option<(Tracing, Output)>,
    /// One channel for each thread that writes the access log or exports spans. A channel closes
    /// when its thread exits, so that shutdown can wait for the thread.
    running: Vec<Receiver<()>>,
}

impl Outputs {
    /// Creates the outputs with both the access log and tracing turned off.
    pub(crate) fn new(telemetry: &Telemetry, agent: &str) -> Self {
        Self {
            telemetry: telemetry.clone(),
            agent: agent.to_owned(),
            pace: PACE,
            configured: (None, None),
            log: None,
            tracing: None,
            running: Vec::new(),
        }
    }

    #[cfg(test)]
    pub(crate) fn with_pace(self, pace: Schedule) -> Self {
        Self { pace, ..self }
    }

    /// Applies the host file's access log and tracing settings, if they have changed.
    pub(crate) fn follow(&mut self, host: &HostConfig) {
        if self.configured != (host.access_log.clone(), host.tracing.clone()) {
            self.apply(host.access_log.as_ref(), host.tracing.as_ref());
        }
    }

    /// Applies the access log and tracing settings, starting with the next request. If the log
    /// writer or span exporter cannot start, it stays off and the error is logged, so that traffic
    /// is not affected.
    pub(crate) fn apply(&mut self, log: Option<&AccessLog>, tracing: Option<&Tracing>) {
        self.configured = (log.cloned(), tracing.cloned());
        self.running.retain(is_running);
        self.log = log.and_then(|log| self.log(log));
        self.tracing = tracing.and_then(|tracing| self.spans(tracing));
        let log = self.log.as_ref().map(|(_, kept)| kept.clone());
        let tracing = self.tracing.as_ref().map(|(_, kept)| kept.clone());
        self.telemetry.install(Setup { log, tracing });
    }

    /// Returns the settings in `log` together with the queues that feed the access log writer.
    /// Keeps the running writer thread if the log file's path is unchanged, and starts a new thread
    /// if not.
    fn log(&mut self, log: &AccessLog) -> Option<(AccessLog, Output)> {
        let before = self
            .log
            .take()
            .filter(|(before, _)| before.file == log.file);
        let kept = match before {
            Some((_, kept)) => kept,
            None => {
                let writer = Writer::new(log.file.as_deref(), &self.telemetry);
                self.start("access-log", |queues| writer.run(queues))?
            }
        };
        let sample = log.sample;
        Some((log.clone(), Output { sample, ..kept }))
    }

    /// Returns the settings in `tracing` together with the queues that feed the span exporter.
    /// Keeps the running exporter thread if the collector and service name are unchanged, and
    /// starts a new thread if not.
    fn spans(&mut self, tracing: &Tracing) -> Option<(Tracing, Output)> {
        let before = self.tracing.take().filter(|(before, _)| {
            let sample = tracing.sample;
            Tracing {
                sample,
                ..before.clone()
            } == *tracing
        });
        let kept = match before {
            Some((_, kept)) => kept,
            None => {
                let collector = collector(tracing).map_err(|error| tracing::error!("{error}"));
                let exporter = Exporter {
                    collector: collector.ok()?,
                    service_name: tracing.service_name.clone(),
                    agent: self.agent.clone(),
                    telemetry: self.telemetry.clone(),
                    pace: self.pace,
                };
                self.start("spans", |queues| {
                    let runtime = Builder::new_current_thread().enable_all().build();
                    match runtime {
                        Ok(runtime) => runtime.block_on(exporter.run(queues)),
                        Err(error) => tracing::error!("cannot start the span exporter: {error}"),
                    }
                })?
            }
        };
        let sample = tracing.sample;
        Some((tracing.clone(), Output { sample, ..kept }))
    }

    /// Creates a queue of request records for each core, and starts a thread that runs `work` to
    /// consume the queues. The thread exits when the last core has dropped its queue.
    fn start(&mut self, name: &str, work: impl FnOnce(Queues) + Send + 'static) -> Option<Output> {
        let (queues, ends) = queues(self.telemetry.cores);
        let (running, thread) = sync_channel(0);
        let started = thread::Builder::new().name(name.to_owned()).spawn(move || {
            work(ends);
            drop::<SyncSender<()>>(running);
        });
        match started {
            Ok(_) => self.running.push(thread),
            Err(error) => {
                tracing::error!("cannot start the {name} thread: {error}");
                return None;
            }
        }
        Some(Output {
            sample: 0.0,
            queues: queues.into(),
        })
    }

    /// Flushes the remaining log lines and spans, waiting at most [`CLOSING`]. Must be called after
    /// the cores have stopped.
    pub(crate) fn close(mut self) {
        self.apply(None, None);
        let until = Instant::now() + CLOSING;
        for thread in &self.running {
            let left = until.saturating_duration_since(Instant::now());
            if thread.recv_timeout(left) == Err(RecvTimeoutError::Timeout) {
                tracing::warn!(
                    "timed out flushing the access log or spans; the last records are lost"
                );
            }
        }
    }
}

/// Applies changes to the host file's access log and tracing settings until `stop` is set, and then
/// flushes the remaining log lines and spans.
pub(crate) async fn run(mut outputs: Outputs, host: SharedHost, mut stop: watch::Receiver<bool>) {
    let mut tick = interval(CHECK_EVERY);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = tick.tick() => outputs.follow(&host.load().config),
            () = stopped(&mut stop) => break,
        }
    }
    // Ignore a panic while flushing, because the agent is stopping anyway.
    let _ = tokio::task::spawn_blocking(move || outputs.close()).await;
}

fn is_running(thread: &Receiver<()>) -> bool {
    thread.try_recv() == Err(TryRecvError::Empty)
}
