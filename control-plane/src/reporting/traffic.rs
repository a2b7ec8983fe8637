//! Turns the fleet's statistics by endpoint and route into the rows that people read. The API, the
//! dashboard, `rampctl` and the metrics all show these rows.

mod endpoints;
mod labels;
mod routes;

use std::{cmp::Reverse, time::Duration};

use fleet_config::Kind;
use fleet_rules::{
    Timestamp,
    text::some_of,
    traffic::{HISTORY, Period, Summary, Table},
};
use rampmeter_api::{convert::duration, v1};

use self::labels::Labeller;
use crate::{
    decisions::DecisionContext,
    state::{config::ActiveConfig, endpoint_drains},
};

/// A row's share of failures is ranked as if it had this many more requests, so that one failure
/// among few requests does not outrank a real fault.
const DOUBT: f64 = 5.0;

/// A failure ranks as high as this many slow responses or client errors.
const LESSER_PER_FAILURE: f64 = 10.0;

/// Reads the rows as they are at one moment.
pub(crate) struct Reader<'a> {
    ctx: &'a DecisionContext,
    fleet: &'a ActiveConfig,
    now: Timestamp,
    labeller: Labeller,
    drains: Vec<v1::EndpointDrain>,
    /// The connected agents whose requests are missing from the statistics.
    unreporting: Vec<String>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(ctx: &'a DecisionContext, fleet: &'a ActiveConfig) -> Self {
        Self {
            ctx,
            fleet,
            now: ctx.clock.now(),
            labeller: Labeller::new(ctx),
            drains: endpoint_drains::active(ctx),
            unreporting: unreporting(ctx),
        }
    }

    /// Returns the number of connected agents that report no statistics by endpoint or route.
    pub(crate) fn unreporting_agents(&self) -> usize {
        self.unreporting.len()
    }

    /// Returns the recent period of `table` that this replica has seen.
    fn period(&self, table: &Table) -> Period {
        let (period, started) = (table.period(self.now), self.now - self.ctx.clock.uptime());
        period.without(self.ctx.shared_resources.unseen_time(period.from, started))
    }

    /// Says which requests the rows of tables with these periods include.
    fn coverage(&self, periods: impl Iterator<Item = Period>) -> v1::Coverage {
        let (window, delay) = periods.fold((Duration::ZERO, Duration::ZERO), |most, one| {
            (most.0.max(one.length), most.1.max(one.delay))
        });
        let mut missing = Vec::new();
        if !self.unreporting.is_empty() {
            let count = self.unreporting.len();
            let names = some_of(&self.unreporting);
            missing.push(format!(
                "Requests through Envoy and HAProxy are not included. This \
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

        v1::Coverage {
            window: Some(duration(Duration::from_secs(window.as_secs()))),
            unreporting_agents: self.unreporting.len() as u32,
            warning: missing.join(" "),
        }
    }
}

fn unreporting(ctx: &DecisionContext) -> Vec<String> {
    let agents = ctx.peers.agents().into_iter();
    let agents = agents.filter(|(_, agent)| !Kind::of(&agent.version).can().reads_fleet_file);
    agents.map(|(_, agent)| agent.agent.to_string()).collect()
}

/// Returns a row's statistics, or `None` if no request was reported.
fn statistics(summary: &Summary, period: Period) -> Option<v1::RequestStatistics> {
    let tally = summary.tally;
    if tally.requests() == 0 && tally.overdue == 0 {
        return None;
    }
    let mut wire = v1::RequestStatistics {
        requests: tally.requests(),
        ..Default::default()
    };
    wire.requests_per_second = f64::from(wire.requests) / period.length.as_secs_f64();
    wire.failures = tally.errors();
    wire.failure_rate = f64::from(wire.failures) / f64::from(wire.requests.max(1));
    wire.client_errors = tally.client_errors;
    wire.slow = tally.slow.saturating_add(tally.overdue);
    wire.latency_p50 = summary.quantile(0.5).map(duration);
    wire.latency_p99 = summary.quantile(0.99).map(duration);
    for (status, count) in summary.responses() {
        let mut one = v1::StatusCount::default();
        (one.code, one.count) = (code(status), count);
        wire.statuses.push(one);
    }
    wire.statuses.sort_by_key(|one| Reverse(one.count));
    Some(wire)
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

    /// Returns the text in which a filter's words are looked up.
    fn text(&self) -> String;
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
