//! Sends each agent its share of one backend's concurrency limit.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use fleet_rules::{
    BackendName, Timestamp,
    backpressure::{Cap, DemandTracker, Grant},
    reporting::CALM,
};
use rampmeter_api::v1;

use super::pool::Pool;
use crate::{aggregation::snapshots::Snapshots, state::sessions::Session};

/// An agent's share of a concurrency limit is sent again only if one of its values has changed by
/// more than this fraction.
const CHANGED: f64 = 0.05;

/// What was last sent to each agent, keyed by session number.
#[derive(Debug, Default)]
pub(super) struct Grants(BTreeMap<u64, Granted>);

#[derive(Debug, Clone, Copy)]
struct Granted {
    share: Option<Grant>,
    replaces_throttle: bool,
    cap: Option<Cap>,
    at: Timestamp,
}

impl Pool {
    /// Sends each agent its share of the backend's concurrency limit, if that share has changed.
    /// Agents that are currently idle also get a share, because together they may receive most of
    /// the requests.
    pub(super) fn grant(
        &mut self,
        snapshots: &Snapshots,
        name: &BackendName,
        sessions: &[Arc<Session>],
        now: Timestamp,
    ) {
        let live = BTreeSet::from_iter(sessions.iter().map(|session| session.number));
        self.users.0.retain(|number, _| live.contains(number));
        let is_metered = snapshots
            .get(name)
            .is_some_and(|seen| seen.breaker.is_metered_for_slowness());
        let replaces_throttle = is_metered || self.limit.is_some_and(|limit| limit.share < 1.0);
        let mut before = std::mem::take(&mut self.grants.0);
        let idle = DemandTracker::default();
        for session in sessions {
            let user = self.users.0.get(&session.number);
            let grant = self
                .limit
                .map(|limit| limit.grant(user.map_or(&idle, |user| &user.meter)));
            let stands = |last: &Granted| {
                let may_lag = user.is_none() && now.since(last.at) < CALM;
                let same_share = match (last.share, grant) {
                    (Some(last), Some(grant)) => may_lag || is_alike(&last, &grant),
                    (last, grant) => last == grant,
                };
                let [was, is] = [last.cap, self.cap].map(Option::unwrap_or_default);
                let same_cap = was.key == is.key
                    && (was.admitted - is.admitted).abs() <= CHANGED * was.admitted;
                last.replaces_throttle == replaces_throttle && same_share && same_cap
            };
            let last = before.remove(&session.number).filter(stands);
            if last.is_none() {
                let mut wire = grant.map(v1::LimitGrant::from).unwrap_or_default();
                wire.backend = name.to_string();
                wire.replaces_throttle = replaces_throttle;
                if let Some(cap) = self.cap {
                    (wire.capped_key, wire.capped_admitted) = (cap.key, cap.admitted as f32);
                }
                session.allowances.put_limit(Some(wire));
            }
            let sent = Granted {
                share: grant,
                replaces_throttle,
                cap: self.cap,
                at: now,
            };
            if self.is_restricted() {
                self.grants.0.insert(session.number, last.unwrap_or(sent));
            }
        }
    }
}

fn is_alike(a: &Grant, b: &Grant) -> bool {
    let figures = |grant: &Grant| {
        [
            grant.places,
            grant.probes,
            grant.latency,
            grant.client_timeout.unwrap_or(0.0),
        ]
        .into_iter()
        .chain(grant.chance)
        .chain(grant.served)
        .chain(grant.rejected)
    };
    figures(a)
        .zip(figures(b))
        .all(|(a, b)| (a - b).abs() <= CHANGED * a.max(CHANGED) && (a == 1.0) == (b == 1.0))
}
