//! Counts diversions: requests that this replica's agents reroute or reject on their own, outside
//! the failover plan. Counts are kept per backend, reason and POP.
//!
//! The counts are only shown to operators. No decision depends on them, so an agent that reports
//! false values cannot move traffic. An agent can report only on configured backends, for its own
//! POP, and up to a bounded rate.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use fleet_rules::{AgentId, BackendName, PopId, Timestamp};
use parking_lot::Mutex;
use rampmeter_api::v1;

use super::{Intake, SPAN, seconds};
use crate::store::DiversionView;

/// The maximum number of rerouted or rejected requests that one agent may report per second for one
/// backend and reason. It equals the limit on reported request outcomes.
pub(super) const SECOND_LIMIT: u64 = 1_000_000;

/// The maximum number of rates of rerouted and rejected requests (one per backend, reason and POP)
/// that this replica shares with other replicas. The highest rates are shared, and take at most 300
/// KiB.
const MAX_SHARED: usize = 2000;

/// Counts of the requests that agents reroute or reject outside the failover plan, for all
/// backends.
#[derive(Debug, Default)]
pub(crate) struct Diversions {
    own: Mutex<HashMap<BackendName, Groups>>,
    /// The other replicas' rates.
    others: Mutex<Vec<DiversionView>>,
}

type Groups = BTreeMap<(v1::DiversionReason, PopId), Group>;

/// The counts of one backend's requests that the agents of one POP reroute or reject for one
/// reason. Running totals are kept, so that computing the rates does not have to visit thousands of
/// agents.
#[derive(Debug, Default)]
struct Group {
    /// For each agent, the Unix time in seconds of its last report, and the number of requests that
    /// it reported in that second. Used to cap implausible counts.
    agents: HashMap<AgentId, (u64, u64)>,
    /// The number of rerouted and rejected requests in each second, including those of agents that
    /// have since disconnected.
    counts: BTreeMap<u64, [f64; 2]>,
    /// The Unix time, in seconds, at which expired counts were last removed.
    pruned: u64,
}

impl Diversions {
    /// Records one agent's report of the requests that it rerouted or rejected on its own. `now` is
    /// when the report arrived.
    pub(crate) fn record(
        &self,
        agent: &AgentId,
        pop: &PopId,
        report: &v1::DiversionsReport,
        known: impl Fn(&BackendName) -> bool,
        now: Timestamp,
    ) -> Intake {
        let mut intake = Intake::default();
        let covers = Duration::from_millis(report.covers_ms.into());
        let mut backends = self.own.lock();
        for wire in report
            .diversions
            .iter()
            .filter(|w| w.moved > 0 || w.refused > 0)
        {
            let text = &wire.backend;
            let Some(name) = BackendName::parse(text).ok().filter(&known) else {
                intake.unknown.note(|| text.chars().take(80).collect());
                continue;
            };
            let groups = backends.entry(name).or_default();
            // A newer agent may report a reason for rerouting or rejecting that this control plane
            // does not know. All such reasons are counted as `Unspecified`.
            let group = groups.entry((wire.reason(), pop.clone())).or_default();
            let said = [wire.moved, wire.refused];
            let kept = group.limit(agent, said, now);
            if kept != said {
                let words = || {
                    format!(
                        "{text}: the counts of moved and rejected requests {said:?} were capped at \
                     {kept:?}"
                    )
                };
                intake.cut.note(words);
            }
            group.add(kept, covers, now);
        }
        intake
    }

    /// Returns the rerouted and rejected request rates of this replica's agents over the last
    /// [`SPAN`], busiest first, and discards older data.
    pub(crate) fn own(&self, now: Timestamp) -> Vec<DiversionView> {
        let mut views = Vec::new();
        self.own.lock().retain(|name, groups| {
            views.extend(view(name, groups, now));
            !groups.is_empty()
        });
        views.sort_by_key(|view| std::cmp::Reverse(view.total_milli()));
        views.truncate(MAX_SHARED);
        views
    }

    /// Replaces the other replicas' rates.
    pub(crate) fn set_others(&self, views: Vec<DiversionView>) {
        *self.others.lock() = views;
    }

    /// Returns the rerouted and rejected request rates of one backend, from all replicas.
    pub(crate) fn of(&self, name: &BackendName, now: Timestamp) -> Vec<DiversionView> {
        let own = self
            .own
            .lock()
            .get_mut(name)
            .map(|groups| view(name, groups, now));
        let mut views = own.unwrap_or_default();
        let others = self.others.lock();
        views.extend(others.iter().filter(|view| view.backend == *name).cloned());
        views
    }

    /// Returns the rerouted and rejected request rates of all backends, from all replicas.
    pub(crate) fn all(&self, now: Timestamp) -> Vec<DiversionView> {
        let mut views = self.own(now);
        views.extend_from_slice(&self.others.lock());
        views
    }

    /// Returns the requests per second that the agents of all replicas reroute away from a backend.
    pub(crate) fn moved(&self, name: &BackendName, now: Timestamp) -> f64 {
        let views = self.of(name, now);
        views
            .iter()
            .map(|view| view.moved_milli as f64 / 1000.0)
            .sum()
    }

    /// Returns the requests per second to a backend that agents reject because of a limit set in
    /// the fleet file.
    pub(crate) fn refused_at_limit(&self, name: &BackendName, now: Timestamp) -> f64 {
        let views = self.of(name, now).into_iter();
        views
            .filter(|view| view.reason == v1::DiversionReason::Limit)
            .map(|view| view.refused_milli as f64 / 1000.0)
            .sum()
    }

    /// Removes a disconnected agent from the number of agents that reroute or reject requests,
    /// because another replica may count that agent from now on.
    pub(super) fn forget(&self, agent: &AgentId) {
        for group in self.own.lock().values_mut().flat_map(Groups::values_mut) {
            group.agents.remove(agent);
        }
    }

    /// Drops backends that are no longer configured.
    pub(super) fn retain(&self, keep: impl Fn(&BackendName) -> bool) {
        self.own.lock().retain(|name, _| keep(name));
    }
}

/// Returns a backend's rates of rerouted and rejected requests, with one entry per reason and POP.
/// Entries for which no agent reports any more are removed from `groups`.
fn view(name: &BackendName, groups: &mut Groups, now: Timestamp) -> Vec<DiversionView> {
    groups.retain(|_, group| {
        group.prune(now);
        !group.agents.is_empty()
    });
    let groups = groups.iter();
    groups
        .map(|((reason, pop), group)| group.view(name, *reason, pop))
        .collect()
}

impl Group {
    /// Caps an agent's reported counts at what remains of its [`SECOND_LIMIT`] for the current
    /// second.
    fn limit(&mut self, agent: &AgentId, said: [u64; 2], now: Timestamp) -> [u64; 2] {
        let (second, claimed) = self.agents.entry(agent.clone()).or_default();
        if *second != seconds(now) {
            *second = seconds(now);
            *claimed = 0;
        }
        said.map(|count| {
            let kept = count.min(SECOND_LIMIT - *claimed);
            *claimed += kept;
            kept
        })
    }

    /// Spreads a report's counts evenly over the seconds that the report covers.
    fn add(&mut self, counts: [u64; 2], covers: Duration, now: Timestamp) {
        self.prune(now);
        let parts = covers.as_secs().clamp(1, SPAN.as_secs());
        for ago in 0..parts {
            let sums = self.counts.entry(seconds(now).saturating_sub(ago));
            for (sum, count) in sums.or_default().iter_mut().zip(counts) {
                *sum += count as f64 / parts as f64;
            }
        }
    }

    fn prune(&mut self, now: Timestamp) {
        let now = seconds(now);
        if std::mem::replace(&mut self.pruned, now) == now {
            return;
        }
        // Use the absolute difference, because the clock may have jumped backwards.
        let is_recent = |second: u64| second.abs_diff(now) < SPAN.as_secs();
        self.agents.retain(|_, (second, _)| is_recent(*second));
        self.counts.retain(|second, _| is_recent(*second));
    }

    fn view(&self, name: &BackendName, reason: v1::DiversionReason, pop: &PopId) -> DiversionView {
        let [moved_milli, refused_milli] = [0, 1].map(|at| {
            let count: f64 = self.counts.values().map(|counts| counts[at]).sum();
            (count * 1000.0 / SPAN.as_secs_f64()).round() as u64
        });
        DiversionView {
            backend: name.clone(),
            reason,
            pop: pop.clone(),
            agents: u32::try_from(self.agents.len()).unwrap_or(u32::MAX),
            moved_milli,
            refused_milli,
        }
    }
}

#[cfg(test)]
mod tests;
