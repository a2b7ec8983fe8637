//! Describes and records the sharp changes in a service's status codes.
//!
//! Every replica finds the same changes. The replica that decides on ejections also writes them to
//! the journal and the event log. A restarted replica resumes the changes in the journal, because it
//! would otherwise learn the broken responses as normal.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use fleet_config::model::Service;
use fleet_rules::{
    BackendName, Timestamp,
    ids::ServiceName,
    incident::{ACCEPTED_AFTER, StatusChange},
    traffic::{Method, Table},
};
use prost::Message;
use rampmeter_api::{
    store::{ChangedStatus, ChangedStatuses},
    v1::EventKind,
};

use super::{
    causes::{Cause, Effect, percent},
    routes::{Key, Routes, name_route},
};
use crate::{
    decisions::DecisionContext,
    reporting::outages::describe::clock,
    state::{config::ActiveConfig, events, journal::Record},
};

/// The maximum number of one service's changes that are reported and recorded.
const MAX_CHANGES: usize = 8;

/// A route, a backend or an endpoint is named as the source of a status code if it has this many
/// times as many such responses as all the others.
const DOMINATES: f64 = 4.0;

/// No route is named as the source of a status code that has this share of the service's responses.
const NEARLY_ALL: f64 = 0.95;

/// The number of responses that the others need, to show that they are not affected.
const FEWEST_OTHERS: f64 = 20.0;

/// Endpoints are compared over at most this time. The first `SETTLED_AFTER` of a change is left out,
/// because its reports also hold older responses.
const COMPARED: Duration = Duration::from_secs(45);
const SETTLED_AFTER: Duration = Duration::from_secs(15);

/// A change on one route, or in the whole service.
pub(super) type Found = (Option<Key>, StatusChange);

impl Routes {
    /// Returns the ongoing changes, starting with those of the whole service.
    pub(super) fn changes(&self) -> Vec<Found> {
        let routes = self.routes.iter().flat_map(|(key, route)| {
            let changes = route.statuses.changes();
            changes.map(move |change| (Some(*key), change))
        });
        let all = self.statuses.changes().map(|change| (None, change));
        all.chain(routes).take(MAX_CHANGES).collect()
    }

    pub(super) fn resume(&mut self, record: &ChangedStatuses, now: Timestamp) {
        for one in &record.changes {
            let since = Timestamp::from_millis(one.since_ms);
            let change = StatusChange::new(one.status as u16, one.usual, one.share, since);
            let key = (one.route, Method::of(&one.method));
            match one.method.as_str() {
                "" => self.statuses.resume(change, now),
                _ => (self.routes.entry(key).or_default().statuses).resume(change, now),
            }
        }
    }
}

pub(super) fn stored(service: &str, changes: &[Found], now: Timestamp) -> ChangedStatuses {
    let mut record = ChangedStatuses::default();
    (record.service, record.time_ms) = (service.to_owned(), now.as_millis());
    for (key, change) in changes {
        let mut one = ChangedStatus::default();
        if let Some((route, method)) = key {
            (one.route, one.method) = (*route, method.as_str().to_owned());
        }
        (one.status, one.since_ms) = (change.status.into(), change.since.as_millis());
        (one.usual, one.share) = (change.usual, change.share);
        record.changes.push(one);
    }
    record
}

/// Brings the journal's record up to date, and returns the events that say what has changed in it.
pub(super) fn record(
    ctx: &DecisionContext,
    name: &ServiceName,
    changes: &[Found],
    causes: &[Cause],
) -> Vec<Bytes> {
    let next = stored(name.as_str(), changes, ctx.clock.now());
    let texts = {
        let table = &mut ctx.journal.lock().changed_statuses;
        let before = table.get(name.as_str()).cloned().unwrap_or_default();
        let identity = |one: &ChangedStatus| (one.route, one.method.clone(), one.status);
        if (before.changes.iter().map(identity)).eq(next.changes.iter().map(identity)) {
            return Vec::new();
        }
        let texts = news(&before, &next, causes);
        table.put(next);
        texts
    };
    let events = texts.into_iter().map(|summary| {
        tracing::info!(service = %name, "{summary}");
        let mut event = events::stamp(ctx, None, None).event(EventKind::StatusesChanged, summary);
        event.service = name.to_string();
        Bytes::from(event.encode_to_vec())
    });
    events.collect()
}

/// Describes each status code whose change has begun or ended, once for all of the service's routes.
pub(super) fn news(
    before: &ChangedStatuses,
    next: &ChangedStatuses,
    causes: &[Cause],
) -> Vec<String> {
    let [old, new] = [before, next].map(|record| {
        let changes = record.changes.iter();
        BTreeMap::from_iter(changes.map(|one| (one.status, Timestamp::from_millis(one.since_ms))))
    });
    let service = &next.service;
    let begun = new.keys().filter(|status| !old.contains_key(status));
    let begun = begun.filter_map(|status| causes.iter().find(|one| one.named.status == *status));
    let begun =
        begun.map(|one| format!("the responses of {service} changed: {}", one.named.summary));
    let ended = old.iter().filter(|(status, _)| !new.contains_key(status));
    let ended = ended.map(|(status, since)| {
        let response = response(*status as u16);
        if next.time().since(*since) >= ACCEPTED_AFTER {
            format!("clients of {service} have been getting {response} for an hour, which now counts as normal")
        } else {
            format!("clients of {service} no longer get {response} unusually often")
        }
    });
    begun.chain(ended).collect()
}

fn response(status: u16) -> String {
    match status {
        3 => "a redirect".to_owned(),
        4 => "a client error".to_owned(),
        _ => status.to_string(),
    }
}

/// Returns the changes to report. A route replaces the whole service if it explains the change.
pub(super) fn most_precise(changes: &[Found]) -> Vec<Found> {
    let explains = |route: &Found, service: &Found| {
        let (own, all) = (route.1.per_second, service.1.per_second);
        own >= DOMINATES * (all - own) && service.1.share < NEARLY_ALL
    };
    let kept = changes.iter().filter(|one| {
        let mut same = changes
            .iter()
            .filter(|other| other.1.status == one.1.status);
        let routes = Vec::from_iter(same.clone().filter(|other| other.0.is_some()));
        match (same.find(|other| other.0.is_none()), &routes[..]) {
            (None, _) => true,
            (Some(service), [route]) if explains(route, service) => one.0.is_some(),
            (Some(_), _) => one.0.is_none(),
        }
    });
    kept.copied().collect()
}

/// Where a status code comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Source {
    /// No endpoint has reported the code.
    Agents,
    Endpoint(BackendName, String),
    Backend(BackendName),
    Unknown,
}

/// One endpoint's responses with some status code, and all its responses.
pub(super) type Counted = (BackendName, String, [f64; 2]);

fn count(ctx: &DecisionContext, service: &Service, change: &StatusChange) -> Vec<Counted> {
    let now = ctx.clock.now();
    let from = (change.since + SETTLED_AFTER).clamp(now - COMPARED, now);
    let backends = service.backends.values().filter_map(|backend| {
        ctx.traffic.read(&backend.name, |table: &Table| {
            Vec::from_iter(table.endpoints().map(|(_, entry)| {
                let summary = entry.summary(from);
                let mut statuses = summary.statuses().iter();
                let same = statuses.find(|(status, _)| *status == change.status);
                let counts = [same.map_or(0, |one| one.1), summary.tally.requests()];
                let address = entry.address().map(|address| address.to_string());
                let address = address.unwrap_or_default();
                (backend.name.clone(), address, counts.map(f64::from))
            }))
        })
    });
    backends.flatten().collect()
}

pub(super) fn source(endpoints: &[Counted]) -> Source {
    let sum = |is_counted: &dyn Fn(&Counted) -> bool| {
        let counted = endpoints.iter().filter(|one| is_counted(one));
        counted.fold([0.0; 2], |sum, one| [sum[0] + one.2[0], sum[1] + one.2[1]])
    };
    let dominates = |is_own: &dyn Fn(&Counted) -> bool| {
        let ([bad, all], [other_bad, others]) = (sum(is_own), sum(&|one| !is_own(one)));
        others >= FEWEST_OTHERS
            && bad >= DOMINATES * other_bad
            && bad / all >= DOMINATES * other_bad / others
    };
    let worst = endpoints.iter().max_by(|a, b| a.2[0].total_cmp(&b.2[0]));
    let Some((backend, address, _)) = worst.filter(|worst| worst.2[0] > 0.0) else {
        return Source::Agents;
    };
    let has_siblings = endpoints.iter().filter(|one| one.0 == *backend).count() > 1;
    if has_siblings && dominates(&|one| one.0 == *backend && one.1 == *address) {
        Source::Endpoint(backend.clone(), address.clone())
    } else if dominates(&|one| one.0 == *backend) {
        Source::Backend(backend.clone())
    } else {
        Source::Unknown
    }
}

pub(super) fn causes(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    (name, service): (&ServiceName, &Service),
    changes: &[Found],
) -> Vec<Cause> {
    let now = ctx.clock.now();
    let causes = most_precise(changes).into_iter().map(|(key, change)| {
        let mut cause = Cause {
            effect: Effect::Severe,
            uncounted: change.per_second,
            ..Cause::default()
        };
        let requests = key.map_or("requests".into(), |key| name_route(&mut cause, fleet, key));
        let (share, usual) = (percent(change.share), percent(change.usual));
        cause.headline = format!("{share} of {requests} get {}", response(change.status));
        cause.named.status = change.status.into();
        cause.named.summary = format!(
            "{}, compared with {usual} before {}",
            cause.headline,
            clock(change.since, now)
        );
        cause.mitigation = format!(
            "Rampmeter does not act on such responses, because clients can cause them. If the change \
             lasts, it counts as normal from {}.",
            clock(change.since + ACCEPTED_AFTER, now)
        );
        // A single digit stands for codes that the endpoints' statistics may list differently.
        let counted = (change.status >= 100).then(|| count(ctx, service, &change));
        let source = counted.map_or(Source::Unknown, |counted| source(&counted));
        advise(&mut cause, name, source);
        cause
    });
    causes.collect()
}

fn advise(cause: &mut Cause, service: &ServiceName, source: Source) {
    let location = match source {
        Source::Agents => {
            cause.advice = format!(
                "Check the redirects and access rules of {service} in the fleet file, because no endpoint is known to send these responses"
            );
            return;
        }
        Source::Endpoint(backend, address) => {
            cause.named.summary += &format!(", mostly from endpoint {address} of {backend}");
            (cause.named.backend, cause.named.endpoint) = (backend.to_string(), address.clone());
            address
        }
        Source::Backend(backend) => {
            cause.named.summary += &format!(", mostly from {backend}");
            cause.named.backend = backend.to_string();
            backend.to_string()
        }
        Source::Unknown => service.to_string(),
    };
    let also = match cause.named.status {
        3 | 300..=399 => ", and whether clients are in a redirect loop",
        401 | 403 => ", and its keys or identity provider",
        _ => "",
    };
    cause.advice = format!(
        "Check the latest deployment of {location}{also}; `rampctl routes {service}` shows the status codes"
    );
}
