//! Writes the access log on a dedicated thread. If the disk is slow or full, or a pipe is blocked,
//! lines are dropped and counted instead of delaying requests.

use std::{
    fs::{File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use crate::telemetry::{
    line,
    setup::{Queues, Telemetry},
};

/// The interval at which the access log writer collects the request records that the cores have
/// queued.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The amount of buffered log data, in bytes, that triggers a write.
const BUFFER_BYTES: usize = 64 << 10;

/// The minimum delay before another attempt to open the log file after a failure.
const OPEN_AGAIN: Duration = Duration::from_secs(1);

/// Writes the request records that the cores queue to the access log. The writer runs until every
/// core has dropped its queue.
pub(crate) struct Writer {
    /// The path of the log file, or `None` for standard output.
    path: Option<PathBuf>,
    telemetry: Telemetry,
    file: Option<File>,
    /// The earliest time at which opening the file is retried after a failure.
    open_at: Option<Instant>,
    /// The value of the counter `Telemetry::reopens` when the log file was last opened. If the
    /// counter has changed since then, the file must be reopened.
    reopens: u64,
    lines: Vec<u8>,
    count: u64,
    /// Whether the last write to the access log failed. A failed write may have left an incomplete
    /// line, so the next write starts with a newline.
    torn: bool,
}

impl Writer {
    pub(crate) fn new(path: Option<&Path>, telemetry: &Telemetry) -> Self {
        Self {
            path: path.map(Path::to_owned),
            telemetry: telemetry.clone(),
            file: None,
            open_at: None,
            reopens: telemetry.reopens(),
            lines: Vec::with_capacity(BUFFER_BYTES + 4096),
            count: 0,
            torn: false,
        }
    }

    pub(crate) fn run(mut self, mut queues: Queues) {
        // Create the file immediately, so that operators can see that logging works before the
        // first request.
        self.open();
        loop {
            let more = queues.drain(|record| {
                line::write(&record, &mut self.lines);
                self.count += 1;
                if self.lines.len() >= BUFFER_BYTES {
                    self.flush();
                }
                true
            });
            self.flush();
            if !more {
                return;
            }
            thread::sleep(CHECK_INTERVAL);
        }
    }

    fn flush(&mut self) {
        let reopens = self.telemetry.reopens();
        if self.reopens != reopens {
            self.reopens = reopens;
            self.file = None;
            self.open_at = None;
            self.open();
        }
        if self.count == 0 {
            return;
        }
        let written = self.write();
        let counts = &self.telemetry.counts;
        match &written {
            Ok(()) => counts.lines_written.add(self.count),
            Err(_) => counts.lines_dropped.add(self.count),
        }
        if let (Err(error), false) = (&written, self.torn) {
            tracing::error!("cannot write the access log, so lines are being dropped: {error}");
        }
        self.torn = written.is_err();
        self.lines.clear();
        self.count = 0;
    }

    fn write(&mut self) -> io::Result<()> {
        if self.path.is_none() {
            return write(io::stdout().lock(), self.torn, &self.lines);
        }
        self.open();
        match &mut self.file {
            Some(file) => write(file, self.torn, &self.lines),
            None => Err(io::Error::other("the log file is not open")),
        }
    }

    fn open(&mut self) {
        let Some(path) = &self.path else { return };
        let now = Instant::now();
        if self.file.is_some() || self.open_at.is_some_and(|at| now < at) {
            return;
        }
        match OpenOptions::new().append(true).create(true).open(path) {
            Ok(file) => self.file = Some(file),
            Err(error) => {
                let first = self.open_at.is_none();
                self.open_at = Some(now + OPEN_AGAIN);
                if first {
                    let path = path.display();
                    tracing::error!("cannot open the access log {path}: {error}");
                }
            }
        }
    }
}

/// Writes access log `lines` and flushes them. `torn` means that the previous write failed and may
/// have left an incomplete line, so a newline is written first.
fn write(mut into: impl Write, torn: bool, lines: &[u8]) -> io::Result<()> {
    if torn {
        into.write_all(b"\n")?;
    }
    into.write_all(lines)?;
    into.flush()
}
