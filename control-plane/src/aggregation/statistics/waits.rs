//! Collects how long requests wait for a response from one backend. These wait times are the input
//! for estimating the backend's [queue](fleet_rules::queue).

use std::time::Duration;

use fleet_rules::{
    BackendName, Timestamp,
    waits::{Ages, Waits},
};
use rampmeter_api::v1;

use super::{
    Statistics,
    backend::{AgentStatistics, BackendStatistics},
    intake::COUNT_LIMIT,
};

/// How long the longest response time that an agent has seen is remembered. During this period only
/// a longer response time replaces the remembered one. Afterwards, any new response time does.
const WITNESSED_FOR: Duration = Duration::from_secs(2);

/// The wait times that one agent has reported for a backend.
#[derive(Debug, Default)]
pub(super) struct AgentWaits {
    /// The ages of the agent's requests that are still waiting for a response.
    waiting: Ages,
    /// The number of requests queued at the agent.
    held: u32,
    /// The agent's longest recent wait, and the time after which a shorter wait may replace it.
    longest: (Duration, Timestamp),
    /// When the backend stopped responding to this agent's waiting requests. Used to estimate wait
    /// times for Envoy and HAProxy, which do not report them.
    silent_since: Option<Timestamp>,
}

impl AgentWaits {
    /// Adds a report's wait times to the backend's `sum`. Envoy and HAProxy do not report individual
    /// wait times, so theirs are estimated from the mean latency or from the time since the
    /// backend's last response.
    pub(super) fn record(
        &mut self,
        wire: &v1::BackendReport,
        waits: Option<&v1::WaitsReport>,
        sum: &mut Waits,
        now: Timestamp,
    ) {
        let kept = |count: u64| count.min(COUNT_LIMIT) as u32;
        let ages = |counts: &[u32]| Ages::from_counts(counts.iter().map(|n| kept((*n).into())));
        let mut new = Waits::default();
        if let Some(waits) = waits {
            new.answered = ages(&waits.answered);
            new.left = ages(&waits.left);
            new.waiting = ages(&waits.waiting);
            sum.failed.merge(&ages(&waits.failed));
            sum.deadlines.merge(&ages(&waits.deadlines));
        } else {
            let mean = wire.took_us.checked_div(wire.timed);
            let since = self.silent_since.filter(|_| mean.is_none()).unwrap_or(now);
            self.silent_since = (wire.waiting > 0).then_some(since);
            let silent = now.since(since);
            let mean = mean.map_or(self.longest.0.max(silent), Duration::from_micros);
            new.waiting.add(silent, wire.waiting.min(1));
            new.answered.add(mean, kept(wire.timed));
            new.left
                .add(mean, kept(wire.failures.unwrap_or_default().abandoned));
        }
        let (longest, until) = self.longest;
        if new.longest() >= longest || (now >= until && !new.answered.is_empty()) {
            self.longest = (new.longest(), now + WITNESSED_FOR);
        }
        let served = wire
            .slots
            .iter()
            .filter(|s| s.requests > s.failures.saturating_add(s.overloads));
        let ago = served
            .map(|slot| slot.age_ms)
            .min()
            .filter(|_| !new.answered.is_empty());
        sum.answered_at = sum
            .answered_at
            .max(ago.map(|ms| now - Duration::from_millis(ms.into())));
        sum.answered.merge(&new.answered);
        sum.left.merge(&new.left);
        self.waiting = new.waiting;
        self.held = kept(waits.map_or(0, |waits| waits.held.into()));
    }
}

impl BackendStatistics {
    /// Returns how long requests have waited for this backend, covering both the requests that
    /// finished since the last call and those that are still waiting. The collection of finished
    /// requests is then reset.
    fn take_waits(&mut self) -> Waits {
        let mut waits = std::mem::take(&mut self.waits);
        let mut longest = [None; 2];
        let has_waited = |agent: &&AgentStatistics| !agent.waits.longest.0.is_zero();
        for agent in self.agents.values().filter(has_waited) {
            waits.in_flight += agent.waiting;
            waits.held += u64::from(agent.waits.held);
            waits.waiting.merge(&agent.waits.waiting);
            let own = Some(agent.waits.longest.0);
            longest = [longest[0].max(own), longest[1].max(longest[0].min(own))];
        }
        waits.confirmed = longest[1].or(longest[0]).unwrap_or_default();
        waits
    }
}

impl Statistics {
    /// Returns and resets the wait times that this replica's agents have reported for a backend
    /// since the last call.
    pub(crate) fn take_waits(&self, name: &BackendName) -> Waits {
        let mut backends = self.backends.lock();
        let backend = backends.get_mut(name);
        backend
            .map(BackendStatistics::take_waits)
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_shows_a_hang_by_the_time_without_an_answer() {
        let mut agent = AgentWaits::default();
        let mut sum = Waits::default();
        let mut longest_after = |millis, timed, waiting| {
            let wire = v1::BackendReport {
                took_us: 50_000 * timed,
                timed,
                waiting,
                ..v1::BackendReport::default()
            };
            agent.record(&wire, None, &mut sum, Timestamp::from_millis(millis));
            agent.longest.0.as_secs_f64().round()
        };
        assert_eq!(longest_after(1000, 10, 1), 0.0);
        assert_eq!(longest_after(2000, 0, 10), 1.0);
        assert_eq!(longest_after(4000, 0, 30), 3.0);
        assert_eq!(longest_after(7000, 30, 0), 0.0);
        // A period without any requests does not count as waiting time.
        assert_eq!(longest_after(60_000, 0, 1), 0.0);
    }
}
