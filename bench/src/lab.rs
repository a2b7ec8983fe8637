//! Gateways side by side: all are started for one duty, and take turns.

use std::{
    env,
    net::SocketAddr,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use e2e::Process;
use tempfile::TempDir;

use crate::{
    gateway::{Duty, Gateway, Kind},
    load::{Load, Seen},
    usage::{resident, run_time},
};

/// The argument with which this program is the backend.
const BACKEND_ARGUMENT: &str = "--backend";

/// Before the first round: connections, allocators and branch predictors settle.
const WARM_UP_SECS: u64 = 1;

/// The setup that all measures share.
#[derive(Debug)]
pub struct Lab {
    /// The gateways to measure, in the order of their turns.
    pub kinds: Vec<Kind>,
    /// Turns of each, 1 and more.
    pub rounds: u32,
    /// How long a turn takes, 1 s and more.
    pub seconds: u64,
    /// Where the backend serves.
    pub backend: SocketAddr,
    /// Killed with the lab.
    _backend: Process,
    dir: TempDir,
}

/// One turn of one gateway.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    /// The load generator's figures.
    pub seen: Seen,
    /// CPU time of its processes for each request, in microseconds.
    pub cpu_us: f64,
    /// Share of its core that it used, in percent.
    pub busy: f64,
    /// Memory of its processes at the end, in MiB.
    pub rss: f64,
    /// Requests that were not answered as the duty asks.
    pub wrong: u64,
}

impl Lab {
    /// Starts the backend, as a child of this program that runs the same program.
    ///
    /// # Errors
    /// It does not start.
    pub async fn new(kinds: Vec<Kind>, rounds: u32, seconds: u64) -> anyhow::Result<Self> {
        let mut command = Command::new(env::current_exe()?);
        let mut process = Process::start("backend", command.arg(BACKEND_ARGUMENT))?;
        let line = process.line("listening on ").await?;
        let address = line.trim_start_matches("listening on ");
        Ok(Self {
            kinds,
            rounds,
            seconds,
            backend: address.parse()?,
            _backend: process,
            dir: TempDir::with_prefix("rampmeter-gateways-")?,
        })
    }

    /// A folder for files of the measures; removed with the lab.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The duty of forwarding everything to the backend.
    pub fn forward(&self) -> Duty {
        Duty {
            backend: Some(self.backend),
            ..Duty::default()
        }
    }

    /// Requests a second of load and backend without a gateway.
    ///
    /// # Errors
    /// The load's.
    pub async fn without_gateway(&self, load: &Load) -> anyhow::Result<f64> {
        let seen = load.run(self.backend, self.seconds, self.dir()).await?;
        Ok(seen.rate)
    }

    /// Starts all gateways for a duty and loads them, one after the other in each
    /// round.
    ///
    /// # Errors
    /// One does not start, a load generator is missing or fails, or more than one
    /// answer in a hundred was wrong.
    pub async fn side_by_side(
        &self,
        duty: &Duty,
        load: &Load,
    ) -> anyhow::Result<Vec<(Kind, Vec<Sample>)>> {
        let mut gateways = Vec::new();
        // Envoy has no configuration for that duty.
        for kind in self
            .kinds
            .iter()
            .filter(|kind| !duty.filters || **kind != Kind::Envoy)
        {
            let gateway = Gateway::start(*kind, duty, self.dir()).await?;
            load.run(gateway.address, WARM_UP_SECS, self.dir()).await?;
            gateways.push((gateway, Vec::new()));
        }
        for _ in 0..self.rounds {
            for (gateway, samples) in &mut gateways {
                let sample = self.turn(gateway, duty, load).await;
                samples.push(sample.with_context(|| gateway.kind)?);
            }
        }
        let rows = gateways.into_iter();
        Ok(rows
            .map(|(gateway, samples)| (gateway.kind, samples))
            .collect())
    }

    async fn turn(&self, gateway: &Gateway, duty: &Duty, load: &Load) -> anyhow::Result<Sample> {
        let pid = gateway.id();
        let (from, ran) = (Instant::now(), run_time(pid)?);
        let forwarded = gateway.forwarded().await?;
        let seen = load.run(gateway.address, self.seconds, self.dir()).await?;
        let (took, ran) = (from.elapsed(), run_time(pid)?.saturating_sub(ran));
        let wrong = match (duty.backend, forwarded) {
            (Some(_), _) => seen.failed,
            (None, None) => seen.answered - seen.failed,
            // A 502 after a trial is a failure too, and no refusal.
            (None, Some(before)) => {
                let after = gateway.forwarded().await?.unwrap_or(before);
                seen.answered - seen.failed + (after - before) as u64
            }
        } + seen.broken;
        ensure!(
            seen.answered > 0 && wrong <= seen.answered / 100,
            "{wrong} of {} answers are not what they should be",
            seen.answered
        );
        Ok(Sample {
            seen,
            cpu_us: ran.as_secs_f64() * 1e6 / seen.answered as f64,
            busy: 100.0 * ran.as_secs_f64() / took.max(Duration::from_millis(1)).as_secs_f64(),
            rss: resident(pid)? as f64 / f64::from(1 << 20),
            wrong,
        })
    }
}
