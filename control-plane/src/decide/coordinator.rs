//! The loop that decides. It sleeps until a backend or a service is due: because
//! its record said when to look again, because an agent reported trouble, or
//! because another replica hinted at a change. Then it syncs what is due with the
//! store in one call, hands the figures of all replicas to each backend's controller, and commits what
//! that decides. A backend that opens or closes moves traffic at once: the plan of its
//! service is decided in the same turn, on its latest figures.
//!
//! Any replica may decide about anything at any time; compare-and-swap keeps one
//! history. So there is no election, and a lost race costs one call.

mod due;
mod health;
mod judging;
mod memory;
mod regions;
mod steering;
mod surroundings;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use breaker_core::{
    AgentId, BackendName, BreakerPolicy, Timestamp,
    controller::{self, TrialResult},
    ids::ServiceName,
};
use tokio::time::Instant;

use crate::{
    config::Fleet,
    decide::candidate,
    events,
    plane::{Plane, TrialAnswer, until_set},
    store::{
        About, Hint, REPAIR_GRACE, ReplicaId, ServiceView, StoreError, SyncReply, SyncRequest,
    },
};
use due::Due;
use memory::BackendMemory;
use steering::ServiceSteering;
use surroundings::Population;

/// Backends, and services, looked at in one round, so that an urgent one does not wait behind a
/// thousand calm ones.
const ROUND: usize = 16;

/// Sync interval of healthy backends and services.
pub const CALM: Duration = controller::CALM;

/// Sync interval of backends with failures or not CLOSED, and of their services.
pub const HOT: Duration = controller::HOT;

/// Sync interval of backends and services without traffic. A report wakes them.
pub const IDLE: Duration = Duration::from_secs(10);

/// The same with thousands of backends: so long for each, up to [`LONGEST_IDLE`].
const IDLE_FOR_EACH: Duration = Duration::from_millis(3);
const LONGEST_IDLE: Duration = Duration::from_mins(1);

/// Least time between two looks at one backend, however many agents report.
pub const SPACING: Duration = controller::SPACING;

/// Least time between two looks at a service because of its backends, which are looked at with
/// every report while they fail.
const ALONG: Duration = Duration::from_millis(50);

/// How soon the store is tried again after it failed.
const AWAY: Duration = Duration::from_millis(250);

/// One replica's coordinator.
pub struct Coordinator {
    plane: Arc<Plane>,
    due: Due<BackendName>,
    due_services: Due<ServiceName>,
    memory: BTreeMap<BackendName, BackendMemory>,
    services: BTreeMap<ServiceName, ServiceSteering>,
    /// This replica's views of the services of this round.
    views: BTreeMap<ServiceName, Option<ServiceView>>,
    population: Population,
    /// See [`Peers::moved`](crate::peers::Peers::moved), and when it was learned.
    moved: (Instant, BTreeMap<ReplicaId, f64>),
    /// Revision of the configuration that the above is for, and when it was cleaned.
    cleaned: (u64, Instant),
    /// [`IDLE`], or longer with many backends.
    idle: Duration,
    /// The last epoch that was logged.
    epoch: u64,
    /// Backends whose records only a later version can read.
    unread: BTreeSet<BackendName>,
}

impl Coordinator {
    /// A coordinator that knows nothing yet.
    pub fn new(plane: Arc<Plane>) -> Self {
        Self {
            plane,
            due: Due::default(),
            due_services: Due::default(),
            memory: BTreeMap::new(),
            services: BTreeMap::new(),
            views: BTreeMap::new(),
            population: Population::default(),
            moved: (Instant::now(), BTreeMap::new()),
            cleaned: (0, Instant::now()),
            idle: IDLE,
            epoch: 0,
            unread: BTreeSet::new(),
        }
    }

    /// Decides until the process ends.
    pub async fn run(mut self) {
        let plane = self.plane.clone();
        let mut hints = plane.store.hints();
        loop {
            self.open_mail();
            let due = [self.due.next(), self.due_services.next()];
            let first = due.into_iter().flatten().min();
            let wake = first.unwrap_or_else(|| Instant::now() + CALM);
            tokio::select! {
                biased;
                () = until_set(&plane.ending) => return,
                hint = hints.next() => self.hinted(hint).await,
                () = reach(wake) => self.round().await,
                () = plane.mailbox.arrived() => {}
            }
        }
    }

    fn open_mail(&mut self) {
        let letters = self.plane.mailbox.take();
        let now = Instant::now();
        for name in letters.urgent {
            self.due.urge(name, now);
        }
        for name in letters.services {
            self.due_services.urge(name, now);
        }
        for answer in letters.trials {
            self.trial_ended(answer, now);
        }
    }

    fn trial_ended(&mut self, answer: TrialAnswer, now: Instant) {
        // An agent may name any backend.
        let fleet = self.plane.fleet();
        if fleet.is_none_or(|fleet| fleet.config.backend(&answer.backend).is_none()) {
            return;
        }
        self.due.urge(answer.backend.clone(), now);
        let result = TrialResult::new(answer.lease, answer.outcome, answer.slow);
        let memory = self.memory.entry(answer.backend).or_default();
        memory.controller.trial_ended(result);
    }

    async fn hinted(&mut self, hint: Hint) {
        let now = Instant::now();
        self.plane.news.send_modify(|news| *news += 1);
        match hint {
            Hint::Backend(name) => self.due.urge(name, now),
            Hint::Service(name) => self.due_services.urge(name, now),
            Hint::Events => {}
            Hint::Config => {
                // Tried again by the watcher of the configuration.
                let _ = crate::config::refresh(&self.plane).await;
            }
            Hint::Everything => {
                if let Some(fleet) = self.plane.fleet() {
                    for (name, ..) in fleet.config.backends() {
                        self.due.urge(name.clone(), now);
                    }
                    for name in fleet.config.services.keys() {
                        self.due_services.urge(name.clone(), now);
                    }
                }
            }
        }
    }

    async fn round(&mut self) {
        let start = Instant::now();
        let Some(fleet) = self.plane.fleet() else {
            self.due.clear();
            self.due_services.clear();
            return;
        };
        self.forget_others_than(&fleet);
        // Hints and letters may be about another revision of the configuration.
        let due = self.due.take(start, ROUND).into_iter();
        let due = due.filter(|name| fleet.config.backend(name).is_some());
        let due: BTreeSet<_> = due.collect();
        let services = self.take_services(&due, start, &fleet);
        if due.is_empty() && services.is_empty() {
            return;
        }
        let mut request = self.request(&due, &fleet);
        request.services = self.request_services(&services, &fleet);
        let asked = Instant::now();
        let synced = self.plane.sync(request).await;
        let waited = asked.elapsed();
        match synced {
            Ok(reply) => {
                self.postpone_unread(&reply, due, services);
                self.decide_all(reply, &fleet, start).await;
            }
            Err(error) => {
                for name in due {
                    self.due.at(name, Instant::now() + wait_after(&error));
                }
                for name in services {
                    self.due_services
                        .at(name, Instant::now() + wait_after(&error));
                }
            }
        }
        let took = start.elapsed();
        self.due.space(took.saturating_sub(waited));
        self.plane.metrics.decide.observe(took);
    }

    /// Looks again later at those whose records only a later version can read.
    fn postpone_unread(
        &mut self,
        reply: &SyncReply,
        due: BTreeSet<BackendName>,
        services: Vec<ServiceName>,
    ) {
        let later = Instant::now() + CALM;
        let read: BTreeSet<_> = reply.backends.iter().map(|state| &state.name).collect();
        self.unread.retain(|name| !read.contains(name));
        for name in due.into_iter().filter(|name| !read.contains(name)) {
            self.due.at(name.clone(), later);
            self.unread.insert(name);
        }
        let read: BTreeSet<_> = reply.services.iter().map(|state| &state.name).collect();
        for name in services.into_iter().filter(|name| !read.contains(name)) {
            self.due_services.at(name, later);
        }
    }

    /// Services that are due, and those of backends that are: they cost no further
    /// call, and from then on fall due together.
    fn take_services(
        &mut self,
        due: &BTreeSet<BackendName>,
        start: Instant,
        fleet: &Fleet,
    ) -> Vec<ServiceName> {
        let mut taken = self.due_services.take(start, ROUND);
        for backend in due {
            let found = fleet.config.services.get_key_value(backend.service());
            if let Some((name, _)) = found
                && self.due_services.take_along(name, ALONG, start)
            {
                taken.push(name.clone());
            }
        }
        taken
    }

    /// Forgets backends and services that are no longer configured.
    fn forget_others_than(&mut self, fleet: &Fleet) {
        let (revision, at) = self.cleaned;
        if revision == fleet.revision && at.elapsed() < IDLE {
            return;
        }
        self.cleaned = (fleet.revision, Instant::now());
        let backends = fleet.config.backends().count();
        let of_many = IDLE_FOR_EACH * u32::try_from(backends).unwrap_or(u32::MAX);
        self.idle = of_many.clamp(IDLE, LONGEST_IDLE);
        let configured = |name: &BackendName| fleet.config.backend(name).is_some();
        self.due.retain(configured);
        self.memory.retain(|name, _| configured(name));
        self.unread.retain(configured);
        let configured = |name: &ServiceName| fleet.config.services.contains_key(name);
        self.due_services.retain(configured);
        self.services.retain(|name, _| configured(name));
    }

    fn request(&mut self, due: &BTreeSet<BackendName>, fleet: &Fleet) -> SyncRequest {
        let now = self.plane.clock.now();
        let (known, reporting) = self.plane.peers.coverage(now);
        let mut request = SyncRequest::default();
        for name in due {
            let policy = policy(fleet, name);
            let memory = self.memory.entry(name.clone()).or_default();
            let seen = self.plane.board.get(name);
            let since = seen.map_or_else(Timestamp::default, |s| s.breaker.evidence_since());
            let kept = candidate::widened(fleet, name, policy);
            let figures = &self.plane.figures;
            let view = figures.view_keeping(
                name,
                policy,
                kept.window,
                memory.controller.baseline(),
                since,
                now,
            );
            match figures.probes.join(view, name, now) {
                Some(mut view) => {
                    view.fleet.agents_known = known;
                    view.fleet.agents_reporting = reporting;
                    memory.view = Some(view.clone());
                    request.registers.push((name.clone(), view));
                }
                None => {
                    memory.view = None;
                    request.read.push(name.clone());
                }
            }
        }
        request
    }

    /// Logs a new epoch once on each replica: one that a known backend is in. The first epoch of a
    /// new backend is no news.
    async fn notice_epoch(&mut self, reply: &SyncReply) {
        let mut newest = 0;
        for state in &reply.backends {
            let memory = self.memory.entry(state.name.clone()).or_default();
            let before = memory.epoch;
            memory.epoch = state.epoch.max(before);
            if before > 0 && state.epoch > before {
                newest = newest.max(state.epoch);
            }
        }
        if newest <= self.epoch {
            return;
        }
        self.epoch = newest;
        tracing::warn!(epoch = newest, "the store lost or changed its history");
        if self.plane.peers.is_first(&self.plane.name) {
            let news = vec![events::of_epoch(&self.plane, newest)];
            self.plane.append(About::Fleet, news).await;
        }
    }

    /// `start` is the round's start, so that backends looked at together stay due together and
    /// share one call to the store.
    async fn decide_all(&mut self, reply: SyncReply, fleet: &Fleet, start: Instant) {
        self.notice_epoch(&reply).await;
        self.count_moved();
        let mut services: BTreeSet<_> = reply.services.iter().map(|s| s.name.clone()).collect();
        for state in reply.services {
            self.update_service(state, fleet);
        }
        for state in reply.backends {
            let name = state.name.clone();
            if fleet.config.backend(&name).is_none() {
                continue;
            }
            let decided = self.decide(state, fleet).await;
            let next = decided.unwrap_or_else(|error| {
                // `ask` has logged that the store is away.
                tracing::debug!(backend = %name, %error, "not decided");
                wait_after(&error)
            });
            // Plan before the next backend, as agents need new routes for one that has just
            // opened.
            if let Some(service) = self.unsettled(&name) {
                services.remove(&service);
                self.steer_at(service, fleet, start).await;
            }
            self.due.at(name, start + next);
            // Agents' messages come first.
            tokio::task::yield_now().await;
        }
        for service in services {
            self.steer_at(service, fleet, start).await;
            tokio::task::yield_now().await;
        }
    }

    async fn steer_at(&mut self, service: ServiceName, fleet: &Fleet, start: Instant) {
        let decided = self.steer(&service, fleet).await;
        let next = decided.unwrap_or_else(|error| {
            tracing::debug!(%service, %error, "not decided");
            wait_after(&error)
        });
        self.due_services.at(service, start + next);
    }

    fn count_moved(&mut self) {
        if self.moved.0.elapsed() < HOT {
            return;
        }
        let plane = &self.plane;
        let is_here = |agent: &AgentId| plane.agents.get(agent).is_some();
        let moved = plane.peers.moved(&plane.name, is_here, plane.clock.now());
        self.moved = (Instant::now(), moved);
    }

    /// Time until a point on the store's clock.
    fn until(&self, at: Timestamp) -> Duration {
        self.plane.clock.now().until(at)
    }
}

/// Waits until `at`. A timer would add up to a millisecond to what is due already.
async fn reach(at: Instant) {
    match at > Instant::now() {
        true => tokio::time::sleep_until(at).await,
        false => tokio::task::coop::consume_budget().await,
    }
}

fn policy<'a>(fleet: &'a Fleet, name: &BackendName) -> &'a BreakerPolicy {
    // Callers ask for configured backends only.
    fleet
        .config
        .policy(name)
        .expect("a configured backend has a policy")
}

/// How soon to look again when the store failed.
fn wait_after(error: &StoreError) -> Duration {
    match error {
        StoreError::Repairing => REPAIR_GRACE / 4,
        StoreError::Unavailable(_) | StoreError::Wrong(_) | StoreError::Corrupt(_) => AWAY,
    }
}
