//! Tells operators which priorities of a service are served.

use fleet_config::Kind;
use fleet_rules::Timestamp;

use crate::{
    aggregation::traffic::priorities::Outcomes, decisions::DecisionContext,
    state::peers::is_connected,
};

/// Returns a service's requests per second by outcome and priority. Returns `None` if it has only one
/// priority, or if Envoy or HAProxy may lose requests without counting them.
pub(crate) fn rates(ctx: &DecisionContext, service: &str, now: Timestamp) -> Option<Outcomes> {
    let rates = ctx.traffic.priorities(service, now)?;
    let agents = ctx.peers.agents().into_iter().map(|(_, agent)| agent);
    let mut agents = agents.filter(is_connected);
    agents
        .all(|agent| Kind::of(&agent.version).can().reads_fleet_file)
        .then_some(rates)
}

/// Returns a clause such as "100% of CRITICAL, 39% of NORMAL and 6% of LOW requests". A share is 100% only
/// if no request was lost.
pub(super) fn served_shares(outcomes: &Outcomes) -> String {
    let shares = outcomes.unserved().map(|(priority, _, unserved)| {
        let most = if unserved > 0.0 { 99.0 } else { 100.0 };
        let served = (100.0 * (1.0 - unserved)).round().min(most);
        format!("{served:.0}% of {}", priority.as_str())
    });
    let mut shares = Vec::from_iter(shares);
    let last = shares.pop().unwrap_or_default();
    if shares.is_empty() {
        format!("{last} requests")
    } else {
        format!("{} and {last} requests", shares.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use fleet_rules::ByPriority;

    use super::*;

    #[test]
    fn only_a_priority_without_any_loss_is_fully_served() {
        let [served, failed, refused] = [
            [9.0, 999.0, 0.0, 1.0],
            [0.0, 1.0, 0.0, 1.0],
            [0.0, 0.0, 0.0, 2.0],
        ];
        assert_eq!(
            served_shares(&Outcomes([served, failed, refused].map(ByPriority))),
            "100% of CRITICAL, 99% of HIGH and 25% of LOW requests"
        );
    }
}
