//! The contingency limit, which protects a backend that is overrun while agents have no control plane.
//!
//! One agent cannot learn such a backend's capacity, because other agents cause most of the latency
//! that it measures. A replica that first sees the backend during the overload cannot learn it
//! either. This limit needs no estimate of the capacity: it is a request rate of this agent
//! multiplied by a time. The agents' rates add up to the fleet's, and so do their limits.

use std::time::Duration;

use breaker_core::{ByPriority, Priority, Timestamp, backpressure::Grant, queue::QueueState};

/// The share of clients that must give up before the limit starts. Latency alone is no reason,
/// because a standby may be slower than the home region without being full.
const GIVING_UP: f64 = 0.2;
/// The shortest queueing delay that the limit aims for, in seconds.
const QUEUEING_DELAY: f64 = 0.4;
/// The time constant of the measured response rate, in seconds.
const RATE_SECONDS: f64 = 3.0;
/// The limit ends after the backend has had no queue for this time.
const ENDS_AFTER: Duration = Duration::from_secs(10);
/// After this time without a response, unanswered requests may hold every slot. The share `PROBED` of
/// the demand, up to one request per second, then bypasses the limit to detect a recovery.
const SILENT_AFTER: Duration = Duration::from_secs(10);
const PROBED: f64 = 0.1;

/// One backend's active contingency limit at this agent.
#[derive(Debug)]
pub(in crate::fleet) struct ContingencyLimit {
    /// The latency that the backend should have without a queue, in seconds.
    normal: f64,
    /// The successful responses per second.
    rate: f64,
    /// The number of successful responses up to `updated_at`.
    responses: u64,
    updated_at: Timestamp,
    responded_at: Timestamp,
    queued_at: Timestamp,
}

impl ContingencyLimit {
    /// Starts a limit if the backend is much slower than `normal` and clients are giving up.
    /// If the backend `takes_overflow` from a limited region, the limit does not wait for clients to
    /// give up. `responses` is the backend's counter of successful responses.
    pub(super) fn start(
        normal: f64,
        queue: &QueueState,
        takes_overflow: bool,
        responses: u64,
        now: Timestamp,
    ) -> Option<Self> {
        let is_overrun = queue.waiting > 0.0
            && (takes_overflow || queue.leaving > GIVING_UP)
            && queue.latency > target_latency(normal, queue);
        is_overrun.then_some(Self {
            normal,
            rate: 0.0,
            responses,
            updated_at: now,
            responded_at: now,
            queued_at: now,
        })
    }

    /// Returns whether the backend has responded under this limit, so that it is full rather than dead.
    pub(super) fn has_responses(&self) -> bool {
        self.rate > 0.0
    }

    /// Returns the limit for an agent with this `demand`, or `None` once the overload has ended.
    pub(super) fn update(
        &mut self,
        demand: ByPriority,
        queue: &QueueState,
        responses: u64,
        now: Timestamp,
    ) -> Option<Grant> {
        let passed = now.since(std::mem::replace(&mut self.updated_at, now));
        let new = responses.saturating_sub(std::mem::replace(&mut self.responses, responses));
        self.rate =
            self.rate * (-passed.as_secs_f64() / RATE_SECONDS).exp() + new as f64 / RATE_SECONDS;
        if new > 0 {
            self.responded_at = now;
        }
        let target = target_latency(self.normal, queue);
        if queue.waiting > 0.0 && queue.latency > self.normal.midpoint(target) {
            self.queued_at = now;
        }

        let mut grant = Grant::default();
        // The first term holds the latency at the target, by Little's law. The second is what the
        // demand needs at a healthy backend, and keeps other agents from crowding this one out.
        grant.places = (self.rate * target).max(demand.total() * self.normal);
        grant.base = self.normal;
        grant.latency = queue.latency.max(self.normal);
        grant.client_timeout = queue.patience;
        grant.served = served_shares(demand, self.rate.max(grant.places / grant.latency));
        grant.chance = grant.served;
        if now.since(self.responded_at) > SILENT_AFTER {
            grant.probes = (PROBED * demand.total()).min(1.0);
        }
        (now.since(self.queued_at) < ENDS_AFTER).then_some(grant)
    }
}

/// Returns the latency to aim for, which is at least a quarter of the clients' timeout.
fn target_latency(normal: f64, queue: &QueueState) -> f64 {
    (1.5 * normal + QUEUEING_DELAY).max(queue.patience.unwrap_or(0.0) / 4.0)
}

/// Returns the share of each priority that fits into `rate`. CRITICAL requests may always wait for
/// a slot.
fn served_shares(demand: ByPriority, mut rate: f64) -> [f64; 4] {
    let mut shares = demand.0.map(|wanted| {
        let share = (rate / wanted.max(f64::MIN_POSITIVE)).clamp(0.0, 1.0);
        rate -= wanted;
        share
    });
    shares[Priority::Critical as usize] = 1.0;
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    const NORMAL: f64 = 0.2;

    fn queue(latency: f64, leaving: f64) -> QueueState {
        let mut queue = QueueState::default();
        (queue.latency, queue.leaving, queue.waiting) = (latency, leaving, 1.0);
        queue
    }

    /// Runs one of `agents` equal agents for 30 s, while the fleet wants 2,000 requests/s of a backend
    /// that serves `capacity`.
    fn settled(agents: f64, capacity: f64) -> Option<Grant> {
        let demand = ByPriority([400.0, 0.0, 1200.0, 400.0].map(|rate| rate / agents));
        let mut limit =
            ContingencyLimit::start(NORMAL, &queue(3.0, 0.5), false, 0, Timestamp::default())
                .unwrap();
        let (mut latency, mut responses, mut grant) = (3.0, 0.0, Grant::default());
        for step in 1..=300 {
            grant = limit.update(
                demand,
                &queue(latency, 0.0),
                responses as u64,
                Timestamp::from_millis(100 * step),
            )?;
            let in_flight = grant.places.min(demand.total() * latency);
            latency = (agents * in_flight / capacity).max(NORMAL);
            responses += 0.1 * in_flight / latency;
        }
        Some(grant)
    }

    #[test]
    fn the_limits_add_up_to_the_same_total_for_any_number_of_agents() {
        for agents in [1.0, 8.0, 200.0] {
            let grant = settled(agents, 1000.0).unwrap();
            assert!(
                (650.0..750.0).contains(&(agents * grant.places)),
                "{agents}: {grant:?}"
            );
            assert_eq!(
                grant.served.map(|share| (4.0 * share).round() / 4.0),
                [1.0, 1.0, 0.5, 0.0]
            );
        }
    }

    #[test]
    fn a_backend_with_room_or_with_patient_clients_is_not_limited() {
        assert_eq!(settled(8.0, 3000.0), None);
        assert!(
            ContingencyLimit::start(NORMAL, &queue(3.0, 0.0), false, 0, Timestamp::default())
                .is_none()
        );
    }
}
