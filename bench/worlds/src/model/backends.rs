//! Endpoints with workers and a queue, and the network to them. They keep exact times, so a late
//! timer delays an answer but costs no capacity.

use std::{
    cell::{Cell, RefCell, RefMut},
    collections::{BTreeMap, VecDeque},
    rc::Rc,
    sync::Arc,
};

use fastrand::Rng;
use tokio::{sync::oneshot, task::spawn_local};

use super::{Clock, Stage, event_loop::EventLoop};
use crate::{
    score::mean,
    world::{
        Place,
        calls::{CACHE_HITS, Call, Caller, Profile},
        trouble::{Fault, PAUSES_EVERY, Who},
    },
};

/// Seconds that an error takes.
const ERROR_TAKES: f64 = 0.003;

/// A cache hit takes this share of a miss.
const HIT_TAKES: f64 = 0.025;

/// Requests a second that a region's own limiter allows each abuser.
const ALLOWED: u32 = 2;

/// Seconds over which a region's latency follows its load, and the largest factor.
const LOAD_SPAN: f64 = 2.0;
const MOST_CONGESTED: f64 = 60.0;

/// The largest factor on work by the requests that wait.
const MOST_THRASHING: f64 = 10.0;

/// Refusals delay an endpoint's next answer by at most this many answers' work.
const MOST_OWED: f64 = 20.0;

/// What an endpoint does with a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reply {
    /// A status, with a Retry-After in seconds unless that is 0.
    Status(u16, u32),
    Reset,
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
    /// Requests that were sent to an endpoint that could serve none.
    pub(crate) reached_dead: Cell<u32>,
}

#[derive(Default)]
struct State {
    endpoints: Vec<Endpoint>,
    /// When each region lately started requests.
    started: [VecDeque<f64>; 3],
    /// By region and abuser: a second, and its requests.
    limiter: BTreeMap<(usize, u32), (u32, u32)>,
    /// How often each call has arrived.
    arrivals: Vec<u8>,
}

#[derive(Default)]
struct Endpoint {
    busy: f64,
    waiting: VecDeque<Job>,
    /// Seconds of work on refusals, which its next worker does first.
    owed: f64,
    event_loop: EventLoop<Job>,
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

    /// Waits for a new connection from an agent to a region.
    pub(crate) async fn connect(&self, agent: usize, region: usize) {
        let Stage { world, map, .. } = &*self.stage;
        let connected = map.connected(world, world.pop_of(agent), region, self.now());
        self.clock.get().reach(connected).await;
    }

    /// Sends a call's request from its gateway to an endpoint. Dropping the receiver closes the
    /// connection.
    pub(crate) fn ask(self: &Rc<Self>, call: &Call, place: Place) -> oneshot::Receiver<Reply> {
        let (reply, replied) = oneshot::channel();
        let now = self.now();
        let came = self.arrival(call, place, now);
        let is_dead = self.is_dead(place, now) || self.is_dead(place, came);
        self.reached_dead.update(|count| count + u32::from(is_dead));
        let (this, call) = (self.clone(), call.number);
        spawn_local(async move {
            this.clock.get().reach(came).await;
            this.receive(place, Job { call, came, reply });
        });
        replied
    }

    /// Whether an endpoint can serve nothing, and so fails a health check.
    pub(crate) fn is_dead(&self, place: Place, now: f64) -> bool {
        let mut troubles = self.stage.world.troubles_in(place.region, now);
        troubles.any(|(trouble, _)| match trouble.fault {
            Fault::Errors { share, .. } => share >= 1.0,
            Fault::BadEndpoint { share, .. } => share >= 1.0 && place.endpoint == 0,
            Fault::Crash => place.endpoint == 0,
            Fault::Hang | Fault::BlackHole => true,
            _ => false,
        })
    }

    /// The share of a region's workers that are busy.
    pub(crate) fn busy(&self, region: usize) -> f64 {
        let (world, state) = (&self.stage.world, self.state.borrow());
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
        let failure = self.failure(&self.stage.calls[job.call], place, now);
        match failure.or_else(|| self.overflow(place)) {
            Some(reply) => {
                let this = self.clone();
                spawn_local(async move { this.reply(place, job, reply, now + ERROR_TAKES).await });
            }
            None => {
                match self.stage.world.event_loop {
                    true => self.endpoint(place).event_loop.receive(job, now),
                    false => self.endpoint(place).waiting.push_back(job),
                }
                self.start_workers(place, now);
            }
        }
    }

    async fn reply(&self, place: Place, job: Job, reply: Reply, sent: f64) {
        let arrival = self.arrival(&self.stage.calls[job.call], place, sent);
        self.clock.get().reach(arrival).await;
        // The gateway may have closed the connection.
        let _ = job.reply.send(reply);
    }

    /// The error that a trouble makes of a request.
    fn failure(&self, call: &Call, place: Place, now: f64) -> Option<Reply> {
        let (world, state) = (&self.stage.world, &mut *self.state.borrow_mut());
        let nth = &mut state.arrivals[call.number];
        *nth = nth.wrapping_add(1);
        // The same attempt of the same call has the same luck behind every gateway.
        let attempt = (call.number as u64) << 8 | u64::from(*nth);
        let mut luck = Rng::with_seed(world.seed.rotate_left(40) ^ attempt).fork();
        let mut troubles = world.troubles_in(place.region, now);
        troubles.find_map(|(trouble, _)| match trouble.fault {
            Fault::Errors { share, status } if luck.f64() < share => Some(Reply::failure(status)),
            Fault::BadEndpoint { share, status } if place.endpoint == 0 && luck.f64() < share => {
                Some(Reply::failure(status))
            }
            Fault::Crash if place.endpoint == 0 => Some(Reply::Reset),
            Fault::BadUrl { status } if call.kind.is_search() => Some(Reply::failure(status)),
            Fault::Abuse { retry_after, .. } if call.caller == Caller::Abuser => {
                let (second, count) = state.limiter.entry((place.region, call.user)).or_default();
                *count = if *second == now as u32 { *count + 1 } else { 1 };
                *second = now as u32;
                (*count > ALLOWED).then_some(Reply::Status(429, retry_after))
            }
            _ => None,
        })
    }

    /// A 503 if the endpoint's queue is full.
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
        let (world, state) = (&self.stage.world, &mut *self.state.borrow_mut());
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
        end += self.pause(place, end);
        let world = &self.stage.world;
        let crashes = world.troubles.iter().filter(|trouble| {
            trouble.fault == Fault::Crash
                && place.endpoint == 0
                && (place.region == 0 || trouble.everywhere)
        });
        let crash = crashes
            .map(|trouble| world.start_of(trouble))
            .find(|at| (job.came..end).contains(at));
        let (end, reply) = crash.map_or((end, Reply::Status(200, 0)), |at| (at, Reply::Reset));
        self.clock.get().reach(end).await;
        self.endpoint(place).busy -= 1.0;
        if self.stage.world.event_loop && !job.reply.is_closed() {
            self.endpoint(place).event_loop.keep_alive(end);
        }
        self.start_workers(place, end);
        self.reply(place, job, reply, end).await;
    }

    /// An endpoint's workers, and the factor on their work that makes up for rounding their number.
    pub(crate) fn workers(&self, place: Place, now: f64) -> (f64, f64) {
        let world = &self.stage.world;
        if world.capacity == 0.0 {
            return (f64::INFINITY, 1.0);
        }
        let mut troubles = world.troubles_in(place.region, now);
        let has_grown = troubles.any(|(trouble, _)| trouble.fault == Fault::Growth);
        let capacity =
            world.capacity * world.sizes[place.region] * if has_grown { 2.0 } else { 1.0 };
        let exact = capacity * world.mean_work() / world.endpoints as f64;
        let workers = exact.round().max(1.0);
        (workers, workers / exact)
    }

    /// Seconds of work on a call that starts now.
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
        if call.coldness < hits {
            work * HIT_TAKES
        } else {
            work
        }
    }

    /// The factor on work by a region's load: 1 up to its knee, 20 at two and a half times that.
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

    /// Seconds for which an endpoint still stands still.
    fn pause(&self, place: Place, now: f64) -> f64 {
        let world = &self.stage.world;
        let left = world
            .troubles_in(place.region, now)
            .map(|(trouble, age)| match trouble.fault {
                Fault::Hang => trouble.lasts - age,
                Fault::Pauses { who: Who::One, .. } if place.endpoint > 0 => 0.0,
                Fault::Pauses { pause, who } => {
                    let turn = if who == Who::Turn { place.endpoint } else { 0 };
                    let offset = PAUSES_EVERY * turn as f64 / world.endpoints as f64;
                    pause - (age - offset).rem_euclid(PAUSES_EVERY)
                }
                _ => 0.0,
            });
        left.fold(0.0, f64::max)
    }
}
