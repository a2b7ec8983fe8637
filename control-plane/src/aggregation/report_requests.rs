//! Asks agents to report a backend's request outcomes immediately, instead of waiting for their
//! next regular report. [`fleet_rules::report_requests`] decides when to ask, and which agents.

use crate::state::tasks;
use std::{collections::BTreeMap, slice, sync::Arc};

use fleet_rules::{
    AgentId, BackendName, Timestamp,
    breaker::StateName,
    report_requests::{OTHERS_AFTER, ReportRequests, ReportRounds},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::AggregationContext;
use crate::state::StateContext;

/// Asks agents to report immediately on backends that are sending overload responses. The control
/// plane needs to know how many requests those backends still serve in order to throttle their
/// traffic.
pub(crate) fn for_throttle(ctx: Arc<AggregationContext>, backends: &[BackendName]) {
    for name in ctx.report_requests.due(backends) {
        let users = ctx.statistics.users(&name);
        let turns = ctx
            .report_requests
            .with(&name, |asking, now| asking.for_throttle(users, now));
        ask_in_turns(&ctx, &name, turns);
    }
}

/// Asks agents to report immediately on a backend whose breaker is about to open. The breaker stays
/// closed only if the new reports show that a request has succeeded after the agents' previous
/// reports.
pub(crate) fn for_verdict(ctx: Arc<AggregationContext>, name: &BackendName) {
    let users = || ctx.statistics.users(name);
    let turns = ctx
        .report_requests
        .with(name, |asking, now| asking.for_verdict(users, now));
    ask_in_turns(&ctx, name, turns);
}

fn ask_in_turns(ctx: &Arc<AggregationContext>, name: &BackendName, turns: ReportRounds<AgentId>) {
    ask(ctx.as_ref(), name, &turns.first);
    let Some(second) = turns.second else { return };
    let ctx = ctx.clone();
    let name = name.clone();
    tasks::spawn(async move {
        tokio::time::sleep(OTHERS_AFTER).await;
        let seen = ctx.snapshots.get(&name);
        let state = seen.map_or(StateName::Closed, |seen| seen.breaker.fleet.state());
        let users = || ctx.statistics.users(&name);
        let others = ctx.report_requests.with(&name, |asking, now| {
            asking.second_turn(second, state, users, now)
        });
        ask(ctx.as_ref(), &name, &others);
    });
}

fn ask(ctx: &StateContext, name: &BackendName, agents: &[AgentId]) {
    let sessions = agents.iter().filter_map(|id| ctx.sessions.get(id));
    for session in sessions.filter(|session| session.kind.can().reports_on_request) {
        session.asking.put(slice::from_ref(name));
    }
}

/// Records when this replica last asked agents for an immediate report on each backend. The times
/// are measured by this host's clock.
#[derive(Debug)]
pub(crate) struct ReportRequester {
    start: Instant,
    backends: Mutex<BTreeMap<BackendName, ReportRequests>>,
}

impl Default for ReportRequester {
    fn default() -> Self {
        Self {
            start: Instant::now(),
            backends: Mutex::default(),
        }
    }
}

impl ReportRequester {
    /// Returns those of the overloaded `backends` for which it is time to ask agents for an
    /// immediate report.
    pub(crate) fn due(&self, backends: &[BackendName]) -> Vec<BackendName> {
        let is_due = |name: &&BackendName| self.with(name, ReportRequests::is_due_for_throttle);
        backends.iter().filter(is_due).cloned().collect()
    }

    fn with<T>(
        &self,
        name: &BackendName,
        decide: impl FnOnce(&mut ReportRequests, Timestamp) -> T,
    ) -> T {
        let mut backends = self.backends.lock();
        let now = Timestamp::default() + self.start.elapsed();
        backends.retain(|_, asking| !asking.has_expired(now));
        decide(backends.entry(name.clone()).or_default(), now)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_backend_is_asked_about_again_after_its_time() {
        let asked = ReportRequester::default();
        let names = ["pay/east", "pay/west"].map(|name| BackendName::parse(name).expect("a name"));
        assert_eq!(asked.due(&names[..1]), names[..1]);
        assert_eq!(asked.due(&names), names[1..]);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(asked.due(&names).is_empty());
        tokio::time::advance(Duration::from_secs(4)).await;
        assert_eq!(asked.due(&names), names);
    }
}
