//! Records an event when agents have given up on a request that broke one connection after another,
//! because such a request may crash endpoints.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{BackendName, Timestamp};
use rampmeter_api::v1;

use crate::{
    aggregation::traffic::traced::Traced,
    decisions::DecisionContext,
    state::{config::ActiveConfig, events},
};

/// Each method and route gets one event in this time, and a backend gets at most `MAX_EVENTS`. A
/// region that breaks all connections makes every request a suspect.
const RECORDED_EVERY: Duration = Duration::from_secs(60);
const MAX_EVENTS: usize = 4;

/// The groups of requests that each backend has recently had an event about, with the event's time.
#[derive(Debug, Default)]
pub(super) struct Suspects(BTreeMap<BackendName, BTreeMap<u32, Timestamp>>);

impl Suspects {
    /// Returns the suspects in `traced` that need an event.
    pub(super) fn take_new(
        &mut self,
        traced: &BTreeMap<BackendName, Traced>,
        now: Timestamp,
    ) -> Vec<(BackendName, u32)> {
        self.0.retain(|_, groups| {
            groups.retain(|_, at| now.since(*at) < RECORDED_EVERY);
            !groups.is_empty()
        });
        let mut new = Vec::new();
        for (name, traced) in traced {
            for group in &traced.suspects {
                let known = self.0.entry(name.clone()).or_default();
                if known.len() < MAX_EVENTS && !known.contains_key(group) {
                    known.insert(*group, now);
                    new.push((name.clone(), *group));
                }
            }
        }
        new
    }
}

/// Logs each suspect, and records its event on one replica.
pub(super) async fn record(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    suspects: Vec<(BackendName, u32)>,
) {
    for (name, group) in suspects {
        let requests = fleet.requests_in(group);
        let summary = format!(
            "one of the {} broke a connection to {name} each time that it was sent, and was not \
             sent again; if endpoints crashed, the agents' access logs have the path that may be the cause",
            requests.as_deref().unwrap_or("requests")
        );
        tracing::warn!(backend = %name, "{summary}");
        if ctx.ejections.leads(ctx.clock.now()) {
            let event = events::of_backend(ctx, &name, v1::EventKind::SuspectRequest, summary);
            events::append(ctx, name, vec![event]).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_gets_one_event_a_minute_and_a_backend_only_a_few() {
        let mut suspects = Suspects::default();
        let mut new = |groups: &[u32], ms| {
            let traced = Traced {
                suspects: groups.iter().copied().collect(),
                ..Traced::default()
            };
            let traced = [(BackendName::parse("pay/east").unwrap(), traced)].into();
            let new = suspects.take_new(&traced, Timestamp::from_millis(ms));
            Vec::from_iter(new.into_iter().map(|(_, group)| group))
        };
        assert_eq!(new(&[1], 0), [1]);
        assert_eq!(new(&[1, 2, 3, 4, 5], 59_999), [2, 3, 4]);
        assert_eq!(new(&[1, 2], 60_000), [1]);
    }
}
