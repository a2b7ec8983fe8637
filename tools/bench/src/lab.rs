//! Runs gateways side by side: all are started with the same task, and then receive load in turn.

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

/// The command-line argument that makes this program run as the backend.
const BACKEND_ARGUMENT: &str = "--backend";

/// The seconds of load before the first round, which let connections, allocators and branch
/// predictors settle.
const WARM_UP_SECS: u64 = 1;

/// The setup that all benchmarks share.
#[derive(Debug)]
pub struct Lab {
    /// The gateways to measure, in the order of their turns.
    pub kinds: Vec<Kind>,
    /// The number of times that each gateway is measured, at least 1.
    pub rounds: u32,
    /// The duration of each measurement in seconds, at least 1.
    pub seconds: u64,
    /// The address of the backend.
    pub backend: SocketAddr,
    /// The backend's further addresses.
    siblings: Vec<SocketAddr>,
    /// The backend process, which is killed when the `Lab` is dropped.
    _backend: Process,
    dir: TempDir,
}

/// The results of one measurement of one gateway.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    /// The statistics from the load generator.
    pub seen: Seen,
    /// The CPU time of the gateway's processes per request, in microseconds.
    pub cpu_us: f64,
    /// The gateway's CPU use, in percent of one core.
    pub busy: f64,
    /// The resident memory of the gateway's processes after the measurement, in MiB.
    pub rss: f64,
    /// The number of requests that did not get the expected response.
    pub wrong: u64,
}

impl Lab {
    /// Starts a backend with `endpoints` addresses, by running this same executable as a child
    /// process.
    ///
    /// # Errors
    /// Fails if the backend does not start.
    pub async fn new(
        kinds: Vec<Kind>,
        rounds: u32,
        seconds: u64,
        endpoints: u16,
    ) -> anyhow::Result<Self> {
        let mut command = Command::new(env::current_exe()?);
        command.args([
            BACKEND_ARGUMENT,
            "--alone",
            "--endpoints",
            &endpoints.to_string(),
        ]);
        let mut process = Process::start("backend", &mut command)?;
        let line = process.line("listening on ").await?;
        let addresses = line.trim_start_matches("listening on ").split(' ');
        let mut addresses = addresses.map(str::parse);
        Ok(Self {
            kinds,
            rounds,
            seconds,
            backend: addresses.next().context("the backend has no address")??,
            siblings: addresses.collect::<Result<_, _>>()?,
            _backend: process,
            dir: TempDir::with_prefix("rampmeter-gateways-")?,
        })
    }

    /// Returns a temporary directory for benchmark files, which is removed when the `Lab` is
    /// dropped.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the task of forwarding every request to the backend.
    pub fn forward(&self) -> Duty {
        Duty {
            backend: Some(self.backend),
            siblings: self.siblings.clone(),
            ..Duty::default()
        }
    }

    /// Returns the requests per second that the load generator and the backend reach without a
    /// gateway.
    ///
    /// # Errors
    /// Fails if the load generator fails.
    pub async fn without_gateway(&self, load: &Load) -> anyhow::Result<f64> {
        let seen = load.run(self.backend, self.seconds, self.dir()).await?;
        Ok(seen.rate)
    }

    /// Starts all gateways with the same task, and measures them one after another in each round.
    ///
    /// # Errors
    /// Fails if a gateway does not start, a load generator is missing or fails, or more than 1 % of
    /// the responses were wrong.
    pub async fn side_by_side(
        &self,
        duty: &Duty,
        load: &Load,
    ) -> anyhow::Result<Vec<(Kind, Vec<Sample>)>> {
        let mut gateways = Vec::new();
        // Skip Envoy in the filters benchmark, because we have no Envoy configuration for it.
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
        let from = Instant::now();
        let ran = run_time(pid)?;
        let forwarded = gateway.forwarded().await?;
        let seen = load.run(gateway.address, self.seconds, self.dir()).await?;
        let took = from.elapsed();
        let ran = run_time(pid)?.saturating_sub(ran);
        let wrong = match (duty.backend, forwarded) {
            (Some(_), _) => seen.failed,
            (None, None) => seen.answered - seen.failed,
            // A forwarded trial request gets a 502, which the load generator cannot tell from the
            // expected 503. So count forwarded requests as wrong.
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
