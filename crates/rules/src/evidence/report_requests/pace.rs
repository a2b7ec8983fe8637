//! Scales the intervals for reports, acknowledgements and heartbeats with the number of agents.
//!
//! If thousands of agents all sent messages at once, the control plane would be slow to deliver
//! decisions to the others.

use std::time::Duration;

use crate::reporting;

/// The interval between an agent's reports to the control plane while there is no fault.
pub const CALM_REPORTS: Duration = reporting::CALM;

/// The shortest interval between an agent's reports during a fault.
const HOT_REPORTS: Duration = reporting::HOT;

/// The time that each agent in the fleet adds to the interval between reports during a fault. The
/// interval grows with the fleet because all agents report to the control plane when a breaker
/// opens.
const HOT_FOR_EACH: Duration = Duration::from_micros(500);

/// With at least this many agents, their acknowledgements of a decision are spread over time, so
/// that they do not all reach the control plane at once. In smaller fleets, agents acknowledge
/// immediately.
const PACED_FROM_AGENTS: u32 = 100;

/// The time that each agent in the fleet adds to the deadline for acknowledging a control-plane
/// decision. For example, a fleet of 5,000 agents is allowed 1 s.
const ACKNOWLEDGE_FOR_EACH: Duration = Duration::from_micros(200);

/// The minimum time that agents in a large fleet are allowed for acknowledging a control-plane
/// decision. The allowed time grows with the number of connected agents, so without a minimum the
/// first agents to connect would get too little.
const ACKNOWLEDGE_LEAST: Duration = Duration::from_millis(200);

/// The longest time that agents may be given to acknowledge a decision of the control plane. Agents
/// do not accept a longer value.
const ACKNOWLEDGE_MOST: Duration = Duration::from_secs(5);

/// These constants set how long a reporting agent waits for a message from the control plane before
/// sending a heartbeat. The timeout is `HEARTBEAT_FOR_EACH` times the number of agents, clamped
/// between `HEARTBEAT_LEAST` and `HEARTBEAT_MOST`.
const HEARTBEAT_FOR_EACH: Duration = Duration::from_millis(1);
const HEARTBEAT_LEAST: Duration = Duration::from_millis(2500);
const HEARTBEAT_MOST: Duration = Duration::from_secs(8);

/// Returns the interval between an agent's reports during a fault. The interval grows with the
/// number of `agents`, so that a large fleet does not flood the control plane.
pub fn hot_reports(agents: usize) -> Duration {
    for_each(HOT_FOR_EACH, agents).clamp(HOT_REPORTS, CALM_REPORTS)
}

/// Returns the regular interval between evaluations while `count` backends and services have a problem. It grows
/// with their number, so that a region's outage does not keep the control plane from what is urgent.
pub fn hot_evaluations(count: usize) -> Duration {
    hot_reports(count)
}

/// Returns the time allowed for a fleet of this size to acknowledge a control-plane decision. The
/// first half is reserved for sending the decision to all agents, and the second half for their
/// acknowledgements.
pub fn acknowledge_within(agents: usize) -> Duration {
    if agents < PACED_FROM_AGENTS as usize {
        Duration::ZERO
    } else {
        for_each(ACKNOWLEDGE_FOR_EACH, agents).clamp(ACKNOWLEDGE_LEAST, ACKNOWLEDGE_MOST)
    }
}

/// Returns how long an agent that is reporting waits for a message from the control plane before it
/// sends a heartbeat.
pub fn heartbeat_after(agents: usize) -> Duration {
    for_each(HEARTBEAT_FOR_EACH, agents).clamp(HEARTBEAT_LEAST, HEARTBEAT_MOST)
}

fn for_each(time: Duration, agents: usize) -> Duration {
    time * u32::try_from(agents).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_agents_talk_at_once_and_thousands_take_turns() {
        let millis = |time: Duration| time.as_millis();
        let of = |agents| {
            let times = [
                hot_reports(agents),
                acknowledge_within(agents),
                heartbeat_after(agents),
            ];
            times.map(millis)
        };
        assert_eq!(of(0), [100, 0, 2500]);
        assert_eq!(of(99), [100, 0, 2500]);
        assert_eq!(of(1_000), [500, 200, 2500]);
        assert_eq!(of(10_000), [1000, 2000, 8000]);
        assert_eq!(of(usize::MAX), [1000, 5000, 8000]);
    }
}
