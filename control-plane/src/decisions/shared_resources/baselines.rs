//! Learns each backend's normal latency from samples of all agents' responses, and hands the
//! baselines to the agents that use the backend.
//!
//! Replicas forward the samples to each other, so each learns from the whole fleet. They also pass
//! on their baselines, so that a replica that starts during a slowdown knows what is normal.

use std::{collections::BTreeMap, ops::Bound, time::Duration};

use fleet_config::model::Fleet;
use fleet_rules::{BackendName, PopId, Timestamp, latency::Learner, shed::ShedKey};
use prost::Message;
use rampmeter_api::v1;

/// The interval between two snapshots for the other replicas.
const SHARED_EVERY: Duration = Duration::from_secs(2);

/// The bytes of reports in a snapshot. The backends get equal parts, and each gets at least one report.
const MAX_FORWARDED: usize = 8 * 1024;

/// The bytes of baselines after which a snapshot is full. The backends take turns.
const MAX_PASSED_ON: usize = 16 * 1024;

/// How often a backend's baselines are checked for changes.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The minimum interval between two versions of a backend's baselines, unless their number has
/// grown by more than one part in `GROWTH`. Every version is sent to every agent of the backend.
const VERSION_LASTS: Duration = Duration::from_secs(60);
const GROWTH: usize = 8;

/// How long after first hearing of a backend a replica accepts agents' own baselines for it.
const ADOPTS_FOR: Duration = Duration::from_secs(60);

/// The fleet's baselines, as this replica knows them.
#[derive(Debug, Default)]
pub(super) struct Baselines {
    backends: BTreeMap<BackendName, Backend>,
    unforwarded: Vec<v1::LatencyReport>,
    /// When the last snapshot was made.
    shared_at: Timestamp,
    /// The last backend whose baselines were in a snapshot.
    passed_on: Option<BackendName>,
}

#[derive(Debug)]
struct Backend {
    learner: Learner,
    created: Timestamp,
    published: v1::Baselines,
    published_at: Timestamp,
    check_at: Timestamp,
    /// The size of the backend's reports in the next snapshot.
    unforwarded_bytes: usize,
}

impl Backend {
    fn learn(&mut self, pop: &PopId, report: &v1::LatencyReport, factor: f32, now: Timestamp) {
        for response in report.responses() {
            self.learner.add_from(pop, &response, factor, now);
        }
    }

    /// Returns the baselines for agents, which change only if the learner's have changed notably.
    fn published(&mut self, now: Timestamp) -> &v1::Baselines {
        if now < self.check_at && self.published.version != 0 {
            return &self.published;
        }
        self.check_at = now + CHECK_EVERY;
        let (old, new) = (self.published.list(), self.learner.baselines());
        let has_grown = new.len() > old.len() + old.len() / GROWTH;
        let mut pairs = old.iter().zip(&new);
        let differs = old.len() != new.len()
            || pairs.any(|(old, new)| old.0 != new.0 || old.1.differs_from(new.1));
        if has_grown || (differs && now.since(self.published_at) >= VERSION_LASTS) {
            let mut wire = v1::Baselines::of(&new);
            wire.version = (ShedKey::of(&wire.encode_to_vec()).bits() as u32).max(1);
            wire.backend = std::mem::take(&mut self.published.backend);
            (self.published, self.published_at) = (wire, now);
        }
        &self.published
    }
}

impl Baselines {
    /// Returns a configured backend's state, and its `slow_call_factor`.
    fn backend(
        &mut self,
        fleet: &Fleet,
        name: &str,
        now: Timestamp,
    ) -> Option<(&mut Backend, f32)> {
        let name = BackendName::parse(name).ok()?;
        fleet.backend(&name)?;
        let factor = fleet.service(name.service()).breaker.slow_call_factor;
        let backend = self.backends.entry(name).or_insert_with_key(|name| {
            let published = v1::Baselines {
                backend: name.to_string(),
                ..Default::default()
            };
            Backend {
                learner: Learner::default(),
                created: now,
                published,
                published_at: now,
                check_at: now,
                unforwarded_bytes: 0,
            }
        });
        Some((backend, factor as f32))
    }

    /// Learns from an agent's report. Returns the baselines if the agent has another version.
    pub(super) fn record(
        &mut self,
        fleet: &Fleet,
        pop: &PopId,
        report: &v1::LatencyReport,
        now: Timestamp,
    ) -> Option<v1::Baselines> {
        let room = MAX_FORWARDED.div_ceil(self.backends.len().max(1));
        let (backend, factor) = self.backend(fleet, &report.backend, now)?;
        if let Some(learned) = &report.learned
            && now.since(backend.created) < ADOPTS_FOR
        {
            backend.learner.adopt(&learned.list(), now);
        }
        backend.learn(pop, report, factor, now);
        let published = backend.published(now);
        let news = (published.version != report.version).then(|| published.clone());
        if backend.unforwarded_bytes < room && !report.latencies.is_empty() {
            let mut forwarded = v1::LatencyReport::default();
            forwarded.backend.clone_from(&report.backend);
            forwarded.pop = pop.to_string();
            report.responses().for_each(|one| forwarded.push(one));
            backend.unforwarded_bytes += forwarded.encoded_len();
            self.unforwarded.push(forwarded);
        }
        news
    }

    /// Returns an encoded snapshot for the other replicas, which is empty unless one is due. Forgets removed
    /// backends.
    pub(super) fn take_unforwarded(&mut self, fleet: &Fleet, now: Timestamp) -> Vec<u8> {
        if now.since(self.shared_at) < SHARED_EVERY {
            return Vec::new();
        }
        self.shared_at = now;
        self.backends.retain(|name, backend| {
            backend.unforwarded_bytes = 0;
            fleet.backend(name).is_some()
        });
        let snapshot = v1::LatencySnapshot {
            reports: std::mem::take(&mut self.unforwarded),
            baselines: self.next_to_pass_on(now),
        };
        snapshot.encode_to_vec()
    }

    fn next_to_pass_on(&mut self, now: Timestamp) -> Vec<v1::Baselines> {
        let after = self.passed_on.take();
        let rest = (
            after.map_or(Bound::Unbounded, Bound::Excluded),
            Bound::Unbounded,
        );
        let (mut list, mut bytes) = (Vec::new(), 0);
        for (name, backend) in self.backends.range_mut(rest) {
            let published = backend.published(now);
            if published.version != 0 {
                bytes += published.encoded_len();
                list.push(published.clone());
            }
            if bytes >= MAX_PASSED_ON {
                self.passed_on = Some(name.clone());
                break;
            }
        }
        list
    }

    /// Learns from another replica's encoded snapshot.
    pub(super) fn learn(&mut self, fleet: &Fleet, snapshot: &[u8], now: Timestamp) {
        let snapshot = v1::LatencySnapshot::decode(snapshot).unwrap_or_default();
        for baselines in &snapshot.baselines {
            if let Some((backend, _)) = self.backend(fleet, &baselines.backend, now) {
                backend.learner.adopt(&baselines.list(), now);
            }
        }
        for report in &snapshot.reports {
            if let Ok(pop) = PopId::new(&report.pop)
                && let Some((backend, factor)) = self.backend(fleet, &report.backend, now)
            {
                backend.learn(&pop, report, factor, now);
            }
        }
    }
}

#[cfg(test)]
mod tests;
