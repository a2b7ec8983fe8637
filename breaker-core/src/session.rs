//! The timing of an agent's stream to the control plane: when it connects again, sends a
//! heartbeat and acknowledges decisions. `dice` is uniform in [0, 1).

use std::time::Duration;

/// Time-out for connecting, and again for Welcome.
pub const PATIENCE: Duration = Duration::from_secs(3);

/// Interval of heartbeats.
pub const HEARTBEAT: Duration = Duration::from_secs(1);

/// Heartbeats without an answer until the stream is given up.
pub const UNANSWERED: u32 = 3;

/// No heartbeat is sent where a report was, and something was heard this lately, unless Welcome
/// names a longer time. A heartbeat costs a control plane with thousands of agents as much as a
/// report.
const HEARD_LATELY: Duration = Duration::from_millis(2500);

/// The wait before a reconnect is random: below the first bound until every address was tried,
/// then below the second. After a restart, a control plane waits a second for its agents before it
/// trusts an empty store.
const FIRST_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Wait after an error that names no time and that a quick retry will not fix, such as a
/// duplicate name.
pub const SLOWLY: Duration = Duration::from_secs(5);

/// Longest wait that a control plane may ask for.
const MAX_WAIT: Duration = Duration::from_secs(300);

/// The wait after a stream broke or could not be made. `attempts` failed before this one since
/// the last Welcome, in turn at so many `addresses`.
pub fn wait_after_loss(attempts: u32, addresses: usize, dice: f64) -> Duration {
    let all_tried = attempts as usize >= addresses;
    if all_tried {
        MAX_BACKOFF
    } else {
        FIRST_BACKOFF
    }
    .mul_f64(dice)
}

/// The wait after the control plane asked to come back in this time. It has spread its agents
/// already, so little is added.
pub fn wait_after_go_away(asked: Duration, dice: f64) -> Duration {
    asked
        .clamp(FIRST_BACKOFF, MAX_WAIT)
        .mul_f64(1.0 + dice / 10.0)
}

/// The wait after a refusal that a retry will not fix. `asked` is the time it names, if any.
pub fn wait_after_refusal(asked: Option<Duration>, dice: f64) -> Duration {
    let wait = asked.unwrap_or(SLOWLY).clamp(FIRST_BACKOFF, MAX_WAIT);
    wait.mul_f64(0.5 + dice)
}

/// How lately the control plane must have been heard to leave out a heartbeat. `named` is the
/// time in Welcome, zero if there is none.
pub fn heard_within(named: Duration) -> Duration {
    named.max(HEARD_LATELY)
}

/// How lately a report must have been sent to leave out a heartbeat. Calm reports are a little
/// more than a heartbeat apart, but a quota lasts only two seconds from the last message.
pub fn reported_within(has_quota: bool) -> Duration {
    if has_quota { HEARTBEAT } else { 2 * HEARTBEAT }
}

/// The wait before decisions are acknowledged, where Welcome spreads that over `within`.
pub fn acknowledge_after(within: Duration, dice: f64) -> Duration {
    within.mul_f64(0.5 + 0.5 * dice)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn every_address_is_tried_quickly_once() {
        let waits = [0, 1, 2, 9].map(|attempts| wait_after_loss(attempts, 2, 0.5));
        assert_eq!(waits, [50 * MS, 50 * MS, 500 * MS, 500 * MS]);
    }

    #[test]
    fn a_wait_that_the_control_plane_names_is_bounded() {
        assert_eq!(wait_after_go_away(Duration::ZERO, 0.0), 100 * MS);
        assert_eq!(wait_after_go_away(Duration::MAX, 0.0), MAX_WAIT);
        assert_eq!(wait_after_refusal(Some(Duration::MAX), 0.5), MAX_WAIT);
        assert_eq!(wait_after_refusal(None, 0.5), SLOWLY);
    }
}
