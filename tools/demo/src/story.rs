//! The main demo and its measurements. It runs through these phases: normal traffic, outage, failed
//! trial request, recovery, ramp-up, and normal traffic again.

use std::time::{Duration, Instant};

use rampmeter_api::v1::{BreakerState, EventKind};

use crate::{
    backend::Behaviour,
    load::Record,
    local::{Cost, Onset},
    scene::{BOUND_POP, PAYMENTS_RATE, RAMP, VICTIM},
    stage::Stage,
    verdict::Check,
    view::human,
};

/// The fraction by which the traffic in any second of the ramp may exceed the admitted share.
const RAMP_TOLERANCE: f64 = 0.2;

/// The share of traffic admitted at the start of every ramp.
const RAMP_FLOOR: f64 = 0.1;

const SECOND: Duration = Duration::from_secs(1);

/// The measurements from the demo's outage with the coordinated fleet.
#[derive(Debug, Clone)]
pub struct Figures {
    /// The traffic that the backend received while it was down, and the agents' reaction time.
    pub cost: Cost,
    /// The number of HALF_OPEN rounds while the backend was down.
    pub rounds: u64,
    /// The number of trial requests that the backend received while it was down.
    pub trials: u64,
    /// The number of payments requests that failed, from the start of the outage to the end of the
    /// demo.
    pub failed: u64,
    /// The number of payments requests that were not served in POPs that can fail over, counted
    /// once every agent had opened its breaker.
    pub failed_elsewhere: u64,
    /// The number of search requests that were not served.
    pub search_failed: u64,
    /// The number of payments requests that the agents rejected.
    pub refusals: u64,
    /// The median response time of a rejected request.
    pub refusal_wait: Duration,
    /// The number of rejections without a `Retry-After` header.
    pub without_retry_after: u64,
    /// The time from the backend's recovery until its breaker closed.
    pub heal_to_closed: Duration,
    /// The time from the backend's recovery until it had all of its traffic back.
    pub heal_to_full: Duration,
    /// The largest fraction by which the traffic in one second of the ramp exceeded the admitted
    /// share, or 0 if it never did.
    pub ramp_excess: f64,
}

/// The times at which the demo's phases began.
struct Moments {
    onset: Onset,
    healed: Instant,
    closed: Instant,
    full: Instant,
}

/// Runs all phases of the demo, and returns the measurements.
///
/// # Errors
///
/// Fails if a phase times out.
pub async fn play(stage: &mut Stage) -> anyhow::Result<Figures> {
    let calm = 3 * PAYMENTS_RATE as u64;
    stage.view.tell(format!(
        "clients are sending {PAYMENTS_RATE:.0} requests/s to the payments service; all backends \
         are healthy"
    ));
    stage
        .until("traffic to reach the backend", |stage| {
            stage.backends.east.receipts().count() >= calm
        })
        .await?;

    stage
        .view
        .tell("outage begins: payments/us-east now responds to every request with 503");
    let onset = Onset::now();
    let broken = onset.at;
    stage.backends.east.behave(Behaviour::status(503));
    stage
        .until("the breaker to open", |stage| {
            stage.reached(BreakerState::Open, broken).is_some()
        })
        .await?;
    stage
        .until("all agents to stop sending", |_| {
            Instant::now() >= onset.stopped_by()
        })
        .await?;
    let open_after = stage
        .fleet
        .agents
        .until_all_open(VICTIM, onset.wall)
        .await?;
    stage.view.tell(format!(
        "all {} agents stopped sending within {}; {} requests had reached the failed backend",
        stage.fleet.agents.iter().count(),
        human(open_after),
        stage
            .backends
            .east
            .receipts()
            .between(broken, onset.stopped_by()),
    ));
    stage
        .until("a trial request to fail", |stage| {
            stage.happened(EventKind::TrialFailed, broken).is_some()
        })
        .await?;
    stage
        .until("the trial round to end", |_| {
            Instant::now() > onset.tried_by()
        })
        .await?;
    let cost = Cost::of(&stage.backends, &stage.fleet.agents, onset).await?;

    stage
        .view
        .tell("outage ends: payments/us-east is healthy again, but the fleet has to discover that");
    let healed = Instant::now();
    stage.backends.east.behave(Behaviour::ok());
    // On a starved machine, traffic can be so low that the breaker closes without a trial request
    // and without a ramp. The next two waits therefore also accept the final state.
    stage
        .until("the breaker to close", |stage| {
            stage.reached(BreakerState::Closed, healed).is_some() || stage.is_restored()
        })
        .await?;
    let closed = stage
        .reached(BreakerState::Closed, healed)
        .unwrap_or_else(Instant::now);
    stage.view.tell(format!(
        "all agents now ramp its traffic up together, from 10 % to 100 % over {}",
        human(RAMP)
    ));
    stage
        .until("the ramp to finish", |stage| {
            stage.happened(EventKind::RampFinished, closed).is_some() || stage.is_restored()
        })
        .await?;
    let full = stage
        .happened(EventKind::RampFinished, closed)
        .unwrap_or_else(Instant::now);
    stage
        .until("traffic to return to normal", |_| full.elapsed() >= SECOND)
        .await?;
    stage.view.tell("traffic is back to normal");
    Ok(figures(
        stage,
        cost,
        &Moments {
            onset,
            healed,
            closed,
            full,
        },
    ))
}

fn figures(stage: &Stage, cost: Cost, moments: &Moments) -> Figures {
    let payments = stage.payments.since(moments.onset.at);
    let search = stage.search.since(moments.onset.at);
    let knew = moments.onset.stopped_by();
    let elsewhere = payments
        .iter()
        .filter(|r| r.at >= knew && !r.target.starts_with(BOUND_POP));
    let mut waits: Vec<_> = payments
        .iter()
        .filter(|r| r.is_refused())
        .map(|r| r.latency)
        .collect();
    waits.sort();
    let failed = |records: &[Record]| records.iter().filter(|r| r.is_failed()).count() as u64;
    let rounds = stage
        .events
        .iter()
        .filter(|(at, event)| *at < moments.healed && event.to_state() == BreakerState::HalfOpen);
    Figures {
        cost,
        rounds: rounds.count() as u64,
        trials: stage.backends.east.receipts().between(knew, moments.healed) as u64,
        failed: failed(&payments),
        failed_elsewhere: elsewhere.filter(|r| !r.is_served()).count() as u64,
        search_failed: search.iter().filter(|r| !r.is_served()).count() as u64,
        refusals: waits.len() as u64,
        refusal_wait: waits.get(waits.len() / 2).copied().unwrap_or_default(),
        without_retry_after: payments
            .iter()
            .filter(|r| r.is_refused() && r.retry_after.is_none())
            .count() as u64,
        heal_to_closed: moments.closed - moments.healed,
        heal_to_full: moments.full - moments.healed,
        ramp_excess: ramp_excess(stage, &payments, moments.closed),
    }
}

/// Returns the largest fraction by which the backend's traffic exceeded the ramp. Checks one-second
/// windows that start 100 ms apart, each against the share admitted at its end.
fn ramp_excess(stage: &Stage, payments: &[Record], closed: Instant) -> f64 {
    let excess = |tenth: u64| {
        let start = closed + Duration::from_millis(tenth * 100);
        let wanted = payments
            .iter()
            .filter(|r| r.at >= start && r.at < start + SECOND)
            .count() as f64;
        let end = (tenth as f64 / 10.0 + 1.0) / RAMP.as_secs_f64();
        let allowed = wanted * end.clamp(RAMP_FLOOR, 1.0);
        stage
            .backends
            .east
            .receipts()
            .between(start, start + SECOND) as f64
            / allowed.max(1.0)
            - 1.0
    };
    (0..RAMP.as_secs() * 10).map(excess).fold(0.0, f64::max)
}

impl Figures {
    /// Compares the measurements with their limits. `alone` is the result of the same outage with
    /// local breakers only.
    pub fn checks(&self, alone: &Cost) -> Vec<Check> {
        vec![
            Check::figure("requests sent to the failed backend", self.cost.reached),
            Check::figure(
                "time until all agents stopped sending",
                human(self.cost.open_after),
            ),
            Check {
                limit: format!("< {}", alone.reached),
                ..Check::at_most(
                    "requests sent, compared with local breakers only",
                    self.cost.reached,
                    alone.reached.saturating_sub(1),
                )
            }
            .unless_slow(),
            Check::exactly(
                "trial requests during the outage (one per round)",
                self.trials,
                self.rounds,
            )
            .unless_slow(),
            Check::at_most(
                "errors in POPs that failed over (trial requests only)",
                self.failed_elsewhere,
                self.trials,
            )
            .unless_slow(),
            Check::exactly(
                "errors in the unrelated search service",
                self.search_failed,
                0,
            )
            .unless_slow(),
            Check::figure(
                "median response time of a rejected request",
                human(self.refusal_wait),
            ),
            Check::exactly(
                "rejections without a Retry-After header",
                self.without_retry_after,
                0,
            ),
            Check::share_at_most(
                "traffic above the ramp's limit in any second",
                self.ramp_excess,
                RAMP_TOLERANCE,
            )
            .unless_slow(),
        ]
    }
}
