//! The timing of an agent's stream to the control plane: when the agent reconnects, sends
//! heartbeats and acknowledges decisions. In every function, `dice` is a uniform random number in
//! [0, 1), which keeps agents from acting in lockstep.

use std::time::Duration;

/// The timeout for connecting to the control plane, and then again for receiving its `Welcome`
/// message.
pub const PATIENCE: Duration = Duration::from_secs(3);

/// The interval between an agent's heartbeats.
pub const HEARTBEAT: Duration = Duration::from_secs(1);

/// An agent closes its stream to the control plane after this many heartbeats without a response.
pub const UNANSWERED: u32 = 3;

/// An agent may skip a heartbeat if it has just sent a report and has heard from the control plane
/// within this time. The control plane's `Welcome` message can set a longer time. Skipping matters
/// in large fleets, because a heartbeat costs the control plane as much as a report.
const HEARD_LATELY: Duration = Duration::from_millis(2500);

/// The maximum random delay before reconnecting. `FIRST_BACKOFF` applies until every control-plane
/// address has been tried, and `MAX_BACKOFF` after that.
///
/// `MAX_BACKOFF` is one second because a restarted control plane with an empty store waits that
/// long for agents to reconnect and report their decisions.
const FIRST_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// The default delay before reconnecting after an error that a quick retry will not fix, such as a
/// duplicate agent name.
pub const SLOWLY: Duration = Duration::from_secs(5);

/// The longest reconnect delay that a control plane may request.
const MAX_WAIT: Duration = Duration::from_secs(300);

/// Returns the delay before reconnecting after a stream broke or could not be opened. `attempts`
/// counts the earlier failures since the last `Welcome`, and `addresses` is the number of
/// control-plane addresses tried in turn.
pub fn wait_after_loss(attempts: u32, addresses: usize, dice: f64) -> Duration {
    let all_tried = attempts as usize >= addresses;
    if all_tried {
        MAX_BACKOFF
    } else {
        FIRST_BACKOFF
    }
    .mul_f64(dice)
}

/// Returns the delay before reconnecting when the control plane has requested a delay of `asked`.
/// Little jitter is added, because the control plane already gives its agents different delays.
pub fn wait_after_go_away(asked: Duration, dice: f64) -> Duration {
    asked
        .clamp(FIRST_BACKOFF, MAX_WAIT)
        .mul_f64(1.0 + dice / 10.0)
}

/// Returns the delay before reconnecting after the control plane rejected the agent for a reason
/// that a quick retry will not fix. `asked` is the delay that the control plane requested, if any.
pub fn wait_after_refusal(asked: Option<Duration>, dice: f64) -> Duration {
    let wait = asked.unwrap_or(SLOWLY).clamp(FIRST_BACKOFF, MAX_WAIT);
    wait.mul_f64(0.5 + dice)
}

/// Returns how recently an agent must have heard from the control plane to skip a heartbeat.
/// `named` is the period that the control plane set in its `Welcome` message, or zero if it set no
/// period.
pub fn heard_within(named: Duration) -> Duration {
    named.max(HEARD_LATELY)
}

/// Returns how recent an agent's last report must be for the agent to skip a heartbeat.
///
/// The result is normally two heartbeat intervals, because steady-state reports are slightly more
/// than one interval apart. For an agent that enforces a quota it is one interval, because the
/// agent's share of the quota expires two seconds after its last message.
pub fn reported_within(has_quota: bool) -> Duration {
    if has_quota { HEARTBEAT } else { 2 * HEARTBEAT }
}

/// Returns how long an agent waits before acknowledging the control plane's decisions. The delay is
/// random, between half and all of the deadline `within`, so that agents do not all acknowledge at
/// once.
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
