//! Adds up the whole fleet's statistics by endpoint, and by route and method.
//!
//! Each replica passes its agents' reports on to the other replicas, which read them like those of
//! their own agents. All replicas therefore have the same tables. Replicas of older versions
//! contribute nothing, so a missing entry means unknown, not healthy.

pub(crate) mod calls;
pub(crate) mod priorities;
mod totals;
pub(crate) mod traced;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use fleet_rules::{
    AgentId, BackendName, PopId, Timestamp,
    shed::ShedKey,
    traffic::{MAX_SUBJECTS, Subject, Table},
};
use parking_lot::Mutex;
use prost::Message;
use rampmeter_api::{convert::attempts, v1};
use tokio::sync::Notify;

pub(crate) use self::totals::Total;
use self::{
    calls::Calls,
    priorities::{Outcomes, Priorities},
    totals::Totals,
    traced::Traced,
};
use crate::state::config::ActiveConfig;

/// The interval at which old statistics are dropped.
const EXPIRED_EVERY: Duration = Duration::from_secs(10);

/// How long replicas exchange reports quickly after an urgent one.
const URGENT_FOR: Duration = Duration::from_secs(2);

/// The most bytes of reports that wait for the next exchange with the other replicas. Reports that are not
/// urgent may use only half, so that faults still find room.
const MAX_UNFORWARDED: usize = 8 << 20;

/// The recent statistics of all backends.
#[derive(Debug, Default)]
pub(crate) struct FleetTraffic {
    state: Mutex<State>,
    news: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The attempts at each backend's endpoints.
    tables: BTreeMap<BackendName, Table>,
    /// The responses that clients got on each service's routes.
    services: BTreeMap<String, Table>,
    /// The backends with urgent reports that [`FleetTraffic::take_changed`] has not returned yet.
    changed: BTreeSet<BackendName>,
    calls: Calls,
    priorities: Priorities,
    /// The reports for the other replicas, or `None` if there was no other replica at the last exchange.
    unforwarded: Option<Unforwarded>,
    totals: Totals,
    traced: BTreeMap<BackendName, Traced>,
    urgent_until: Timestamp,
    expired: Timestamp,
}

/// The reports that have arrived since the last exchange with the other replicas.
#[derive(Debug, Default)]
pub(crate) struct Unforwarded {
    /// The encoded `ForwardedAttempts`.
    pub(crate) reports: Vec<Vec<u8>>,
    /// The number of reports that found no room.
    pub(crate) dropped: u64,
    bytes: usize,
}

impl Unforwarded {
    fn push(&mut self, origin: Origin<'_>, report: v1::AttemptsReport) {
        if self.bytes >= MAX_UNFORWARDED / if report.urgent { 1 } else { 2 } {
            self.dropped += 1;
            return;
        }
        let forwarded = v1::ForwardedAttempts {
            pop: origin.pop.as_str().to_owned(),
            agent: origin.agent,
            time_ms: origin.at.as_millis(),
            report: Some(report),
        };
        let encoded = forwarded.encode_to_vec();
        self.bytes += encoded.len();
        self.reports.push(encoded);
    }
}

/// Who sent a report, and when it arrived.
#[derive(Debug, Clone, Copy)]
struct Origin<'a> {
    pop: &'a PopId,
    agent: u64,
    at: Timestamp,
}

impl FleetTraffic {
    /// Adds the reports of one of this replica's agents. Returns whether they are the first urgent
    /// ones for a while, which the other replicas should get early.
    pub(crate) fn record(
        &self,
        fleet: &ActiveConfig,
        (agent, pop): (&AgentId, &PopId),
        reports: Vec<v1::AttemptsReport>,
        now: Timestamp,
    ) -> bool {
        let origin = Origin {
            pop,
            agent: ShedKey::of(agent.as_str().as_bytes()).bits(),
            at: now,
        };
        let mut state = self.state.lock();
        let was_urgent = now < state.urgent_until;
        for report in reports {
            if self.add(&mut state, fleet, origin, &report)
                && let Some(unforwarded) = &mut state.unforwarded
            {
                unforwarded.push(origin, report);
            }
        }
        !was_urgent && now < state.urgent_until
    }

    /// Adds one report, and returns `false` if its backend or service is not in the fleet file.
    fn add(
        &self,
        state: &mut State,
        fleet: &ActiveConfig,
        origin: Origin<'_>,
        report: &v1::AttemptsReport,
    ) -> bool {
        let backend = BackendName::parse(&report.backend).ok();
        let backend = backend.filter(|name| fleet.backend(name).is_some());
        let service = backend
            .as_ref()
            .map_or(&*report.service, BackendName::service);
        if !fleet.file.services.contains_key(service) {
            return false;
        }
        state.totals.retain(fleet);
        state.calls.record(fleet, report, origin.at);
        if let Some(priorities) = &report.priorities {
            state.priorities.add(service, priorities, origin.at);
        }
        let rows = report.rows.iter().take(MAX_SUBJECTS);
        for row in rows.filter_map(|row| attempts::from_row(row, origin.agent, origin.at)) {
            let table = match (row.subject, &backend) {
                (Subject::Endpoint(_), Some(name)) => state.tables.entry(name.clone()).or_default(),
                (Subject::Route(key, method), _) if key == 0 || fleet.route_keys.contains(&key) => {
                    state.totals.add(service, (key, method), &row.summary);
                    state.services.entry(service.to_owned()).or_default()
                }
                _ => continue,
            };
            table.add(origin.pop, &row, origin.at);
        }
        let Some(name) = backend else { return true };
        if let Some(table) = state.tables.get_mut(&name) {
            let keys = report.new_endpoints.iter().take(MAX_SUBJECTS);
            keys.for_each(|key| table.mark_new(*key, origin.at));
        }
        traced::add(&mut state.traced, &name, origin.agent, report);
        if report.urgent {
            state.urgent_until = state.urgent_until.max(origin.at + URGENT_FOR);
            state.changed.insert(name);
            self.news.notify_one();
        }
        true
    }

    /// Calls `read` with a backend's statistics, or returns `None` if no agent has reported any.
    /// Reports wait until `read` returns.
    pub(crate) fn read<T>(
        &self,
        backend: &BackendName,
        read: impl FnOnce(&Table) -> T,
    ) -> Option<T> {
        self.state.lock().tables.get(backend).map(read)
    }

    /// Calls `read` with the responses that a service's clients got on each route, like
    /// [`read`](Self::read).
    pub(crate) fn read_service<T>(
        &self,
        service: &str,
        read: impl FnOnce(&Table) -> T,
    ) -> Option<T> {
        self.state.lock().services.get(service).map(read)
    }

    /// Calls `read` with the calls between services, like [`read`](Self::read).
    pub(crate) fn read_calls<T>(&self, read: impl FnOnce(&Calls) -> T) -> T {
        read(&self.state.lock().calls)
    }

    /// Returns a service's requests per second by outcome and priority, if it has several priorities.
    pub(crate) fn priorities(&self, service: &str, now: Timestamp) -> Option<Outcomes> {
        self.state.lock().priorities.rates(service, now)
    }

    /// Returns each route's responses since this replica started.
    pub(crate) fn totals(&self) -> totals::ByService {
        self.state.lock().totals.services.clone()
    }

    /// Returns the backends that have had faults, or rows that were asked for, since the last call.
    pub(crate) fn take_changed(&self) -> BTreeSet<BackendName> {
        std::mem::take(&mut self.state.lock().changed)
    }

    /// Returns the failures and sampled outcomes that have arrived since the last call.
    pub(crate) fn take_traced(&self) -> BTreeMap<BackendName, Traced> {
        std::mem::take(&mut self.state.lock().traced)
    }

    /// Waits until [`take_changed`](Self::take_changed) may have something to return.
    pub(crate) async fn changed(&self) {
        self.news.notified().await;
    }

    /// Returns whether there have been urgent reports lately, at any replica.
    pub(crate) fn is_urgent(&self, now: Timestamp) -> bool {
        now < self.state.lock().urgent_until
    }

    /// Drops old statistics, and returns the reports for the other replicas. Further reports are collected only
    /// if there are other replicas.
    pub(crate) fn take_unforwarded(&self, has_others: bool, now: Timestamp) -> Unforwarded {
        let state = &mut *self.state.lock();
        if now.since(state.expired) >= EXPIRED_EVERY {
            state.expired = now;
            state.calls.expire(now);
            state.priorities.expire(now);
            let is_left = |table: &mut Table| {
                table.expire(now);
                !table.is_empty()
            };
            state.tables.retain(|_, table| is_left(table));
            state.services.retain(|_, table| is_left(table));
            state.changed.retain(|name| state.tables.contains_key(name));
        }
        let next = has_others.then(Unforwarded::default);
        std::mem::replace(&mut state.unforwarded, next).unwrap_or_default()
    }

    /// Adds the reports that another replica has passed on.
    pub(crate) fn learn(&self, fleet: &ActiveConfig, reports: &[Vec<u8>], now: Timestamp) {
        for bytes in reports {
            let Ok(forwarded) = v1::ForwardedAttempts::decode(&bytes[..]) else {
                continue;
            };
            if let (Ok(pop), Some(report)) = (PopId::new(&forwarded.pop), &forwarded.report) {
                let origin = Origin {
                    pop: &pop,
                    agent: forwarded.agent,
                    at: Timestamp::from_millis(forwarded.time_ms).min(now),
                };
                self.add(&mut self.state.lock(), fleet, origin, report);
            }
        }
    }
}

#[cfg(test)]
mod tests;
