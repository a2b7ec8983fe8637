//! Turns the fleet's statistics by endpoint and route into the rows that people read. The API, the
//! dashboard, `rampctl` and the metrics all show these rows.

mod endpoints;
mod routes;

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use breaker_core::{
    BackendName, Timestamp,
    traffic::{HISTORY, Period, Summary, Table},
};
use fleet_config::features;
use rampmeter_api::{convert::duration, v1};

use crate::{decisions::DecisionContext, grpc_errors, state::config::ActiveConfig};

/// The feature level from which agents and replicas have statistics by endpoint and route.
const REPORTING_LEVEL: usize = 7;

/// A row's share of failures is ranked as if it had this many more requests, so that one failure
/// among few requests does not outrank a real fault.
const DOUBT: f64 = 5.0;

/// A failure ranks as high as this many slow responses or client errors.
const LESSER_PER_FAILURE: f64 = 10.0;

/// Reads the rows as they are at one moment.
pub(crate) struct Reader<'a> {
    ctx: &'a dyn DecisionContext,
    fleet: &'a ActiveConfig,
    now: Timestamp,
    drains: Vec<v1::EndpointDrain>,
    /// The connected agents whose requests are missing from the statistics.
    unreporting: Vec<String>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(ctx: &'a dyn DecisionContext, fleet: &'a ActiveConfig) -> Self {
        Self {
            ctx,
            fleet,
            now: ctx.clock().now(),
            drains: crate::state::endpoint_drains::in_force(ctx),
            unreporting: unreporting(ctx),
        }
    }

    /// Returns the number of connected agents that report no statistics by endpoint or route.
    pub(crate) fn unreporting_agents(&self) -> usize {
        self.unreporting.len()
    }

    /// Says which requests the rows of `backends` include.
    pub(crate) fn coverage(&self, backends: &[&BackendName]) -> v1::Coverage {
        let periods = backends.iter().map(|name| self.period(name));
        let (window, delay) = periods.fold((Duration::ZERO, Duration::ZERO), |most, one| {
            (most.0.max(one.length), most.1.max(one.delay))
        });
        let mut missing = Vec::new();
        if !self.unreporting.is_empty() {
            let count = self.unreporting.len();
            let names = grpc_errors::few("", self.unreporting.iter().map(String::as_str));
            missing.push(format!(
                "Requests through Envoy, HAProxy and older versions are not included. This \
                 concerns {count} of the connected agents: {names}."
            ));
        }
        if delay > HISTORY / 2 {
            missing.push(format!(
                "Agents report successful requests up to {} s late, so request rates may be too \
                 low and failure rates too high.",
                delay.as_secs()
            ));
        }
        let mut coverage = v1::Coverage::default();
        coverage.window = Some(duration(Duration::from_secs(window.as_secs())));
        coverage.unreporting_agents = self.unreporting.len() as u32;
        coverage.warning = missing.join(" ");
        coverage
    }

    fn period(&self, name: &BackendName) -> Period {
        self.read(name, |table| table.period(self.now))
    }

    /// Calls `read` with a backend's table, which is empty if no agent has reported anything.
    fn read<T>(&self, name: &BackendName, mut read: impl FnMut(&Table) -> T) -> T {
        let found = self.ctx.traffic().read(name, &mut read);
        found.unwrap_or_else(|| read(&Table::default()))
    }
}

fn unreporting(ctx: &dyn DecisionContext) -> Vec<String> {
    let is_old = |version: &str| features::level_of(version) < REPORTING_LEVEL;
    let replicas = ctx.peers().replicas().into_iter();
    let old = replicas.filter(|(_, replica)| is_old(&replica.version));
    let old = BTreeSet::from_iter(old.map(|(name, _)| name));
    let agents = ctx.peers().agents().into_iter();
    let agents = agents.filter(|(replica, agent)| old.contains(replica) || is_old(&agent.version));
    agents.map(|(_, agent)| agent.agent.to_string()).collect()
}

/// The requests of one row, which may come from tables with different periods.
#[derive(Debug, Default)]
struct Sum {
    summary: Summary,
    per_second: f64,
}

impl Sum {
    fn add(&mut self, summary: &Summary, period: Period) {
        self.summary.merge(summary);
        self.per_second += f64::from(summary.tally.requests()) / period.length.as_secs_f64();
    }

    /// Returns the row's statistics, or `None` if no request was reported.
    fn statistics(&self) -> Option<v1::RequestStatistics> {
        let tally = self.summary.tally;
        if tally.requests() == 0 && tally.overdue == 0 {
            return None;
        }
        let mut wire = v1::RequestStatistics::default();
        wire.requests = tally.requests();
        wire.requests_per_second = self.per_second;
        wire.failures = tally.errors();
        wire.failure_rate = f64::from(wire.failures) / f64::from(wire.requests.max(1));
        wire.client_errors = tally.client_errors;
        wire.slow = tally.slow.saturating_add(tally.overdue);
        wire.latency_p50 = self.summary.quantile(0.5).map(duration);
        wire.latency_p99 = self.summary.quantile(0.99).map(duration);
        for (status, count) in self.summary.responses() {
            let mut one = v1::StatusCount::default();
            (one.code, one.count) = (code(status), count);
            wire.statuses.push(one);
        }
        wire.statuses.sort_by_key(|one| Reverse(one.count));
        Some(wire)
    }
}

/// Names one of the statuses of [`Summary::responses`].
pub(crate) fn code(status: u16) -> String {
    match status {
        0 => "none".to_owned(),
        1..=9 => format!("{status}xx"),
        _ => status.to_string(),
    }
}

/// An endpoint's or a route's row. Its sort keys are text, because they are also page tokens.
pub(crate) trait Row {
    /// Returns a name that no other row has.
    fn name(&self) -> String;

    /// Returns a key that sorts the worst rows first.
    fn rank(&self) -> String;
}

/// Returns a key that sorts by the share of bad responses, and then by the number of requests.
fn rank(statistics: Option<&v1::RequestStatistics>) -> String {
    let (requests, bad) = statistics.map_or((0, 0.0), |of| {
        let lesser = f64::from(of.slow) + f64::from(of.client_errors);
        let bad = f64::from(of.failures) + lesser / LESSER_PER_FAILURE;
        (of.requests, bad)
    });
    let share = bad / (f64::from(requests) + DOUBT);
    let share = (share * f64::from(u32::MAX)) as u32;
    format!("{:08x}{:08x}", !share, !requests)
}

#[cfg(test)]
mod tests;
