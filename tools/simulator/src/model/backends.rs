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
    score::mean,
    world::{
        Place,
        calls::{CACHE_HITS, Call, Caller, Profile},
        deployment::{COLD_TIMES, Phase},
        partial::{SLOW_BY, Symptom},
        trouble::Fault,
    },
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
    reached: Vec<Option<Place>>,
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
                .world
                .all_places()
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
        let Stage { world, map, .. } = &*self.stage;
        let connected = map.connected(world, world.pop_of(agent), region, self.now());
        self.clock.get().reach(connected).await;
    }

    /// Sends a request from its gateway to an endpoint. Dropping the receiver closes the
    /// connection.
    pub(crate) fn ask(self: &Rc<Self>, call: &Call, place: Place) -> oneshot::Receiver<Reply> {
        let (reply, replied) = oneshot::channel();
        let now = self.now();
        let came = self.arrival(call, place, now);
        let is_dead = self.is_dead(place, now) || self.is_dead(place, came);
        self.reached_dead.update(|count| count + u32::from(is_dead));
        let this = self.clone();
        let call = call.number;
        let crashes = self.endpoint(place).process.crashes();
        spawn_local(async move {
            this.clock.get().reach(came).await;
            this.receive(
                place,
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
    pub(crate) fn is_dead(&self, place: Place, now: f64) -> bool {
        let mut troubles = self.stage.world.troubles_in(place.region, now);
        self.is_down(place)
            || troubles.any(|(trouble, _)| match trouble.fault {
                Fault::Errors { share, .. } => share >= 1.0,
                Fault::Unready { .. } => place.endpoint == 0,
                Fault::BadEndpoint { share, .. } => share >= 1.0 && place.endpoint == 0,
                Fault::Crash => place.endpoint == 0,
                Fault::Partial(partial) => partial.kills(place.endpoint),
                Fault::Hang | Fault::BlackHole => true,
                _ => false,
            })
    }

    /// Returns the endpoint that got a request's latest attempt.
    pub(crate) fn reached(&self, call: &Call) -> Option<Place> {
        self.state.borrow().reached[call.number]
    }

    /// Returns the share of a region's workers that are busy.
    pub(crate) fn busy(&self, region: usize) -> f64 {
        let world = &self.stage.world;
        let state = self.state.borrow();
        let share =
            |place| state.endpoints[world.index(place)].busy / self.workers(place, self.now()).0;
        mean(world.places(region).map(share))
    }

    fn endpoint(&self, place: Place) -> RefMut<'_, Endpoint> {
        let index = self.stage.world.index(place);
        RefMut::map(self.state.borrow_mut(), |state| &mut state.endpoints[index])
    }

    fn arrival(&self, call: &Call, place: Place, sent: f64) -> f64 {
        let Stage { world, map, .. } = &*self.stage;
        map.arrival(world, world.pop_of(call.agent), place.region, sent)
    }

    fn receive(self: &Rc<Self>, place: Place, job: Job) {
        let now = job.came;
        let world = &self.stage.world;
        let call = &self.stage.calls[job.call];
        self.state.borrow_mut().reached[job.call] = Some(place);
        if self.is_lost(place, &job) {
            return;
        }
        let hit = (call.coldness < world.bypass).then_some(Reply::Status(200, 0));
        let failure = self
            .failure(call, place, now)
            .or_else(|| self.missing_write(call, place));
        if let Some(wait) = call.polls_for().filter(|_| failure.is_none()) {
            let (this, end) = (self.clone(), now + wait + self.pause(place, now + wait));
            spawn_local(async move { this.reply(place, job, Reply::Status(200, 0), end).await });
            return;
        }
        match failure.or(hit).or_else(|| self.overflow(place)) {
            Some(reply) => {
                let this = self.clone();
                spawn_local(async move { this.reply(place, job, reply, now + ERROR_TAKES).await });
            }
            None => {
                if world.pool_timeout > 0.0 {
                    spawn_local(self.clone().time_out(place, job.call, now));
                }
                if world.event_loop {
                    self.endpoint(place).event_loop.receive(job, now);
                } else if world.newest_first {
                    self.endpoint(place).waiting.push_front(job);
                } else {
                    self.endpoint(place).waiting.push_back(job);
                }
                self.start_workers(place, now);
                self.crash_if_too_full(place);
            }
        }
    }

    /// Fails a request with 500 if it is still queued when the pool's timeout ends.
    async fn time_out(self: Rc<Self>, place: Place, call: usize, came: f64) {
        let end = came + self.stage.world.pool_timeout;
        self.clock.get().reach(end).await;
        let job = {
            let waiting = &mut self.endpoint(place).waiting;
            let position = waiting
                .iter()
                .position(|job| job.call == call && job.came == came);
            position.and_then(|position| waiting.remove(position))
        };
        if let Some(job) = job {
            self.reply(place, job, Reply::failure(500), end).await;
        }
    }

    async fn reply(&self, place: Place, job: Job, reply: Reply, sent: f64) {
        let arrival = self.arrival(&self.stage.calls[job.call], place, sent);
        self.clock.get().reach(arrival).await;
        // Ignore send errors, because the gateway may have closed the connection.
        let _ = job.reply.send(reply);
    }

    /// Returns a 503 response if the endpoint's queue is full.
    fn overflow(&self, place: Place) -> Option<Reply> {
        let world = &self.stage.world;
        let endpoint = &mut self.endpoint(place);
        (endpoint.waiting.len() >= world.queue).then(|| {
            let owed = endpoint.owed + world.refusal_cost * world.mean_work();
            endpoint.owed = owed.min(MOST_OWED * world.mean_work());
            Reply::Status(503, 0)
        })
    }

    fn start_workers(self: &Rc<Self>, place: Place, now: f64) {
        let world = &self.stage.world;
        let state = &mut *self.state.borrow_mut();
        let endpoint = &mut state.endpoints[world.index(place)];
        let (workers, pace) = self.workers(place, now);
        while endpoint.busy < workers
            && let Some(job) = endpoint.next_job()
        {
            if world.cancel && job.reply.is_closed() {
                continue;
            }
            endpoint.busy += 1.0;
            let start = now.max(job.came);
            let congestion = self.congestion(place, &mut state.started[place.region], start);
            let work = self.work(&self.stage.calls[job.call], place, start) * congestion;
            let work = work * endpoint.process.coldness(world, place, start);
            let thrashing = 1.0 + world.thrash * endpoint.waiting.len() as f64 / workers;
            let work =
                (work * thrashing.min(MOST_THRASHING) + std::mem::take(&mut endpoint.owed)) * pace;
            spawn_local(
                self.clone()
                    .finish(place, job, start + self.pause(place, start) + work),
            );
        }
    }

    async fn finish(self: Rc<Self>, place: Place, job: Job, mut end: f64) {
        if self.stage.calls[job.call].caller == Caller::Poison {
            return self.run_poison(place, job).await;
        }
        end += self.pause(place, end);
        let world = &self.stage.world;
        let crashes = world.troubles.iter().filter(|trouble| {
            trouble.fault == Fault::Crash && place.endpoint == 0 && trouble.reaches(place.region)
        });
        let crash = crashes
            .map(|trouble| world.start_of(trouble))
            .find(|at| (job.came..end).contains(at));
        let symptom = self.symptom(&self.stage.calls[job.call], place, job.came);
        let reply = match symptom {
            Some(Symptom::Errors) => Reply::failure(500),
            Some(Symptom::Stall) => Reply::Stalled,
            Some(Symptom::Hang | Symptom::Slow) | None => Reply::Status(200, 0),
        };
        let (end, reply) = crash.map_or((end, reply), |at| (at, Reply::Reset));
        self.clock.get().reach(end).await;
        if self.is_lost(place, &job) {
            return;
        }
        self.endpoint(place).busy -= 1.0;
        if reply == Reply::Status(200, 0) {
            self.store(&self.stage.calls[job.call], place);
        }
        if self.stage.world.event_loop && !job.reply.is_closed() {
            self.endpoint(place).event_loop.keep_alive(end);
        }
        self.start_workers(place, end);
        if symptom == Some(Symptom::Hang) {
            let mut connection = job.reply;
            return connection.closed().await;
        }
        self.reply(place, job, reply, end).await;
    }

    /// Returns an endpoint's number of workers, and a factor on each request's work that
    /// compensates for rounding that number.
    pub(crate) fn workers(&self, place: Place, now: f64) -> (f64, f64) {
        let world = &self.stage.world;
        if world.capacity == 0.0 {
            return (f64::INFINITY, 1.0);
        }
        let troubles = world.troubles_in(place.region, now);
        let resized = troubles.filter_map(|(trouble, _)| match trouble.fault {
            Fault::Resize { times } => Some(times),
            _ => None,
        });
        let capacity = world.capacity * world.sizes[place.region] * resized.last().unwrap_or(1.0);
        let size = if place.endpoint == 0 {
            world.unequal
        } else {
            1.0
        };
        let all_sizes = world.unequal + (world.endpoints - 1) as f64;
        let exact = capacity * world.mean_work() * size / all_sizes;
        let workers = exact.round().max(1.0);
        (workers, workers / exact)
    }

    /// Returns the seconds of work for a request that starts at `now`.
    fn work(&self, call: &Call, place: Place, now: f64) -> f64 {
        let world = &self.stage.world;
        let mut hits = if world.profile == Profile::Cached {
            CACHE_HITS
        } else {
            0.0
        };
        let mut work = call.work;
        for (trouble, _) in world.troubles_in(place.region, now) {
            match trouble.fault {
                Fault::Slow { times } => work *= times,
                Fault::CacheMisses { hits: left } => hits = hits.min(left),
                _ => {}
            }
        }
        if world.phase(place, now) == Phase::Cold {
            work *= COLD_TIMES;
        }
        if self.symptom(call, place, now) == Some(Symptom::Slow) {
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
    fn congestion(&self, place: Place, started: &mut VecDeque<f64>, now: f64) -> f64 {
        let world = &self.stage.world;
        if world.knee == 0.0 {
            return 1.0;
        }
        started.push_back(now);
        while started.pop_front_if(|at| *at < now - LOAD_SPAN).is_some() {}
        let load = started.len() as f64 / LOAD_SPAN / (world.knee * world.sizes[place.region]);
        (2.0 * (load - 1.0)).exp().clamp(1.0, MOST_CONGESTED)
    }
}
