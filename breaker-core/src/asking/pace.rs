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

/// More of them take so much time for each, and at least the second one, as the first agents are told
/// this before the others have connected. Agents take no longer time than the third.
const ACKNOWLEDGED_WITHIN: [Duration; 3] = [
    Duration::from_micros(200),
    Duration::from_millis(200),
    Duration::from_secs(5),
];

/// An agent that reports sends heartbeats once it has heard nothing for so long for each agent there is,
/// between these limits.
const HEARTBEAT_AFTER: [Duration; 3] = [
    Duration::from_millis(1),
    Duration::from_millis(2500),
    Duration::from_secs(8),
];

/// How often agents report when something is wrong.
pub fn hot_reports(agents: usize) -> Duration {
    for_each(HOT_FOR_EACH, agents).clamp(HOT_REPORTS, CALM_REPORTS)
}

/// The first half of this time is for telling all agents, the second for their acknowledgements.
pub fn acknowledge_within(agents: usize) -> Duration {
    let [each, least, most] = ACKNOWLEDGED_WITHIN;
    match agents < PACED_FROM_AGENTS as usize {
        true => Duration::ZERO,
        false => for_each(each, agents).clamp(least, most),
    }
}

/// How long an agent that reports waits for a word before it sends a heartbeat.
pub fn heartbeat_after(agents: usize) -> Duration {
    let [each, least, most] = HEARTBEAT_AFTER;
    for_each(each, agents).clamp(least, most)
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
