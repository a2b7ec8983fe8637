//! The main decision loop.
//!
//! The coordinator sleeps until a backend or service is due for evaluation, because a timer
//! expired, an agent reported a fault, or a record changed. It then exchanges the statistics of
//! everything that is due with the other replicas in one round trip, and evaluates each service
//! with its backends. An evaluation that commits a decision goes on beside the later rounds, so no
//! service waits for another's round trips.
//!
//! Any replica may decide about anything at any time, and compare-and-swap keeps a single history.
//! There is therefore no leader election, and a lost race costs one call.

mod breakers;
mod circumstances;
mod endpoint_health;
mod evaluation;
mod failover;
mod memory;
mod moved_reads;
mod schedule;
mod shared_views;

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use fleet_rules::{
    BackendName,
    controller::{CALM, HOT, SPACING, TrialResult},
    ids::ServiceName,
};
use futures_util::{
    FutureExt, StreamExt,
    future::{BoxFuture, poll_immediate},
    stream::FuturesUnordered,
};
use indexmap::IndexMap;
use tokio::time::Instant;

use self::{
    circumstances::{Circumstances, IDLE},
    evaluation::{Evaluation, Next},
    memory::ServiceMemory,
    schedule::Schedule,
    shared_views::SharedViews,
};
use super::{
    DecisionContext,
    commit::{AT_ONCE, wait_after},
};
use crate::{
    aggregation::evaluation_queue::{TRIALS_WAITING, TrialReport},
    state::{config::ActiveConfig, shutdown::until_set},
    store::About,
};

/// The most backends, and the most services, in a round. A round grows by this number for each millisecond that
/// the store needs to respond, up to `LARGEST_ROUND`. An urgent backend thus waits about as long for healthy
/// ones as for the store, and a distant replica gets as much done as a near one.
const ROUND: usize = 64;
const LARGEST_ROUND: usize = 2048;

/// The minimum time between a service's evaluations when they are triggered by evaluations of its
/// backends. Without this limit, every report about a failing backend would also trigger an
/// evaluation of its service.
const ALONG: Duration = Duration::from_millis(50);

/// Evaluations without a problem fall due at multiples of this time, so that they share their rounds.
const BEAT: Duration = Duration::from_millis(100);

/// The state that the decision loop keeps between rounds.
struct Coordinator {
    ctx: Arc<DecisionContext>,
    due: Schedule<BackendName>,
    due_services: Schedule<ServiceName>,
    /// The memory of each service that is not being evaluated.
    memory: BTreeMap<ServiceName, Box<ServiceMemory>>,
    /// The services that are being evaluated, each with what has come up meanwhile.
    busy: BTreeMap<ServiceName, Postponed>,
    /// The evaluations that wait for the store.
    committing: FuturesUnordered<BoxFuture<'static, Evaluation>>,
    /// The backends and services whose last evaluation found a problem.
    hot: HashSet<About>,
    circumstances: Circumstances,
    round_size: usize,
    began: Instant,
    /// The configuration revision and the time of the last clean-up, which discards the state of
    /// backends and services that are no longer configured.
    cleaned: (u64, Instant),
}

/// What waits until a service's evaluation has ended.
#[derive(Default)]
struct Postponed {
    backends: BTreeSet<BackendName>,
    has_service: bool,
    trials: Vec<TrialReport>,
}

/// Runs the decision loop until the process shuts down.
pub(crate) async fn run(ctx: Arc<DecisionContext>) {
    let mut views = SharedViews::new();
    let mut coordinator = Coordinator {
        ctx: ctx.clone(),
        due: Schedule::default(),
        due_services: Schedule::default(),
        memory: BTreeMap::new(),
        busy: BTreeMap::new(),
        committing: FuturesUnordered::new(),
        hot: HashSet::new(),
        circumstances: Circumstances::new(),
        round_size: ROUND,
        began: Instant::now(),
        cleaned: (0, Instant::now()),
    };
    loop {
        coordinator.open_mail();
        let due = [coordinator.due.next(), coordinator.due_services.next()];
        let first = due.into_iter().flatten().min();
        ctx.evaluation_queue.set_next_due(first);
        let wake = first.unwrap_or_else(|| Instant::now() + CALM);
        tokio::select! {
            biased;
            () = until_set(&ctx.shutting_down) => return,
            Some(done) = coordinator.committing.next() => coordinator.finish(done),
            () = reach(wake) => coordinator.round(&mut views).await,
            () = ctx.evaluation_queue.arrived() => {}
        }
    }
}

impl Coordinator {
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
        // An agent can send any name.
        let fleet = self.ctx.config();
        let Some(service) = fleet.and_then(|fleet| service_of(&fleet, &answer.backend)) else {
            return;
        };
        if let Some(postponed) = self.busy.get_mut(&service) {
            let has_room = postponed.trials.len() < TRIALS_WAITING;
            return postponed.trials.extend(has_room.then_some(answer));
        }
        self.due.urge(answer.backend.clone(), now);
        let result = TrialResult::new(answer.lease, answer.outcome, answer.slow);
        let backends = &mut self.memory.entry(service).or_default().backends;
        let memory = backends.entry(answer.backend).or_default();
        memory.controller.trial_ended(result);
    }

    async fn round(&mut self, views: &mut SharedViews) {
        let start = Instant::now();
        let Some(fleet) = self.ctx.config() else {
            self.due.clear();
            self.due_services.clear();
            return;
        };
        self.forget_others_than(&fleet);
        self.circumstances.update(&self.ctx, self.hot.len());
        let mut evaluations = self.take_due(&fleet, start);
        if evaluations.is_empty() {
            return;
        }
        evaluations.iter_mut().for_each(Evaluation::measure);
        let ctx = self.ctx.clone();
        let own = SharedViews::encode(&ctx, &mut evaluations);
        let asked = Instant::now();
        let exchanged = self.beside_commits(views.exchange(&ctx, own)).await;
        let waited = asked.elapsed();
        self.round_size = (ROUND * (1 + waited.as_millis() as usize)).min(LARGEST_ROUND);
        for mut evaluation in evaluations {
            match &exchanged {
                Ok(()) => {
                    views.hand_to(&mut evaluation);
                    self.start(evaluation).await;
                }
                Err(error) => {
                    evaluation.postpone(start.elapsed() + wait_after(error));
                    self.finish(evaluation);
                }
            }
        }
        let took = start.elapsed();
        self.due.space(took.saturating_sub(waited));
        ctx.metrics.decide.observe(took);
    }

    /// Takes what is due out of the schedules, urgent services first. A service comes along with its backends,
    /// which aligns their schedules.
    fn take_due(&mut self, fleet: &Arc<ActiveConfig>, start: Instant) -> Vec<Evaluation> {
        let mut due = IndexMap::<ServiceName, (Vec<BackendName>, bool)>::new();
        for name in self.due.take(start, self.round_size) {
            if let Some(service) = service_of(fleet, &name) {
                due.entry(service).or_default().0.push(name);
            }
        }
        for name in self.due_services.take(start, self.round_size) {
            if fleet.file.services.contains_key(&name) {
                due.entry(name).or_default().1 = true;
            }
        }
        let mut evaluations = Vec::new();
        for (name, (mut backends, has_service)) in due {
            if let Some(postponed) = self.busy.get_mut(&name) {
                postponed.backends.extend(backends);
                postponed.has_service |= has_service;
                continue;
            }
            self.busy.insert(name.clone(), Postponed::default());
            backends.sort();
            evaluations.push(Evaluation {
                ctx: self.ctx.clone(),
                fleet: fleet.clone(),
                circumstances: self.circumstances.clone(),
                start,
                memory: self.memory.remove(&name).unwrap_or_default(),
                backends: backends.into_iter().map(Into::into).collect(),
                has_service: has_service || self.due_services.take_along(&name, ALONG, start),
                service: name.into(),
                next: Vec::new(),
            });
        }
        evaluations
    }

    /// Runs an evaluation until it ends or must wait for the store.
    async fn start(&mut self, evaluation: Evaluation) {
        while self.committing.len() >= AT_ONCE
            && let Some(done) = self.committing.next().await
        {
            self.finish(done);
        }
        let mut running = evaluation.run().boxed();
        match poll_immediate(&mut running).await {
            Some(done) => self.finish(done),
            None => self.committing.push(running),
        }
        // Agents' messages and the store's responses must not wait for the whole round.
        self.beside_commits(tokio::task::yield_now()).await;
    }

    /// Awaits `future`, while the evaluations that wait for the store go on.
    async fn beside_commits<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        loop {
            tokio::select! {
                biased;
                Some(done) = self.committing.next() => self.finish(done),
                output = &mut future => return output,
            }
        }
    }

    /// Stores the service's state from a finished evaluation, and schedules the next evaluations. Delays count
    /// from the start of the round, so that services that were evaluated together fall due together again.
    fn finish(&mut self, done: Evaluation) {
        let (service, now) = (done.service.name, Instant::now());
        for next in done.next {
            match next {
                Next::Regular(about, wait, is_hot) => {
                    let mut at = done.start + wait;
                    if wait >= CALM {
                        let past_beat = (at - self.began).as_nanos() % BEAT.as_nanos();
                        at -= Duration::from_nanos_u128(past_beat);
                    }
                    match about.clone() {
                        About::Backend(name) => self.due.at(name, at),
                        About::Service(name) => self.due_services.at(name, at),
                        About::Fleet => {}
                    }
                    if is_hot {
                        self.hot.insert(about);
                    } else {
                        self.hot.remove(&about);
                    }
                }
                Next::Extra(name, wait) => self.due.at(name, now + wait),
                Next::Hurried(name) => self.due.hurry(&name, now),
            }
        }
        self.memory.insert(service.clone(), done.memory);
        let postponed = self.busy.remove(&service).unwrap_or_default();
        for name in postponed.backends {
            self.due.resume(name, now);
        }
        if postponed.has_service {
            self.due_services.resume(service, now);
        }
        for answer in postponed.trials {
            self.trial_ended(answer, now);
        }
    }

    /// Forgets backends and services that are no longer configured.
    fn forget_others_than(&mut self, fleet: &ActiveConfig) {
        let (revision, at) = self.cleaned;
        if revision == fleet.revision && at.elapsed() < IDLE {
            return;
        }
        self.cleaned = (fleet.revision, Instant::now());
        self.circumstances.count_backends(fleet);
        let has_backend = |name: &BackendName| fleet.backend(name).is_some();
        let has_service = |name: &ServiceName| fleet.file.services.contains_key(name);
        self.due.retain(has_backend);
        self.due_services.retain(has_service);
        self.memory.retain(|name, memory| {
            memory.backends.retain(|name, _| has_backend(name));
            has_service(name)
        });
        self.hot.retain(|about| match about {
            About::Backend(name) => has_backend(name),
            About::Service(name) => has_service(name),
            About::Fleet => false,
        });
    }
}

/// Returns the service of a backend that is in the fleet file.
fn service_of(fleet: &ActiveConfig, name: &BackendName) -> Option<ServiceName> {
    let (service, settings) = fleet.file.services.get_key_value(name.service())?;
    let is_configured = settings.backends.contains_key(name.region());
    is_configured.then(|| service.clone())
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
