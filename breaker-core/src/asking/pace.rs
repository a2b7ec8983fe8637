//! How often agents talk, by how many there are: what each of thousands does at once keeps the control
//! plane from telling the others.

use std::time::Duration;

use crate::reporting;

/// Agents report this often in calm times.
pub const CALM_REPORTS: Duration = reporting::CALM;

/// And this often when something is wrong,
const HOT_REPORTS: Duration = reporting::HOT;

/// but so much apart for each agent there is: a breaker that opens makes all of them report.
const HOT_FOR_EACH: Duration = Duration::from_micros(500);

/// Fewer agents may acknowledge decisions at once.
const PACED_FROM_AGENTS: u32 = 100;

/// More of them take so much time for each.
const ACKNOWLEDGE_FOR_EACH: Duration = Duration::from_micros(200);

/// At least this, as the first agents are told before the others have connected.
const ACKNOWLEDGE_LEAST: Duration = Duration::from_millis(200);

/// Agents accept no longer time.
const ACKNOWLEDGE_MOST: Duration = Duration::from_secs(5);

/// An agent that reports sends heartbeats once it has heard nothing for so long for each agent there is,
/// between these limits.
const HEARTBEAT_FOR_EACH: Duration = Duration::from_millis(1);
const HEARTBEAT_LEAST: Duration = Duration::from_millis(2500);
const HEARTBEAT_MOST: Duration = Duration::from_secs(8);

/// How often agents report when something is wrong.
pub fn hot_reports(agents: usize) -> Duration {
    for_each(HOT_FOR_EACH, agents).clamp(HOT_REPORTS, CALM_REPORTS)
}

/// The first half of this time is for telling all agents, the second for their acknowledgements.
pub fn acknowledge_within(agents: usize) -> Duration {
    match agents < PACED_FROM_AGENTS as usize {
        true => Duration::ZERO,
        false => for_each(ACKNOWLEDGE_FOR_EACH, agents).clamp(ACKNOWLEDGE_LEAST, ACKNOWLEDGE_MOST),
    }
}

/// How long an agent that reports waits for a word before it sends a heartbeat.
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
