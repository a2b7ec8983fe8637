//! What is modelled: backends and callers. The same code runs in virtual time and, beside real
//! processes, in the host's.

pub(crate) mod backends;
pub(crate) mod callers;
mod event_loop;
pub(crate) mod http;

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::world::{
    World,
    calls::{self, Call},
    map::Map,
};

/// A world with all that is drawn from its seed.
#[derive(Debug)]
pub(crate) struct Stage {
    pub(crate) world: World,
    pub(crate) map: Map,
    pub(crate) calls: Vec<Call>,
}

impl Stage {
    pub(crate) fn new(world: World) -> Self {
        Self {
            map: Map::of(&world),
            calls: calls::of(&world),
            world,
        }
    }

    /// The regions as an agent prefers them.
    pub(crate) fn order(&self, agent: usize) -> &[usize] {
        self.map.order(self.world.pop_of(agent))
    }
}

/// A world's time: seconds from its first request, negative while gateways start.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    start: Instant,
    /// Seconds from the start to the first request.
    lead: f64,
}

impl Clock {
    /// The first request is due in `lead` seconds.
    pub(crate) fn start(lead: f64) -> Self {
        Self {
            start: Instant::now(),
            lead,
        }
    }

    pub(crate) fn now(self) -> f64 {
        self.start.elapsed().as_secs_f64() - self.lead
    }

    /// The runtime's time at `at`; `None` for never.
    pub(crate) fn instant(self, at: f64) -> Option<Instant> {
        // Whole microseconds, or rounding errors would cost a tick of the runtime's timer.
        let micros = ((at + self.lead) * 1e6).round();
        at.is_finite()
            .then(|| self.start + Duration::from_micros(micros as u64))
    }

    /// Waits until `at`, which may be never. The runtime rounds up to whole milliseconds.
    pub(crate) async fn reach(self, at: f64) {
        match self.instant(at) {
            Some(at) if at <= Instant::now() => {}
            Some(at) => sleep_until(at).await,
            None => std::future::pending().await,
        }
    }
}
