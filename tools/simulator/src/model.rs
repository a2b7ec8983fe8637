//! The models of backends and clients. The same code runs in virtual time and, with real gateway
//! processes, in real time.

pub(crate) mod backends;
pub(crate) mod callers;
mod event_loop;
pub(crate) mod http;
mod process;

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::scenario::{
    Scenario,
    calls::{self, Call},
    map::Map,
};

/// A scenario together with the network map and the requests generated from its seed.
#[derive(Debug)]
pub(crate) struct Stage {
    pub(crate) scenario: Scenario,
    pub(crate) map: Map,
    pub(crate) calls: Vec<Call>,
}

impl Stage {
    pub(crate) fn new(scenario: Scenario) -> Self {
        Self {
            map: Map::of(&scenario),
            calls: calls::of(&scenario),
            scenario,
        }
    }

    /// Returns the regions in the agent's order of preference.
    pub(crate) fn order(&self, agent: usize) -> &[usize] {
        self.map.order(self.scenario.pop_of(agent))
    }
}

/// A scenario's clock. Times are seconds since the first request, and are negative while the
/// gateways start.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    start: Instant,
    /// The seconds from `start` to the first request.
    lead: f64,
}

impl Clock {
    /// Starts a clock on which the first request is due in `lead` seconds.
    pub(crate) fn start(lead: f64) -> Self {
        Self {
            start: Instant::now(),
            lead,
        }
    }

    pub(crate) fn now(self) -> f64 {
        self.start.elapsed().as_secs_f64() - self.lead
    }

    /// Converts the scenario time `at` to a runtime `Instant`. Returns `None` if `at` is infinite.
    pub(crate) fn instant(self, at: f64) -> Option<Instant> {
        // Round to whole microseconds, because a floating-point error could otherwise add a whole
        // timer tick.
        let micros = ((at + self.lead) * 1e6).round();
        at.is_finite()
            .then(|| self.start + Duration::from_micros(micros as u64))
    }

    /// Waits until the scenario time `at`, or forever if `at` is infinite. The runtime rounds up to
    /// whole milliseconds.
    pub(crate) async fn reach(self, at: f64) {
        match self.instant(at) {
            Some(at) if at <= Instant::now() => {}
            Some(at) => sleep_until(at).await,
            None => std::future::pending().await,
        }
    }
}
