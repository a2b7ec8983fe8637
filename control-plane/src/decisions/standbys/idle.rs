//! Tracks when each backend last served a request, and finds the idle backends.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use fleet_config::model::{Backend, Fleet};
use fleet_rules::{BackendName, Timestamp, breaker::StateName};
use rampmeter_api::store::LastServed;

use super::checks::{self, Check};
use crate::{
    decisions::DecisionContext,
    state::{StateContext, endpoint_drains, journal::Record},
};

/// The time without a served request after which a backend is idle.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// How long checks continue after a backend was last idle, so that a backend with little traffic does
/// not change the agents' assignments with each request.
const CHECKED_FOR: Duration = Duration::from_mins(1);

/// A backend's last request is written to the journal once no other has followed for `STORED_AFTER`.
/// For a busy backend, the record is renewed every `RENEWED_EVERY`.
const STORED_AFTER: Duration = Duration::from_mins(1);
const RENEWED_EVERY: Duration = Duration::from_mins(30);

/// A backend that serves no requests, although neither its breaker nor a drain keeps them away.
#[derive(Debug)]
pub(super) struct IdleBackend {
    /// Whether some POP uses the backend only after another region.
    pub(super) is_standby: bool,
    pub(super) last_served: Option<Timestamp>,
    /// The URL of each checked endpoint, with the ID of its check.
    pub(super) checks: Vec<(String, u64)>,
}

/// This replica's memory of when the backends were in use.
#[derive(Debug, Default)]
pub(super) struct Activity(BTreeMap<BackendName, Times>);

#[derive(Debug)]
struct Times {
    first_seen: Timestamp,
    last_served: Option<Timestamp>,
    checked_until: Timestamp,
}

impl Activity {
    /// Returns the idle backends, and the checks that the active fleet file needs.
    pub(super) fn survey(
        &mut self,
        ctx: &DecisionContext,
        fleet: &Fleet,
    ) -> (BTreeMap<BackendName, IdleBackend>, Vec<Check>) {
        let now = ctx.clock.now();
        let drains = endpoint_drains::active(ctx);
        let drained = BTreeSet::from_iter(drains.iter().map(|one| (&*one.backend, &*one.endpoint)));
        let (mut idle, mut wanted) = (BTreeMap::new(), Vec::new());
        self.0.retain(|name, _| fleet.backend(name).is_some());
        for backend in fleet.backends() {
            let name = &backend.name;
            let times = self.0.entry(name.clone()).or_insert(Times {
                first_seen: now,
                last_served: None,
                checked_until: Timestamp::default(),
            });
            times.last_served = times.last_served.max(last_reported(ctx, name));
            times.last_served = share(ctx, name, times.last_served, now);
            if is_kept_from_traffic(ctx, name, now) {
                continue;
            }
            let active = times.last_served.unwrap_or_default().max(times.first_seen);
            let is_idle = now.since(active) >= IDLE_AFTER;
            if is_idle {
                times.checked_until = now + CHECKED_FOR;
            }
            let service = fleet.service(name.service());
            let mut listed = Vec::new();
            if now < times.checked_until {
                for check in checks::of_active(service, backend) {
                    if !drained.contains(&(name.as_str(), check.endpoint.as_str())) {
                        listed.push((check.endpoint.clone(), check.message.id));
                        wanted.push(check);
                    }
                }
            }
            if is_idle {
                let backend = IdleBackend {
                    is_standby: is_standby(fleet, backend),
                    last_served: times.last_served,
                    checks: listed,
                };
                idle.insert(name.clone(), backend);
            }
        }
        (idle, wanted)
    }
}

/// Returns whether a backend has served a request too recently to be idle.
pub(crate) fn is_busy(ctx: &DecisionContext, name: &BackendName) -> bool {
    last_reported(ctx, name).is_some_and(|at| ctx.clock.now().since(at) < IDLE_AFTER)
}

/// Returns the time of a backend's last served request in the fleet's recent statistics.
fn last_reported(ctx: &DecisionContext, name: &BackendName) -> Option<Timestamp> {
    let seen = ctx.snapshots.get(name)?;
    let pops = seen.figures.fleet.pops.iter();
    pops.filter_map(|pop| pop.total.last_served()).max()
}

/// Returns the later of `own` and the journal's record, and updates the record if that is due.
fn share(
    ctx: &StateContext,
    name: &BackendName,
    own: Option<Timestamp>,
    now: Timestamp,
) -> Option<Timestamp> {
    let records = &mut ctx.journal.lock().last_served;
    let stored = records.get(name.as_str()).map(Record::time);
    if let Some(own) = own.filter(|_| own > stored)
        && (now.since(own) >= STORED_AFTER
            || own.since(stored.unwrap_or_default()) >= RENEWED_EVERY)
    {
        let mut record = LastServed::default();
        (record.backend, record.time_ms) = (name.to_string(), own.as_millis());
        records.put(record);
    }
    own.max(stored)
}

/// Returns whether a backend's breaker is not closed or its region is drained. Operators already know
/// about such a backend, and it should be left alone.
fn is_kept_from_traffic(ctx: &DecisionContext, name: &BackendName, now: Timestamp) -> bool {
    let (backend, service) = (
        ctx.snapshots.get(name),
        ctx.snapshots.services.get(name.service()),
    );
    backend.is_some_and(|seen| seen.breaker.fleet.state() != StateName::Closed)
        || service.is_some_and(|seen| seen.steering.is_drained(name.region(), now))
}

fn is_standby(fleet: &Fleet, backend: &Backend) -> bool {
    fleet.pops.keys().any(|pop| {
        let order = fleet.region_order(pop.as_str(), backend.name.service());
        order.skip(1).any(|other| other.name == backend.name)
    })
}
