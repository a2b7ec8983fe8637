//! Computes a backend's load: its demand per priority, the rate that it accepts, and the requests
//! that agents reject. The throttle and the priority mix are derived from these values.

use fleet_rules::{ByPriority, Counts, Priority, Timestamp, Window, window::slot_start};
use rampmeter_api::{convert::steering::from_by_priority, v1};

use super::{
    Noted, SPAN,
    backend::{AgentStatistics, BackendStatistics},
};

/// Converts request counts over the last [`SPAN`] to requests per second. The counts are kept in
/// whole seconds, so the divisor allows for the current second being incomplete.
pub(super) fn per_second(directed: ByPriority, now: Timestamp) -> ByPriority {
    let covered = SPAN.as_secs_f64() - 1.0 + (now.as_millis() % 1000) as f64 / 1000.0;
    ByPriority(directed.0.map(|count| count / covered))
}

/// Returns the requests per second that completed without an overload response.
pub(super) fn accepted<'a>(windows: impl Iterator<Item = &'a Window>, now: Timestamp) -> f64 {
    let mut sum = Counts::default();
    for window in windows {
        sum += window.total_since(now - SPAN);
    }
    sum.requests.saturating_sub(sum.overloads) as f64 / SPAN.as_secs_f64()
}

impl BackendStatistics {
    /// Returns the requests that agents rejected because of the backend's throttle, the ramp-up
    /// after a recovery, or their own limits. If there are several agents, the one with the most
    /// rejections at its own limit is treated as an outlier, and those rejections are left out.
    pub(super) fn throttled(&self) -> Window {
        let limited =
            |agent: &AgentStatistics| agent.throttled.total_since(Timestamp::default()).overloads;
        let busiest = self
            .agents
            .iter()
            .max_by_key(|(id, agent)| (limited(agent), *id));
        let busiest = busiest.filter(|_| self.agents.len() > 1).map(|(id, _)| id);
        let others = self.agents.iter().filter(|(id, _)| Some(*id) != busiest);
        let own = busiest.map(|id| without_limited(&self.agents[id].throttled));
        Window::sum(others.map(|(_, agent)| &agent.throttled).chain(&own))
    }
}

fn without_limited(throttled: &Window) -> Window {
    let mut left = Window::default();
    for (slot, counts) in throttled.slots() {
        let requests = counts.requests.saturating_sub(counts.overloads);
        let counts = Counts {
            requests,
            ..Counts::default()
        };
        left.record(slot_start(slot), counts);
    }
    left
}

impl AgentStatistics {
    /// Records the requests that an agent rejected because of the backend's throttle, the ramp-up
    /// after a recovery, or its own limit. All are counted as happening at `now`, which is accurate
    /// enough because an agent then reports ten times per second.
    pub(super) fn record_throttled(
        &mut self,
        wire: &v1::BackendReport,
        now: Timestamp,
        cut: &mut Noted,
    ) {
        let refused = wire.rejections.unwrap_or_default();
        let said = [refused.throttle, refused.ramp, refused.limit];
        let mut left = wire.demand.min(u64::from(self.left(now)));
        let kept = said.map(|count| {
            let kept = count.min(left);
            left -= kept;
            kept
        });
        if kept != said {
            cut.note(|| {
                format!(
                    "{}: the counts of requests rejected by throttle, ramp and limit {said:?} \
                     were capped at {kept:?}",
                    wire.backend
                )
            });
        }
        let requests = kept.iter().sum();
        let [_, _, overloads] = kept;
        self.budget.0 -= requests;
        let counts = Counts {
            requests,
            overloads,
            ..Counts::default()
        };
        self.throttled.record(now, counts);
    }
}

/// Returns the report's demand split by priority. Envoy and HAProxy report no priorities, so all
/// their demand counts as normal priority.
pub(super) fn directed(wire: &v1::BackendReport, wanted: u64, cut: &mut Noted) -> ByPriority {
    let Some(sent) = &wire.directed else {
        let mut all = ByPriority::default();
        all[Priority::Normal] = wanted as f64;
        return all;
    };
    match from_by_priority("directed", sent) {
        // Accept the counts by priority if they add up to no more than the total demand. The
        // tolerance of 0.1% allows for floating-point rounding.
        Ok(directed) if directed.total() <= wanted as f64 * 1.001 => directed,
        Ok(directed) => {
            let total = directed.total();
            cut.note(|| {
                format!(
                    "{}: the demand by priority adds up to {total}, more than the total demand of \
                 {wanted}",
                    wire.backend
                )
            });
            ByPriority(directed.0.map(|count| count / total * wanted as f64))
        }
        Err(error) => {
            cut.note(|| format!("{}: {error}", wire.backend));
            ByPriority::default()
        }
    }
}
