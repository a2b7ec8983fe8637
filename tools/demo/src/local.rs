//! Repeats the demo's outage with agents that have no control plane and use only their local
//! breakers. The result is the baseline that the coordinated fleet is compared with.

use std::time::{Duration, Instant, SystemTime};

use crate::{
    backend::Behaviour,
    fleet::Agents,
    patience::until,
    scene::{self, Backends, MAX_PENDING, OPEN, PAYMENTS_RATE, VICTIM},
};

/// The traffic that a failed backend received, and how long the agents took to react.
#[derive(Debug, Clone, Copy)]
pub struct Cost {
    /// The number of requests that reached the failed backend before all agents stopped sending.
    pub reached: u64,
    /// The time from the start of the outage until the last agent stopped sending.
    pub open_after: Duration,
    /// The number of trial requests that reached the failed backend in the first round.
    pub trials: u64,
}

/// The moment when a backend failed, on both the monotonic clock and the wall clock.
#[derive(Debug, Clone, Copy)]
pub struct Onset {
    /// The monotonic time, for comparing with backend receipts and client records.
    pub at: Instant,
    /// The wall-clock time, for comparing with the times that agents report.
    pub wall: SystemTime,
}

impl Onset {
    /// Returns the current time on both clocks.
    pub fn now() -> Self {
        Self {
            at: Instant::now(),
            wall: SystemTime::now(),
        }
    }

    /// Returns a time by which every agent has stopped sending, but none has sent a trial request.
    /// The first open period lasts [`OPEN`] ± 20 %.
    pub fn stopped_by(&self) -> Instant {
        self.at + OPEN.mul_f64(0.75)
    }

    /// Returns a time by which the first round of trial requests is over, and the second has not
    /// begun.
    pub fn tried_by(&self) -> Instant {
        self.at + OPEN.mul_f64(1.5)
    }
}

impl Cost {
    /// Measures the cost of the outage from the backend's receipts and the agents' `/state` pages.
    /// Must be called after the first round of trial requests.
    ///
    /// # Errors
    ///
    /// Fails if an agent never stopped sending to the backend.
    pub async fn of(backends: &Backends, agents: &Agents, onset: Onset) -> anyhow::Result<Self> {
        let receipts = backends.east.receipts();
        Ok(Self {
            reached: receipts.between(onset.at, onset.stopped_by()) as u64,
            open_after: agents.until_all_open(VICTIM, onset.wall).await?,
            trials: receipts.between(onset.stopped_by(), onset.tried_by()) as u64,
        })
    }
}

/// Runs normal traffic, an outage and one round of trial requests with local breakers only, and
/// returns the cost.
///
/// # Errors
///
/// Fails if an agent does not start or does not forward traffic.
pub async fn outage() -> anyhow::Result<Cost> {
    let backends = Backends::start().await?;
    let agents = Agents::alone(&backends.fleet_file())?;
    let traffic =
        scene::load(&agents.addresses(), "payments", PAYMENTS_RATE, 1).start_yielding(MAX_PENDING);
    let calm = 2 * PAYMENTS_RATE as u64;
    until("traffic to reach the backend", || {
        backends.east.receipts().count() >= calm
    })
    .await?;
    let onset = Onset::now();
    backends.east.behave(Behaviour::status(503));
    until("the first round of trial requests", || {
        Instant::now() > onset.tried_by()
    })
    .await?;
    // On a slow machine, some agents still need traffic to open their breakers.
    let cost = Cost::of(&backends, &agents, onset).await;
    drop(traffic);
    cost
}
