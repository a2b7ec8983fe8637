//! Tracks this replica's agents that use one backend.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{
    Timestamp,
    backpressure::{DemandTracker, Holders, STEP_MS, Step},
    reporting::CALM,
    waits::Ages,
};
use rampmeter_api::v1;

use super::{reported::Reported, seconds};

/// How long an agent's longest response time is remembered. Within this period, only a longer
/// response time replaces the remembered one. After the period, any new response time replaces it.
const WITNESSED_FOR: Duration = Duration::from_secs(2);

/// A wait below this tells nothing. Every reported response time is at least as long, because
/// [speeds](fleet_rules::backpressure::speed) include this offset.
const LEAST_WITNESSED: Duration = Duration::from_millis(199);

/// How long after its last report an agent still counts as using the backend.
pub(super) const USES_FOR: Duration = Duration::from_secs(30);

/// An agent has recent requests if it needs more than this share of a concurrency slot.
const ACTIVE_FROM: f64 = 0.05;

/// The agents, keyed by session number.
#[derive(Debug, Default)]
pub(super) struct Users(pub(super) BTreeMap<u64, User>);

#[derive(Debug, Default)]
pub(super) struct User {
    holders: Holders,
    pub(super) meter: DemandTracker,
    /// The offset between the agent's and this replica's numbering of measurement intervals
    /// (steps). The agent reports a request's step when the request starts and again when it ends.
    /// The offset is rarely changed, because both reports must map to the same step at this
    /// replica.
    offset: u64,
    reported: Timestamp,
    is_hot: bool,
    endpoints: u32,
    /// The number of endpoints that the agent finds not running, and the number of all endpoints.
    endpoints_down: (u32, u32),
    /// The longest response time among the agent's recently completed requests. `longest_at` is
    /// when the agent reported that response time.
    longest: Duration,
    longest_at: Timestamp,
    /// The time at which the agent's oldest request in flight was sent.
    waits_since: Timestamp,
    /// The URL and group that took most of the backend's time when the agent last had a queue, with their share.
    heavy: Option<((u64, u32), f32)>,
}

impl User {
    /// Takes in a report, and returns its steps, numbered by the store's clock.
    pub(super) fn record<'a>(
        &mut self,
        waits: &v1::WaitsReport,
        flow: &'a v1::FlowReport,
        now: Timestamp,
    ) -> impl Iterator<Item = (u64, Step)> + use<'a> {
        let newest = now.as_millis() / STEP_MS + 1;
        if flow.now.wrapping_add(self.offset).abs_diff(newest) > CALM.as_millis() as u64 / STEP_MS {
            self.offset = newest.wrapping_sub(flow.now);
        }
        self.meter.add(flow.into(), seconds(now));
        self.reported = now;
        self.is_hot = flow.is_hot;
        self.endpoints = flow.endpoints;
        self.endpoints_down = (flow.endpoints_down, flow.endpoints_listed);
        self.holders = flow.holders();
        self.waits_since = now - Ages::from_counts(waits.waiting.iter().copied()).longest();
        let ended = flow
            .steps
            .iter()
            .flat_map(|step| [(step.answered, step.speed), (step.lost, step.lost_speed)]);
        let longest = ended
            .filter_map(|(count, speed)| Duration::try_from_secs_f32(count as f32 / speed).ok())
            .max();
        if let Some(longest) = longest.filter(|longest| {
            *longest >= self.longest || now.since(self.longest_at) > WITNESSED_FOR
        }) {
            self.longest = longest;
            self.longest_at = now;
        }
        if flow.waiting.iter().any(|count| *count > 0) {
            let kind = (flow.heavy_url, flow.heavy_group);
            self.heavy = (flow.heavy_url != 0).then_some((kind, flow.heavy_share.clamp(0.0, 1.0)));
        }
        steps(flow, flow.now.wrapping_add(self.offset))
    }
}

/// Returns the steps of a report that was made in the step `now`.
pub(super) fn steps(flow: &v1::FlowReport, now: u64) -> impl Iterator<Item = (u64, Step)> {
    let steps = flow.steps.iter();
    steps.map(move |step| (now.saturating_sub(step.age.into()), step.into()))
}

impl Users {
    /// Sums up the agents' reports. `hot` is the interval at which agents report during a problem.
    pub(super) fn sum(&mut self, hot: Duration, is_limited: bool, now: Timestamp) -> Reported {
        let mut sum = Reported::default();
        self.0.retain(|_, user| now.since(user.reported) < USES_FOR);
        for user in self.0.values_mut() {
            let demand = user.meter.demand(seconds(now));
            let mut waited = user.longest;
            sum.demand += demand;
            if demand.in_flight > 0.0 {
                let lag = now
                    .since(user.reported)
                    .min(if user.is_hot { hot } else { CALM });
                sum.heard = Some(sum.heard.unwrap_or(now).min(now - lag));
                waited = waited.max((now - lag).since(user.waits_since));
            }
            // An agent without recent requests cannot confirm how long the backend takes to respond. Neither can
            // one whose requests have all waited in its own queue, or have only just been sent.
            let is_reporter = demand.agents > ACTIVE_FROM && waited >= LEAST_WITNESSED;
            sum.longest.extend(is_reporter.then_some(waited));
            sum.endpoints_down.extend([user.endpoints_down]);
            if now.since(user.reported) < WITNESSED_FOR {
                sum.holders.add(&user.holders);
            }
            user.heavy.take_if(|_| !is_limited);
            if let Some((kind, share)) = user.heavy {
                *sum.heavy.entry(kind).or_default() += f64::from(share) * demand.mean_in_flight;
            }
            if is_limited {
                sum.endpoints.push(user.endpoints);
            }
        }
        sum
    }
}
