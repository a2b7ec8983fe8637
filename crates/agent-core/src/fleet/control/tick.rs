//! Runs the periodic work of the background task, which recomputes the admission rules of the
//! backends and services that need it.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use fleet_rules::{BackendName, Timestamp, ids::ServiceName};

use super::{
    Control,
    rota::{Needs, Rota, Turns},
    unix_hour,
};
use crate::{
    admit::backend::BackendIndex,
    fleet::{backend_state::Context, guidance::Guidance},
};

/// The number of times per second that the background task runs. Each run also checks a few idle
/// backends, because their state can change without any request or message, for example when a
/// decision expires.
const TURNS: usize = 50;

/// A run checks no more idle backends than this, unless checking all of them would then take over
/// `PATROL_SECONDS`.
const PATROLLED: usize = 4;
const PATROL_SECONDS: usize = 5;

/// If two runs of the background task are further apart than this, the agent assumes that its
/// process or machine was suspended and that requests have piled up.
const STOOD_STILL: Duration = Duration::from_millis(500);

/// What the next run of the background task must evaluate.
#[derive(Debug)]
pub(in crate::fleet) struct Agenda {
    pub(in crate::fleet) backends: Rota<BackendName>,
    pub(super) services: Rota<ServiceName>,
    /// The numbers of the backends that have had requests, none of them unusual.
    calm: Turns<usize>,
    /// The index of the next backend in the round-robin check of idle backends.
    patrol: usize,
    /// When the background task last ran. A long gap reveals that the process was suspended.
    last_turn: Timestamp,
    /// The last period during which the agent's process was suspended, as (end, start).
    stood_still: Option<(Timestamp, Timestamp)>,
}

impl Agenda {
    pub(super) const fn new(now: Timestamp) -> Self {
        Self {
            backends: Rota::new(),
            services: Rota::new(),
            calm: Turns::new(),
            patrol: 0,
            last_turn: now,
            stood_still: None,
        }
    }
}

impl Control {
    /// Runs one background tick: collects the counters, advances local breakers, recomputes
    /// admission rules and sends the reports that are due.
    pub fn turn(&mut self, now: Timestamp) {
        self.hour.store(unix_hour(), Relaxed);
        let last_turn = std::mem::replace(&mut self.agenda.last_turn, now);
        if now.since(last_turn) > STOOD_STILL {
            self.agenda.stood_still = Some((now, last_turn));
        }
        self.note_guidance(now);
        self.follow_bootstrap(now);
        self.expire_endpoint_drains(now);
        self.watch_write_regions(now);
        let link = self.link.as_ref();
        let is_report_due = link.is_some_and(|link| link.steady_schedule.due_at() <= now);
        let elapsed = now.since(last_turn);
        self.wake_up(elapsed, is_report_due, now);
        for name in self.agenda.backends.take(elapsed, is_report_due) {
            let Some(backend_state) = self.backends.get_mut(&name) else {
                continue;
            };
            let hot = self.link.as_ref().map(|link| link.hot);
            if hot.is_some_and(|hot| backend_state.unreported.is_left_over(now, hot)) {
                self.agenda.backends.awake.insert(name.clone());
            }
            let suspects = backend_state.backend.shared.suspects.take_groups();
            if let Some(link) = self.link.as_ref().filter(|_| !suspects.is_empty()) {
                link.suspects(&name, suspects);
            }
            if backend_state.drain(now) || !backend_state.is_quiet() {
                self.refresh(&name, now);
            } else if backend_state.is_awake(now) {
                self.agenda.backends.awake.insert(name);
            }
        }
        for name in self.agenda.services.take(elapsed, is_report_due) {
            let valid_for = self.valid_for(name.as_str());
            let Some(service_state) = self.services.get_mut(&name) else {
                continue;
            };
            service_state.drain(now, self.agenda.stood_still);
            let held = self.steerings.get(name.as_str());
            let outdated = service_state.is_outdated(held, valid_for, now);
            if service_state.is_awake() {
                self.agenda.services.awake.insert(name.clone());
            }
            if outdated {
                self.steer(&name, now);
            }
        }
        self.move_kinds(now);
        self.flush(is_report_due, now);
        self.report_usage(now);
        self.watch_splits(now);
        self.watch_traffic(now);
        self.plan_next_turns(now);
    }

    /// Decides how soon each backend and service of this run must be evaluated again.
    fn plan_next_turns(&mut self, now: Timestamp) {
        let hot = self.link.as_ref().map(|link| link.hot);
        self.agenda.backends.file(|name| {
            let is_moving = || {
                let service = self.services.get(name.service());
                service.is_some_and(|service| service.is_moving())
            };
            self.backends.get(name).map_or_default(|state| {
                let watching = state.is_active(now) || (state.pending.has_counts() && is_moving());
                if !watching && state.is_busy() {
                    // A request in flight is measured like a new one.
                    state.backend.mark.set();
                }
                Needs {
                    next_run: hot.is_some_and(|hot| state.has_urgent_report(now, hot)),
                    watching,
                    steady_report: state.pending.has_counts(),
                }
            })
        });
        self.agenda.services.file(|name| {
            let state = self.services.get(name).filter(|state| state.is_awake());
            state.map_or_default(|state| Needs {
                next_run: hot.is_some() && state.is_urgent(),
                watching: state.is_active(now),
                steady_report: true,
            })
        });
    }

    /// Marks the backends that this run must evaluate because of their requests, and a few idle ones in
    /// rotation. A backend with only routine requests waits for its turn, unless a report is due.
    fn wake_up(&mut self, elapsed: Duration, is_report_due: bool, now: Timestamp) {
        let table = self.table.load();
        let name_of = |at: usize| &table.backend(BackendIndex(at as u32)).name;
        let (agenda, all) = (&mut self.agenda, table.numbers());
        let some = all.div_ceil(TURNS).min(PATROLLED);
        let some = some.max(all.div_ceil(PATROL_SECONDS * TURNS));
        let mut due = Vec::from_iter((0..some).map(|offset| (agenda.patrol + offset) % all));
        agenda.patrol = (agenda.patrol + some) % all.max(1);
        for (at, is_urgent) in table.dirty_set.take() {
            if !is_urgent && !agenda.backends.is_watched(name_of(at)) {
                agenda.calm.waiting.insert(at);
                continue;
            }
            due.push(at);
            if agenda.calm.waiting.remove(&at)
                && let Some(state) = self.backends.get_mut(name_of(at))
            {
                state.count_earlier_successes(now);
            }
        }
        if is_report_due {
            due.extend(std::mem::take(&mut agenda.calm.waiting));
        }
        due.extend(agenda.calm.take(elapsed));
        for name in due.into_iter().map(name_of) {
            let service = self.services.get_key_value(name.service());
            let service = service.map(|(name, _)| name.clone());
            agenda.services.awake.extend(service);
            agenda.backends.awake.insert(name.clone());
        }
    }

    pub(crate) fn refresh_all(&mut self, now: Timestamp) {
        for name in Vec::from_iter(self.services.keys().cloned()) {
            self.set_write_gate(&name, now);
        }
        let names: Vec<BackendName> = self.backends.keys().cloned().collect();
        for name in names {
            self.refresh(&name, now);
        }
        let names: Vec<ServiceName> = self.services.keys().cloned().collect();
        for name in names {
            self.steer(&name, now);
        }
    }

    pub(in crate::fleet) fn steer(&mut self, name: &ServiceName, now: Timestamp) {
        let valid_for = self.valid_for(name.as_str());
        self.set_write_gate(name, now);
        self.update_fleet_shares(name);
        let contingency = self.contingency_plan(name, now);
        if let Some(service_state) = self.services.get_mut(name) {
            service_state.contingency = contingency;
            let held = self.steerings.get(name.as_str());
            service_state.refresh(held, valid_for, &self.identity.pop, now);
        }
    }

    pub(in crate::fleet) fn refresh(&mut self, name: &BackendName, now: Timestamp) {
        let steering = self
            .steerings
            .get(name.service())
            .map(|held| &held.decision);
        let others = self.alternatives(name, steering, now);
        let alone = others.is_alone();
        let by_drain = alone
            && steering.is_some_and(|s| s.drains.keys().any(|r| s.is_drained(r.as_str(), now)))
            && !self.alternatives(name, None, now).is_alone();
        self.note_refusing(name, alone, now);
        let valid_for = self.valid_for(name.service());
        let contingency_base = self.contingency_base(name, now);
        let obeys_fleet = self.usage.grants_limits
            && self.guidance() != Guidance::Lost
            && !self.stage.isolates(name.service());
        let Some(backend_state) = self.backends.get_mut(name) else {
            return;
        };
        backend_state.limit_settings.obeys_fleet = obeys_fleet;
        backend_state.limit_settings.contingency_base = contingency_base;
        backend_state.expect(others.elsewhere.stay);
        backend_state.local.breaker.set_alternatives(&others);
        if by_drain {
            backend_state.local.left_alone_by_drain(now);
        }
        let context = Context {
            identity: &self.identity,
            held: self.decisions.get(name.as_str()),
            valid_for,
            alone,
            now,
        };
        let ended = backend_state.refresh(&context);
        if backend_state.is_awake(now) {
            self.agenda.backends.awake.insert(name.clone());
        }
        for (lease, outcome) in ended {
            self.result(name.as_str(), &lease.id, outcome, lease.was_slow());
        }
    }
}
