//! Callers: each makes its call on time, waits until its deadline, and may try again.

use std::{cell::Cell, rc::Rc, time::Duration};

use fastrand::Rng;
use tokio::{
    task::spawn_local,
    time::{sleep, timeout},
};

use super::backends::Backends;
use crate::world::calls::Call;

/// All gateways of one kind.
pub(crate) trait Gateways: 'static {
    /// Sends a request to the call's gateway. Dropping the future closes the connection.
    async fn ask(&self, call: &Call) -> Answer;
}

/// What a caller got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    /// A region's answer.
    From { region: usize, status: u16 },
    /// The gateway's own 503.
    Refused,
    /// Another error of the gateway, or a broken connection.
    Broken,
    /// Nothing within the deadline.
    Late,
    /// It was not made, as all callers of a closed loop were waiting.
    Unsent,
}

impl Answer {
    pub(crate) fn is_good(self) -> bool {
        matches!(self, Self::From { status: 200, .. })
    }
}

/// How a call ended.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Outcome {
    /// Of its last attempt.
    pub(crate) answer: Answer,
    /// Seconds of all attempts.
    pub(crate) took: f64,
    /// The share of its first region's workers that were busy at its end.
    pub(crate) busy: f64,
}

/// What came of a world behind one kind of gateway.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Run {
    /// One for each call.
    pub(crate) outcomes: Vec<Outcome>,
    /// See [`Backends::reached_dead`].
    pub(crate) reached_dead: u32,
    /// Seconds by which the latest call began after its time.
    pub(crate) lag: f64,
}

/// Makes all calls, and waits for their ends.
pub(crate) async fn run(
    backends: &Rc<Backends>,
    gateways: Rc<impl Gateways>,
) -> anyhow::Result<Run> {
    let (stage, clock) = (&backends.stage, backends.clock.get());
    let mut calls = Vec::with_capacity(stage.calls.len());
    let mut lag = 0.0_f64;
    let idle = Rc::new(Cell::new(match stage.world.loops {
        0 => usize::MAX,
        callers => callers,
    }));
    for call in &stage.calls {
        clock.reach(call.at).await;
        lag = lag.max(clock.now() - call.at);
        let (gateways, call, retries) = (gateways.clone(), call.clone(), stage.world.retries);
        let (backends, idle) = (backends.clone(), idle.clone());
        calls.push(spawn_local(async move {
            let (began, mut answer) = (clock.now(), Answer::Unsent);
            if idle.get() > 0 {
                idle.update(|callers| callers - 1);
                answer = attempts(&*gateways, &call, retries).await;
                idle.update(|callers| callers + 1);
            }
            let busy = backends.busy(backends.stage.order(call.agent)[0]);
            Outcome {
                answer,
                took: clock.now() - began,
                busy,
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
    })
}

/// Retries after any failure, with exponential back-off and full jitter, whatever Retry-After says.
async fn attempts(gateways: &impl Gateways, call: &Call, retries: u32) -> Answer {
    let mut rng = Rng::with_seed(call.number as u64);
    let deadline = Duration::from_secs_f64(call.deadline);
    let mut retried = 0;
    loop {
        let answer = timeout(deadline, gateways.ask(call)).await;
        let answer = answer.unwrap_or(Answer::Late);
        if answer.is_good() || retried == retries {
            return answer;
        }
        retried += 1;
        sleep(Duration::from_millis(rng.u64(..100 << retried))).await;
    }
}
