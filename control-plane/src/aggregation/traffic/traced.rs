//! Buffers the agents' failure counts and sampled outcomes, until the task that looks for failing
//! kinds of request takes them.

use std::collections::{BTreeMap, BTreeSet};

use fleet_rules::{BackendName, kinds::Outcome};
use rampmeter_api::{convert::kinds, v1};

/// The maximum number of outcomes that wait for one backend. Further ones are dropped, good and bad
/// alike.
const MAX_OUTCOMES: usize = 4096;

/// The maximum number of suspects that wait for one backend.
const MAX_SUSPECTS: usize = 8;

/// What has arrived for one backend.
#[derive(Debug, Default)]
pub(crate) struct Traced {
    pub(crate) failures: u32,
    pub(crate) outcomes: Vec<Outcome>,
    /// The groups of the requests that broke one connection after another.
    pub(crate) suspects: BTreeSet<u32>,
}

/// Adds a report from the agent whose name has the hash `agent`.
pub(super) fn add(
    all: &mut BTreeMap<BackendName, Traced>,
    name: &BackendName,
    agent: u64,
    report: &v1::AttemptsReport,
) {
    let endpoints = report.rows.iter().filter(|row| row.method == 0);
    let failures = endpoints.fold(0, |sum, row| row.failed.saturating_add(sum));
    if failures > 0 || !report.traced.is_empty() || !report.suspects.is_empty() {
        let traced = all.entry(name.clone()).or_default();
        traced.failures = traced.failures.saturating_add(failures);
        let room = MAX_SUSPECTS - traced.suspects.len();
        traced.suspects.extend(report.suspects.iter().take(room));
        let room = MAX_OUTCOMES - traced.outcomes.len();
        traced
            .outcomes
            .extend(kinds::outcomes(report, agent).take(room));
    }
}
