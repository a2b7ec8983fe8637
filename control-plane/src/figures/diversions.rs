//! Requests that this replica's agents move or refuse apart from the plan, by backend, reason and
//! POP. They are figures for people: no decision reads them, so an agent that lies here moves no
//! traffic. It can name only configured backends, its own POP, and a bounded rate.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use breaker_core::{AgentId, BackendName, PopId, Timestamp};
use rampmeter_api::v1;

use super::{Intake, SPAN, seconds};
use crate::store::{DiversionView, REPLICA_TTL};

/// Most requests that one agent may report in one second for one backend and reason: as many as it
/// may report outcomes of.
pub(super) const SECOND_LIMIT: u64 = 1_000_000;

/// Most entries that other replicas are told, the busiest: 300 KiB at worst.
const MAX_SHARED: usize = 2000;

/// The diversions of all backends.
#[derive(Debug, Default)]
pub(crate) struct Diversions {
    own: Mutex<HashMap<BackendName, Groups>>,
    /// Those of other replicas, and when they were read.
    others: Mutex<(Timestamp, Vec<DiversionView>)>,
}

type Groups = BTreeMap<(v1::DiversionReason, PopId), Group>;

/// The agents of one POP that divert a backend's requests for one reason. It keeps sums, so that a
/// view need not look at each of thousands.
#[derive(Debug, Default)]
struct Group {
    /// The second of each agent's last report, and the requests that it reported in that second.
    agents: HashMap<AgentId, (u64, u64)>,
    /// Moved and refused requests by the second, of agents that have left as well.
    counts: BTreeMap<u64, [f64; 2]>,
    /// The second in which old figures were last dropped.
    pruned: u64,
}

impl Diversions {
    /// Takes in one agent's report, received at `now`.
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
        let mut backends = self.lock();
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
            // All reasons of newer agents count as one, `Unspecified`.
            let group = groups.entry((wire.reason(), pop.clone())).or_default();
            let said = [wire.moved, wire.refused];
            let kept = group.limit(agent, said, now);
            if kept != said {
                let words = || format!("{text}: moved, refused {said:?} cut to {kept:?}");
                intake.cut.note(words);
            }
            group.add(kept, covers, now);
        }
        intake
    }

    /// Those of this replica's agents over the last [`SPAN`], the busiest first. Forgets older ones.
    pub(crate) fn own(&self, now: Timestamp) -> Vec<DiversionView> {
        let mut views = Vec::new();
        self.lock().retain(|name, groups| {
            views.extend(view(name, groups, now));
            !groups.is_empty()
        });
        views.sort_by_key(|view| std::cmp::Reverse(view.total_milli()));
        views.truncate(MAX_SHARED);
        views
    }

    /// Keeps those of other replicas, for as long as the store would.
    pub(crate) fn set_others(&self, views: Vec<DiversionView>, now: Timestamp) {
        *self.others.lock().unwrap_or_else(PoisonError::into_inner) = (now, views);
    }

    /// One backend's, over all replicas.
    pub(crate) fn of(&self, name: &BackendName, now: Timestamp) -> Vec<DiversionView> {
        let own = self
            .lock()
            .get_mut(name)
            .map(|groups| view(name, groups, now));
        let mut views = own.unwrap_or_default();
        let (read, others) = &*self.others.lock().unwrap_or_else(PoisonError::into_inner);
        if now.since(*read) <= REPLICA_TTL {
            views.extend(others.iter().filter(|view| view.backend == *name).cloned());
        }
        views
    }

    /// Requests a second that agents of all replicas move away from a backend.
    pub(crate) fn moved(&self, name: &BackendName, now: Timestamp) -> f64 {
        let views = self.of(name, now);
        views
            .iter()
            .map(|view| view.moved_milli as f64 / 1000.0)
            .sum()
    }

    /// Requests a second that they refuse at a limit of the fleet file.
    pub(crate) fn refused_at_limit(&self, name: &BackendName, now: Timestamp) -> f64 {
        let views = self.of(name, now).into_iter();
        views
            .filter(|view| view.reason == v1::DiversionReason::Limit)
            .map(|view| view.refused_milli as f64 / 1000.0)
            .sum()
    }

    /// An agent has left: it may count at another replica from now on.
    pub(super) fn forget(&self, agent: &AgentId) {
        for group in self.lock().values_mut().flat_map(Groups::values_mut) {
            group.agents.remove(agent);
        }
    }

    /// Drops backends that are no longer configured.
    pub(super) fn retain(&self, keep: impl Fn(&BackendName) -> bool) {
        self.lock().retain(|name, _| keep(name));
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<BackendName, Groups>> {
        self.own.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A backend's groups that still have agents; drops the others.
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
    /// Cuts an agent's counts to what is left of its [`SECOND_LIMIT`].
    fn limit(&mut self, agent: &AgentId, said: [u64; 2], now: Timestamp) -> [u64; 2] {
        let (second, claimed) = self.agents.entry(agent.clone()).or_default();
        if *second != seconds(now) {
            (*second, *claimed) = (seconds(now), 0);
        }
        said.map(|count| {
            let kept = count.min(SECOND_LIMIT - *claimed);
            *claimed += kept;
            kept
        })
    }

    /// Spreads counts over the seconds that their report covers.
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
        // The clock may have jumped back.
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
