//! Models clients. Each client sends its request at the scheduled time, waits until its deadline,
//! and may retry.

use std::{cell::Cell, rc::Rc, time::Duration};

use fastrand::Rng;
use fleet_rules::rules::simulation::Decisions;
use tokio::{
    task::spawn_local,
    time::{sleep, timeout},
};

use super::{Clock, backends::Backends};
use crate::scenario::{Instance, calls::Call};

/// All gateways of one kind.
pub(crate) trait Gateways: 'static {
    /// Whether the gateways read a whole request before they forward it, as nginx does.
    const BUFFERS_UPLOADS: bool = true;

    /// Sends a request to the gateway named in `call`. Dropping the future closes the connection.
    async fn ask(&self, call: &Call) -> Answer;
}

/// The result of a request, as the client sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    /// A response from a backend in `region`.
    From { region: usize, status: u16 },
    /// A 503 response from the gateway itself.
    Refused,
    /// Any other error from the gateway, or a broken connection.
    Broken,
    /// No response arrived before the client's deadline.
    Late,
    /// The request was never sent, because all clients in the closed loop were waiting for
    /// responses.
    Unsent,
}

impl Answer {
    pub(crate) fn is_good(self) -> bool {
        matches!(self, Self::From { status: 200, .. })
    }
}

/// The outcome of a request, after any retries.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Outcome {
    /// The result of the last attempt.
    pub(crate) answer: Answer,
    /// The total duration of all attempts in seconds, without the time that a long poll or an upload is
    /// meant to take.
    pub(crate) took: f64,
    /// The share of workers in the gateway's first region that were busy when the request finished.
    pub(crate) busy: f64,
    /// The endpoint that got the last attempt.
    pub(crate) instance: Option<Instance>,
}

/// The results of running one scenario through one kind of gateway.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Run {
    /// The outcome of each request.
    pub(crate) outcomes: Vec<Outcome>,
    /// See [`Backends::reached_dead`].
    pub(crate) reached_dead: u32,
    /// The longest delay between a request's scheduled time and its actual start, in seconds.
    pub(crate) lag: f64,
    /// How often each of Rampmeter's rules decided, if the run was simulated.
    pub(crate) decisions: Decisions,
    /// The invariants that several simulated replicas have violated.
    pub(crate) violations: Vec<String>,
}

/// Sends all of the scenario's requests, and waits for them to finish.
pub(crate) async fn run(
    backends: &Rc<Backends>,
    gateways: Rc<impl Gateways>,
) -> anyhow::Result<Run> {
    let stage = &backends.stage;
    let clock = backends.clock.get();
    let mut calls = Vec::with_capacity(stage.calls.len());
    let mut lag = 0.0_f64;
    backends.schedule_downtimes();
    let idle = Rc::new(Cell::new(match stage.scenario.loops {
        0 => usize::MAX,
        callers => callers,
    }));
    for call in &stage.calls {
        clock.reach(call.at).await;
        lag = lag.max(clock.now() - call.at);
        let gateways = gateways.clone();
        let call = call.clone();
        let retries = stage.scenario.retries;
        let backends = backends.clone();
        let idle = idle.clone();
        calls.push(spawn_local(async move {
            let began = clock.now();
            let mut answer = Answer::Unsent;
            if idle.get() > 0 {
                idle.update(|callers| callers - 1);
                answer = attempts(&*gateways, &call, retries, clock).await;
                idle.update(|callers| callers + 1);
            }
            let busy = backends.busy(backends.stage.order(call.agent)[0]);
            Outcome {
                answer,
                took: (clock.now() - began - call.intended_wait()).max(0.0),
                busy,
                instance: backends.reached(&call),
            }
        }));
    }
    let mut outcomes = Vec::with_capacity(calls.len());
    for call in calls {
        outcomes.push(call.await?);
    }
    Ok(Run {
        outcomes,
        reached_dead: backends.reached_dead.get(),
        lag,
        decisions: Decisions::new(),
        violations: Vec::new(),
    })
}

/// Sends a request, and retries after any failure with exponential backoff and full jitter.
/// Retry-After is ignored. A watcher reconnects for as long as it wants messages.
async fn attempts<G: Gateways>(gateways: &G, call: &Call, retries: u32, clock: Clock) -> Answer {
    let mut rng = Rng::with_seed(call.number as u64);
    let deadline = Duration::from_secs_f64(call.deadline);
    let mut retried = 0;
    loop {
        let attempt = async {
            if G::BUFFERS_UPLOADS && call.upload > 0.0 {
                sleep(Duration::from_secs_f64(call.upload)).await;
            }
            gateways.ask(call).await
        };
        let answer = timeout(deadline, attempt).await;
        let answer = answer.unwrap_or(Answer::Late);
        let now = clock.now();
        if !answer.is_good() && call.watches_until().is_some_and(|until| now < until) {
            sleep(Duration::from_millis(rng.u64(200..1000))).await;
            continue;
        }
        if answer.is_good() || retried == retries {
            return answer;
        }
        retried += 1;
        sleep(Duration::from_millis(rng.u64(..100 << retried))).await;
    }
}
