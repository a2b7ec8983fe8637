//! Converts the sampled outcomes from which the fleet finds failing kinds of request.

use fleet_rules::kinds::{End, Outcome};

use crate::v1::{self, TracedEnd};

/// The maximum number of sampled outcomes in one report.
pub const MAX_TRACED: usize = 128;

const ENDS: [(TracedEnd, End); 5] = [
    (TracedEnd::Served, End::Served),
    (TracedEnd::Troubled, End::Troubled),
    (TracedEnd::Failed, End::Failed),
    (TracedEnd::MovedUrl, End::MovedUrl),
    (TracedEnd::MovedGroup, End::MovedGroup),
];

/// Builds the report of a backend's sampled outcomes.
pub fn report(backend: &str, outcomes: &[Outcome]) -> v1::AttemptsReport {
    let traced = outcomes.iter().filter_map(|outcome| {
        let (end, _) = ENDS.iter().find(|(_, end)| *end == outcome.end)?;
        Some(v1::TracedRequest {
            url: outcome.url,
            group: outcome.group,
            endpoint: outcome.endpoint,
            client: outcome.client,
            end: (*end).into(),
        })
    });
    v1::AttemptsReport {
        backend: backend.to_owned(),
        urgent: outcomes.iter().any(|outcome| outcome.end.is_failure()),
        traced: traced.collect(),
        ..Default::default()
    }
}

/// Reads the sampled outcomes in a report from the agent whose name has the hash `agent`.
pub fn outcomes(report: &v1::AttemptsReport, agent: u64) -> impl Iterator<Item = Outcome> {
    report
        .traced
        .iter()
        .take(MAX_TRACED)
        .filter_map(move |wire| {
            let (_, end) = ENDS.iter().find(|(end, _)| *end == wire.end())?;
            Some(Outcome {
                url: wire.url,
                group: wire.group,
                endpoint: wire.endpoint,
                agent,
                client: wire.client,
                end: *end,
            })
        })
}
