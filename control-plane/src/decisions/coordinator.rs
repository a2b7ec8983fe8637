//! The main decision loop.
//!
//! The coordinator sleeps until a backend or service is due for evaluation, because a timer
//! expired, an agent reported a fault, or another replica announced a change. It then syncs
//! everything that is due with the store in one call, passes all replicas' statistics to each
//! backend's controller, and commits the resulting decisions. When a breaker opens or closes, the
//! service's failover plan is recomputed in the same round, so traffic moves immediately.
//!
//! Any replica may decide about anything at any time, and compare-and-swap keeps a single history.
//! There is therefore no leader election, and a lost race costs one call.

mod breakers;
mod endpoint_health;
mod failover;
mod memory;
mod moved_reads;
mod schedule;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use fleet_rules::{
    AgentId, BackendName, BreakerPolicy, Timestamp,
    controller::{self, TrialResult},
    ids::ServiceName,
};
use tokio::time::Instant;

use self::{
    breakers::surroundings::Population, failover::ServiceSteering, memory::BackendMemory,
    schedule::Schedule,
};
use super::{DecisionContext, candidate};
use crate::{
    aggregation::evaluation_queue::TrialReport,
    state::{
        config::{self, ActiveConfig},
        events, isolation,
        shutdown::until_set,
        store_calls,
    },
    store::{
        About, Hint, REPAIR_GRACE, ReplicaId, ServiceView, StoreError, SyncReply, SyncRequest,
    },
};

/// The maximum number of backends, and separately of services, that are evaluated in one round of
/// the decision loop. Rounds are kept small so that an urgent backend does not wait behind a
/// thousand healthy ones.
const ROUND: usize = 16;

/// How often a healthy backend or service is synced with the store and evaluated.
pub(crate) const CALM: Duration = controller::CALM;

/// How often a backend is synced with the store and evaluated while it has failures or its breaker
/// is not CLOSED. The backend's service uses the same interval.
pub(crate) const HOT: Duration = controller::HOT;

/// How often a backend or service without traffic is synced with the store and evaluated. A report
/// from an agent can trigger an earlier evaluation.
pub(crate) const IDLE: Duration = Duration::from_secs(10);

/// These values lengthen the interval at which backends without traffic are synced with the store
/// when there are thousands of backends. The interval is `IDLE_FOR_EACH` times the number of
/// configured backends, capped at [`LONGEST_IDLE`].
const IDLE_FOR_EACH: Duration = Duration::from_millis(3);
const LONGEST_IDLE: Duration = Duration::from_mins(1);

/// The minimum time between two evaluations of one backend, however many agents report.
pub(crate) const SPACING: Duration = controller::SPACING;

/// The minimum time between a service's evaluations when they are triggered by evaluations of its
/// backends. Without this limit, every report about a failing backend would also trigger an
/// evaluation of its service.
const ALONG: Duration = Duration::from_millis(50);

/// The retry delay after a failed call to the store.
const UNREACHABLE_AFTER: Duration = Duration::from_millis(250);

/// The decision loop of one replica, and the state that it keeps between evaluations.
pub(crate) struct Coordinator {
    ctx: Arc<DecisionContext>,
    due: Schedule<BackendName>,
    due_services: Schedule<ServiceName>,
    memory: BTreeMap<BackendName, BackendMemory>,
    services: BTreeMap<ServiceName, ServiceSteering>,
    /// This replica's statistics for the services that are being evaluated in the current round of
    /// the decision loop.
    views: BTreeMap<ServiceName, Option<ServiceView>>,
    population: Population,
    /// For each other replica, the share of its agents that have since moved to this replica, so
    /// that they are not counted twice. This caches [`Peers::moved`](crate::state::peers::Peers::moved),
    /// with the time when it was computed.
    moved: (Instant, BTreeMap<ReplicaId, f64>),
    /// The configuration revision and the time of the last clean-up, which discards the state of
    /// backends and services that are no longer configured.
    cleaned: (u64, Instant),
    /// How often backends and services without traffic are currently evaluated: every [`IDLE`], or
    /// less often if there are many backends.
    idle: Duration,
    /// The newest store epoch that this replica has logged a warning about, kept so that the
    /// warning is not repeated. The epoch is a number that increases whenever the store loses data.
    epoch: u64,
    /// The backends whose stored records this replica cannot read, because a newer version of the
    /// control plane wrote them.
    unread: BTreeSet<BackendName>,
}

impl Coordinator {
    /// Creates a coordinator with an empty schedule.
    pub(crate) fn new(ctx: Arc<DecisionContext>) -> Self {
        Self {
            ctx,
            due: Schedule::default(),
            due_services: Schedule::default(),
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

    /// Runs the decision loop until the process shuts down.
    pub(crate) async fn run(mut self) {
        let ctx = self.ctx.clone();
        let mut hints = ctx.store.hints();
        loop {
            self.open_mail();
            let due = [self.due.next(), self.due_services.next()];
            let first = due.into_iter().flatten().min();
            let wake = first.unwrap_or_else(|| Instant::now() + CALM);
            tokio::select! {
                biased;
                () = until_set(&ctx.shutting_down) => return,
                hint = hints.next() => self.hinted(hint).await,
                () = reach(wake) => self.round().await,
                () = ctx.evaluation_queue.arrived() => {}
            }
        }
    }

    fn open_mail(&mut self) {
        let letters = self.ctx.evaluation_queue.take();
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

    fn trial_ended(&mut self, answer: TrialReport, now: Instant) {
        // Ignore the result of a trial request if its backend is not configured. This check is
        // needed because an agent can send any backend name.
        let fleet = self.ctx.config();
        if fleet.is_none_or(|fleet| fleet.backend(&answer.backend).is_none()) {
            return;
        }
        self.due.urge(answer.backend.clone(), now);
        let result = TrialResult::new(answer.lease, answer.outcome, answer.slow);
        let memory = self.memory.entry(answer.backend).or_default();
        memory.controller.trial_ended(result);
    }

    async fn hinted(&mut self, hint: Hint) {
        let now = Instant::now();
        self.ctx.new_events.send_modify(|news| *news += 1);
        match hint {
            Hint::Backend(name) => self.due.urge(name, now),
            Hint::Service(name) => self.due_services.urge(name, now),
            Hint::Events => {}
            Hint::Config => {
                // Reload the configuration from the store. An error is ignored, because the
                // configuration watcher tries again.
                let _ = config::refresh(self.ctx.as_ref()).await;
            }
            Hint::Everything => {
                if let Some(fleet) = self.ctx.config() {
                    for (name, ..) in fleet.backends() {
                        self.due.urge(name.clone(), now);
                    }
                    for name in fleet.file.services.keys() {
                        self.due_services.urge(name.clone(), now);
                    }
                }
            }
        }
    }

    async fn round(&mut self) {
        let start = Instant::now();
        let Some(fleet) = self.ctx.config() else {
            self.due.clear();
            self.due_services.clear();
            return;
        };
        self.forget_others_than(&fleet);
        // Skip backends that are not in this replica's configuration. They can become due through a
        // notification from a replica that has a different revision.
        let due = self.due.take(start, ROUND).into_iter();
        let due = due.filter(|name| fleet.backend(name).is_some());
        let due: BTreeSet<_> = due.collect();
        let services = self.take_services(&due, start, &fleet);
        if due.is_empty() && services.is_empty() {
            return;
        }
        let mut request = self.request(&due, &fleet);
        request.services = self.request_services(&services, &fleet);
        let asked = Instant::now();
        let synced = store_calls::sync(self.ctx.as_ref(), request).await;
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
        self.ctx.metrics.decide.observe(took);
    }

    /// Schedules a later retry for the requested backends and services that the store left out of
    /// `reply`. The store leaves out records that only a newer control plane can read.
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

    /// Removes and returns the services to evaluate in this round: those that are due, and those
    /// that have a backend in `due`. Evaluating a service together with its backend needs no extra
    /// store call, and aligns their schedules.
    fn take_services(
        &mut self,
        due: &BTreeSet<BackendName>,
        start: Instant,
        fleet: &ActiveConfig,
    ) -> Vec<ServiceName> {
        let mut taken = self.due_services.take(start, ROUND);
        for backend in due {
            let found = fleet.file.services.get_key_value(backend.service());
            if let Some((name, _)) = found
                && self.due_services.take_along(name, ALONG, start)
            {
                taken.push(name.clone());
            }
        }
        taken
    }

    /// Forgets backends and services that are no longer configured.
    fn forget_others_than(&mut self, fleet: &ActiveConfig) {
        let (revision, at) = self.cleaned;
        if revision == fleet.revision && at.elapsed() < IDLE {
            return;
        }
        self.cleaned = (fleet.revision, Instant::now());
        let backends = fleet.backends().count();
        let of_many = IDLE_FOR_EACH * u32::try_from(backends).unwrap_or(u32::MAX);
        self.idle = of_many.clamp(IDLE, LONGEST_IDLE);
        let configured = |name: &BackendName| fleet.backend(name).is_some();
        self.due.retain(configured);
        self.memory.retain(|name, _| configured(name));
        self.unread.retain(configured);
        let configured = |name: &ServiceName| fleet.file.services.contains_key(name);
        self.due_services.retain(configured);
        self.services.retain(|name, _| configured(name));
    }

    fn request(&mut self, due: &BTreeSet<BackendName>, fleet: &ActiveConfig) -> SyncRequest {
        let now = self.ctx.clock.now();
        let (known, reporting) = self.ctx.peers.coverage(now);
        let mut request = SyncRequest::default();
        for name in due {
            let policy = policy(fleet, name);
            let memory = self.memory.entry(name.clone()).or_default();
            let seen = self.ctx.snapshots.get(name);
            let since = seen.map_or_else(Timestamp::default, |s| s.breaker.evidence_since());
            let kept = candidate::widened(fleet, name, policy);
            let figures = &self.ctx.statistics;
            let view = figures.view(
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
                    request.snapshots.push((name.clone(), view));
                }
                None => {
                    memory.view = None;
                    request.read.push(name.clone());
                }
            }
        }
        request
    }

    /// Logs a warning, once per replica, when the store has lost data and started a new history.
    /// This is detected by an increase in the epoch number of a backend's record. The first epoch
    /// seen for a backend is never logged, because there is no earlier one to compare it with.
    async fn notice_epoch(&mut self, reply: &SyncReply) {
        // An isolation reports its own start and end, so neither of its epochs is logged here.
        if isolation::is_isolated(self.ctx.as_ref()) {
            for state in &reply.backends {
                self.memory.entry(state.name.clone()).or_default().epoch = 0;
            }
            return;
        }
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
        tracing::warn!(
            epoch = newest,
            "the store lost or changed its history, so a new history (epoch) began"
        );
        if self.ctx.peers.is_first(&self.ctx.name) {
            let news = vec![events::of_epoch(self.ctx.as_ref(), newest)];
            events::append(self.ctx.as_ref(), About::Fleet, news).await;
        }
    }

    /// Evaluates every backend and service in the store's `reply`. Their next evaluations are all
    /// scheduled relative to `start`, so that backends that were evaluated together fall due
    /// together again and share one store call.
    async fn decide_all(&mut self, reply: SyncReply, fleet: &ActiveConfig, start: Instant) {
        self.notice_epoch(&reply).await;
        self.count_moved();
        let mut services: BTreeSet<_> = reply.services.iter().map(|s| s.name.clone()).collect();
        for state in reply.services {
            self.update_service(state, fleet);
        }
        for state in reply.backends {
            let name = state.name.clone();
            if fleet.backend(&name).is_none() {
                continue;
            }
            let decided = self.decide(state, fleet).await;
            let next = decided.unwrap_or_else(|error| {
                // Log only at debug level, because the store call has already logged that the store
                // is unreachable.
                tracing::debug!(backend = %name, %error, "could not commit a decision");
                wait_after(&error)
            });
            // If this backend's breaker has changed, update its service's failover plan before
            // evaluating the next backend, because agents need new routes as soon as a breaker
            // opens.
            if let Some(service) = self.unsettled(&name) {
                services.remove(&service);
                self.steer_at(service, fleet, start).await;
            }
            self.due.at(name, start + next);
            // Yield between backends, so that agents' messages are not delayed.
            tokio::task::yield_now().await;
        }
        for service in services {
            self.steer_at(service, fleet, start).await;
            tokio::task::yield_now().await;
        }
    }

    async fn steer_at(&mut self, service: ServiceName, fleet: &ActiveConfig, start: Instant) {
        let decided = self.steer(&service, fleet).await;
        let next = decided.unwrap_or_else(|error| {
            tracing::debug!(%service, %error, "could not commit a decision");
            wait_after(&error)
        });
        self.due_services.at(service, start + next);
    }

    fn count_moved(&mut self) {
        if self.moved.0.elapsed() < HOT {
            return;
        }
        let ctx = &self.ctx;
        let is_here = |agent: &AgentId| ctx.sessions.get(agent).is_some();
        let moved = ctx.peers.moved(&ctx.name, is_here, ctx.clock.now());
        self.moved = (Instant::now(), moved);
    }

    /// Returns the time remaining until `at` on the store's clock.
    fn until(&self, at: Timestamp) -> Duration {
        self.ctx.clock.now().until(at)
    }
}

/// Waits until `at`. If that time has already passed, no timer is used, because a timer would add
/// up to a millisecond of delay.
async fn reach(at: Instant) {
    if at > Instant::now() {
        tokio::time::sleep_until(at).await;
    } else {
        tokio::task::coop::consume_budget().await;
    }
}

fn policy<'a>(fleet: &'a ActiveConfig, name: &BackendName) -> &'a BreakerPolicy {
    // The policy lookup cannot fail, because this function is only called for configured backends.
    fleet
        .policy(name)
        .expect("a configured backend has a policy")
}

/// Returns the retry delay after a store error.
fn wait_after(error: &StoreError) -> Duration {
    match error {
        StoreError::Repairing => REPAIR_GRACE / 4,
        StoreError::Unavailable(_) | StoreError::Wrong(_) | StoreError::Corrupt(_) => {
            UNREACHABLE_AFTER
        }
    }
}
