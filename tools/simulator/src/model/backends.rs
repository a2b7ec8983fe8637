//! Models backend endpoints, each with workers and a queue, and the network that leads to them. The
//! model tracks exact times, so a late timer delays a response but does not reduce capacity.

mod faults;
mod lifetime;

use std::{
    cell::{Cell, RefCell, RefMut},
    collections::{BTreeMap, VecDeque},
    rc::Rc,
    sync::Arc,
};

use tokio::{sync::oneshot, task::spawn_local};

use super::{Clock, Stage, event_loop::EventLoop, process::Process};
use crate::{
    scenario::{
        Instance,
        calls::{CACHE_HITS, Call, Caller, Profile},
        deployment::{COLD_TIMES, Phase},
        partial::{SLOW_BY, Symptom},
        trouble::Fault,
    },
    score::mean,
};

/// The seconds that an endpoint takes to produce an error response.
const ERROR_TAKES: f64 = 0.003;

/// The work for a cache hit, as a fraction of the work for a miss.
const HIT_TAKES: f64 = 0.025;

/// The window in seconds over which a region's load is measured to model congestion.
/// `MOST_CONGESTED` is the largest resulting slowdown factor.
const LOAD_SPAN: f64 = 2.0;
const MOST_CONGESTED: f64 = 60.0;

/// The largest factor by which queued requests slow down an endpoint's work.
const MOST_THRASHING: f64 = 10.0;

/// The most by which the work of rejecting requests delays an endpoint's next response, as a
/// multiple of the mean work per request.
const MOST_OWED: f64 = 20.0;

/// What an endpoint does with a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reply {
    /// An HTTP status and a Retry-After value in seconds. A value of 0 omits the header.
    Status(u16, u32),
    Reset,
    /// The headers of a 200, with a body that never ends.
    Stalled,
}

impl Reply {
    fn failure(status: u16) -> Self {
        match status {
            0 => Self::Reset,
            status => Self::Status(status, 0),
        }
    }
}

/// All endpoints behind one kind of gateway.
pub(crate) struct Backends {
    pub(crate) stage: Arc<Stage>,
    pub(crate) clock: Cell<Clock>,
    state: RefCell<State>,
    /// The number of requests that were sent to an endpoint that was completely down.
    pub(crate) reached_dead: Cell<u32>,
}

#[derive(Default)]
struct State {
    endpoints: Vec<Endpoint>,
    /// The recent start times of requests in each region.
    started: [VecDeque<f64>; 3],
    /// The rate limiter's state for each region and abusive client: the current second, and the
    /// number of requests in that second.
    limiter: BTreeMap<(usize, u32), (u32, u32)>,
    /// The number of attempts of each request that have reached an endpoint.
    arrivals: Vec<u8>,
    /// The endpoint that got each request's latest attempt.
    reached: Vec<Option<Instance>>,
    /// The region that has each user's last write.
    last_writes: BTreeMap<u32, usize>,
}

#[derive(Default)]
struct Endpoint {
    busy: f64,
    waiting: VecDeque<Job>,
    /// The seconds of work spent on rejecting requests, which is added to the next request that
    /// starts.
    owed: f64,
    event_loop: EventLoop<Job>,
    process: Process,
}

impl Endpoint {
    fn next_job(&mut self) -> Option<Job> {
        if self.waiting.is_empty() {
            self.waiting = self.event_loop.turn();
        }
        self.waiting.pop_front()
    }
}

struct Job {
    call: usize,
    came: f64,
    /// The number of times that the endpoint had crashed when the request was sent.
    crashes: u32,
    reply: oneshot::Sender<Reply>,
}

impl Backends {
    pub(crate) fn new(stage: Arc<Stage>, clock: Clock) -> Rc<Self> {
        let state = State {
            endpoints: stage
                .scenario
                .all_instances()
                .map(|_| Endpoint::default())
                .collect(),
            arrivals: vec![0; stage.calls.len()],
            reached: vec![None; stage.calls.len()],
            ..State::default()
        };
        Rc::new(Self {
            stage,
            clock: Cell::new(clock),
            state: RefCell::new(state),
            reached_dead: Cell::new(0),
        })
    }

    pub(crate) fn now(&self) -> f64 {
        self.clock.get().now()
    }

    /// Waits for the time that it takes an agent to open a new connection to a region.
    pub(crate) async fn connect(&self, agent: usize, region: usize) {
        let Stage { scenario, map, .. } = &*self.stage;
        let connected = map.connected(scenario, scenario.pop_of(agent), region, self.now());
        self.clock.get().reach(connected).await;
    }

    /// Sends a request from its gateway to an endpoint. Dropping the receiver closes the
    /// connection.
    pub(crate) fn ask(
        self: &Rc<Self>,
        call: &Call,
        instance: Instance,
    ) -> oneshot::Receiver<Reply> {
        let (reply, replied) = oneshot::channel();
        let now = self.now();
        let came = self.arrival(call, instance, now);
        let is_dead = self.is_dead(instance, now) || self.is_dead(instance, came);
        self.reached_dead.update(|count| count + u32::from(is_dead));
        let this = self.clone();
        let call = call.number;
        let crashes = self.endpoint(instance).process.crashes();
        spawn_local(async move {
            this.clock.get().reach(came).await;
            this.receive(
                instance,
                Job {
                    call,
                    came,
                    crashes,
                    reply,
                },
            );
        });
        replied
    }

    /// Returns whether an endpoint is completely down, and so fails health checks.
    pub(crate) fn is_dead(&self, instance: Instance, now: f64) -> bool {
        let mut troubles = self.stage.scenario.troubles_in(instance.region, now);
        self.is_down(instance)
            || troubles.any(|(trouble, _)| match trouble.fault {
                Fault::Errors { share, .. } => share >= 1.0,
                Fault::Unready { .. } => instance.endpoint == 0,
                Fault::BadEndpoint { share, .. } => share >= 1.0 && instance.endpoint == 0,
                Fault::Crash => instance.endpoint == 0,
                Fault::Partial(partial) => partial.kills(instance.endpoint),
                Fault::Hang | Fault::BlackHole => true,
                _ => false,
            })
    }

    /// Returns the endpoint that got a request's latest attempt.
    pub(crate) fn reached(&self, call: &Call) -> Option<Instance> {
        self.state.borrow().reached[call.number]
    }

    /// Returns the share of a region's workers that are busy.
    pub(crate) fn busy(&self, region: usize) -> f64 {
        let scenario = &self.stage.scenario;
        let state = self.state.borrow();
        let share = |instance| {
            state.endpoints[scenario.index(instance)].busy / self.workers(instance, self.now()).0
        };
        mean(scenario.instances(region).map(share))
    }

    fn endpoint(&self, instance: Instance) -> RefMut<'_, Endpoint> {
        let index = self.stage.scenario.index(instance);
        RefMut::map(self.state.borrow_mut(), |state| &mut state.endpoints[index])
    }

    fn arrival(&self, call: &Call, instance: Instance, sent: f64) -> f64 {
        let Stage { scenario, map, .. } = &*self.stage;
        map.arrival(scenario, scenario.pop_of(call.agent), instance.region, sent)
    }

    fn receive(self: &Rc<Self>, instance: Instance, job: Job) {
        let now = job.came;
        let scenario = &self.stage.scenario;
        let call = &self.stage.calls[job.call];
        self.state.borrow_mut().reached[job.call] = Some(instance);
        if self.is_lost(instance, &job) {
            return;
        }
        let hit = (call.coldness < scenario.bypass).then_some(Reply::Status(200, 0));
        let failure = self
            .failure(call, instance, now)
            .or_else(|| self.missing_write(call, instance));
        let watched = call.watches_until().map(|until| (until - now).max(0.0));
        if let Some(wait) = call.polls_for().or(watched).filter(|_| failure.is_none()) {
            let (this, end) = (self.clone(), now + wait + self.pause(instance, now + wait));
            spawn_local(async move { this.reply(instance, job, Reply::Status(200, 0), end).await });
            return;
        }
        match failure.or(hit).or_else(|| self.overflow(instance)) {
            Some(reply) => {
                let this = self.clone();
                spawn_local(
                    async move { this.reply(instance, job, reply, now + ERROR_TAKES).await },
                );
            }
            None => {
                if scenario.pool_timeout > 0.0 {
                    spawn_local(self.clone().time_out(instance, job.call, now));
                }
                if scenario.event_loop {
                    self.endpoint(instance).event_loop.receive(job, now);
                } else if scenario.newest_first {
                    self.endpoint(instance).waiting.push_front(job);
                } else {
                    self.endpoint(instance).waiting.push_back(job);
                }
                self.start_workers(instance, now);
                self.crash_if_too_full(instance);
            }
        }
    }

    /// Fails a request with 500 if it is still queued when the pool's timeout ends.
    async fn time_out(self: Rc<Self>, instance: Instance, call: usize, came: f64) {
        let end = came + self.stage.scenario.pool_timeout;
        self.clock.get().reach(end).await;
        let job = {
            let waiting = &mut self.endpoint(instance).waiting;
            let position = waiting
                .iter()
                .position(|job| job.call == call && job.came == came);
            position.and_then(|position| waiting.remove(position))
        };
        if let Some(job) = job {
            self.reply(instance, job, Reply::failure(500), end).await;
        }
    }

    async fn reply(&self, instance: Instance, job: Job, reply: Reply, sent: f64) {
        let arrival = self.arrival(&self.stage.calls[job.call], instance, sent);
        self.clock.get().reach(arrival).await;
        // Ignore send errors, because the gateway may have closed the connection.
        let _ = job.reply.send(reply);
    }

    /// Returns a 503 response if the endpoint's queue is full.
    fn overflow(&self, instance: Instance) -> Option<Reply> {
        let scenario = &self.stage.scenario;
        let endpoint = &mut self.endpoint(instance);
        (endpoint.waiting.len() >= scenario.queue).then(|| {
            let owed = endpoint.owed + scenario.refusal_cost * scenario.mean_work();
            endpoint.owed = owed.min(MOST_OWED * scenario.mean_work());
            Reply::Status(503, 0)
        })
    }

    fn start_workers(self: &Rc<Self>, instance: Instance, now: f64) {
        let scenario = &self.stage.scenario;
        let state = &mut *self.state.borrow_mut();
        let endpoint = &mut state.endpoints[scenario.index(instance)];
        let (workers, pace) = self.workers(instance, now);
        while endpoint.busy < workers
            && let Some(job) = endpoint.next_job()
        {
            if scenario.cancel && job.reply.is_closed() {
                continue;
            }
            endpoint.busy += 1.0;
            let start = now.max(job.came);
            let congestion = self.congestion(instance, &mut state.started[instance.region], start);
            let work = self.work(&self.stage.calls[job.call], instance, start) * congestion;
            let work = work * endpoint.process.coldness(scenario, instance, start);
            let thrashing = 1.0 + scenario.thrash * endpoint.waiting.len() as f64 / workers;
            let work =
                (work * thrashing.min(MOST_THRASHING) + std::mem::take(&mut endpoint.owed)) * pace;
            spawn_local(self.clone().finish(
                instance,
                job,
                start + self.pause(instance, start) + work,
            ));
        }
    }

    async fn finish(self: Rc<Self>, instance: Instance, job: Job, mut end: f64) {
        if self.stage.calls[job.call].caller == Caller::Poison {
            return self.run_poison(instance, job).await;
        }
        end += self.pause(instance, end);
        let scenario = &self.stage.scenario;
        let crashes = scenario.troubles.iter().filter(|trouble| {
            trouble.fault == Fault::Crash
                && instance.endpoint == 0
                && trouble.reaches(instance.region)
        });
        let crash = crashes
            .map(|trouble| scenario.start_of(trouble))
            .find(|at| (job.came..end).contains(at));
        let symptom = self.symptom(&self.stage.calls[job.call], instance, job.came);
        let reply = match symptom {
            Some(Symptom::Errors) => Reply::failure(500),
            Some(Symptom::Stall) => Reply::Stalled,
            Some(Symptom::Hang | Symptom::Slow) | None => Reply::Status(200, 0),
        };
        let (end, reply) = crash.map_or((end, reply), |at| (at, Reply::Reset));
        self.clock.get().reach(end).await;
        if self.is_lost(instance, &job) {
            return;
        }
        self.endpoint(instance).busy -= 1.0;
        if reply == Reply::Status(200, 0) {
            self.store(&self.stage.calls[job.call], instance);
        }
        if self.stage.scenario.event_loop && !job.reply.is_closed() {
            self.endpoint(instance).event_loop.keep_alive(end);
        }
        self.start_workers(instance, end);
        if symptom == Some(Symptom::Hang) {
            let mut connection = job.reply;
            return connection.closed().await;
        }
        self.reply(instance, job, reply, end).await;
    }

    /// Returns an endpoint's number of workers, and a factor on each request's work that
    /// compensates for rounding that number.
    pub(crate) fn workers(&self, instance: Instance, now: f64) -> (f64, f64) {
        let scenario = &self.stage.scenario;
        if scenario.capacity == 0.0 {
            return (f64::INFINITY, 1.0);
        }
        let troubles = scenario.troubles_in(instance.region, now);
        let resized = troubles.filter_map(|(trouble, _)| match trouble.fault {
            Fault::Resize { times } => Some(times),
            _ => None,
        });
        let capacity =
            scenario.capacity * scenario.sizes[instance.region] * resized.last().unwrap_or(1.0);
        let size = if instance.endpoint == 0 {
            scenario.unequal
        } else {
            1.0
        };
        let all_sizes = scenario.unequal + (scenario.endpoints - 1) as f64;
        let exact = capacity * scenario.mean_work() * size / all_sizes;
        let workers = exact.round().max(1.0);
        (workers, workers / exact)
    }

    /// Returns the seconds of work for a request that starts at `now`.
    fn work(&self, call: &Call, instance: Instance, now: f64) -> f64 {
        let scenario = &self.stage.scenario;
        let mut hits = if scenario.profile == Profile::Cached {
            CACHE_HITS
        } else {
            0.0
        };
        let mut work = call.work;
        for (trouble, _) in scenario.troubles_in(instance.region, now) {
            match trouble.fault {
                Fault::Slow { times } => work *= times,
                Fault::CacheMisses { hits: left } => hits = hits.min(left),
                _ => {}
            }
        }
        if scenario.phase(instance, now) == Phase::Cold {
            work *= COLD_TIMES;
        }
        if self.symptom(call, instance, now) == Some(Symptom::Slow) {
            work += SLOW_BY;
        }
        if call.coldness < hits {
            work * HIT_TAKES
        } else {
            work
        }
    }

    /// Returns the factor by which a region's load slows its work. The factor is 1 up to the
    /// request rate `knee`, and 20 at two and a half times that rate.
    fn congestion(&self, instance: Instance, started: &mut VecDeque<f64>, now: f64) -> f64 {
        let scenario = &self.stage.scenario;
        if scenario.knee == 0.0 {
            return 1.0;
        }
        started.push_back(now);
        while started.pop_front_if(|at| *at < now - LOAD_SPAN).is_some() {}
        let load =
            started.len() as f64 / LOAD_SPAN / (scenario.knee * scenario.sizes[instance.region]);
        (2.0 * (load - 1.0)).exp().clamp(1.0, MOST_CONGESTED)
    }
}
