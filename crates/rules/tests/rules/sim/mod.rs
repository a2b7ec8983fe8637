//! Simulates a fleet in virtual time: agents in POPs, replicas, and a compare-and-set store. The
//! network delays, reorders, loses and duplicates messages. The same seed reproduces the same run.
//!
//! The simulation uses the product's real controller, and its rules for requesting reports,
//! reporting and admission. There is one backend in one region. Agents have no local breakers and
//! report no latencies.

// Each test file uses its own part of the simulator.
#![allow(dead_code, unreachable_pub)]

pub mod agent;
pub mod chaos;
pub mod replica;
pub mod rng;
pub mod statistics;

use std::{
    cell::Cell,
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    time::Duration,
};

use agent::Agent;
use fleet_rules::{
    AgentId, Breaker, BreakerPolicy, FleetView, PopId, Timestamp, TrialLease,
    breaker::{BreakerEvent, TrialOutcome},
    report_requests::SecondRound,
};
use replica::Replica;
use rng::Rng;
use statistics::{Report, Snapshot};

/// Microseconds of virtual time.
pub type Micros = u64;

pub const fn ms(ms: u64) -> Micros {
    ms * 1000
}

pub const fn secs(secs: u64) -> Micros {
    secs * 1_000_000
}

pub const fn micros(time: Duration) -> Micros {
    time.as_micros() as Micros
}

#[derive(Debug, Clone)]
pub struct Network {
    /// The inclusive range of one-way network delays, in milliseconds.
    pub delay_ms: (u64, u64),
    pub loss: f64,
    pub duplication: f64,
}

#[derive(Debug, Clone)]
pub struct Setup {
    pub seed: u64,
    pub pops: usize,
    pub replicas: usize,
    /// Share of the traffic for each agent; agent `i` is in POP `i % pops`.
    pub weights: Vec<f64>,
    /// The whole fleet's request rate, per second.
    pub rate: f64,
    pub network: Network,
    pub policy: BreakerPolicy,
    /// Whether failing requests get a 503 instead of a 500.
    pub overloads: bool,
    /// The share of responses that are slow, and their latency in milliseconds. Other responses
    /// take 5 ms.
    pub slow: Option<(f64, u64)>,
}

impl Setup {
    pub fn even(seed: u64, agents: usize, pops: usize, rate: f64) -> Self {
        Self {
            seed,
            pops,
            replicas: 2,
            weights: vec![1.0; agents],
            rate,
            network: Network {
                delay_ms: (3, 7),
                loss: 0.0,
                duplication: 0.0,
            },
            policy: BreakerPolicy::default(),
            overloads: false,
            slow: None,
        }
    }
}

/// A function from an agent's index and the time to the probability that a request fails.
pub type Fault = Box<dyn Fn(usize, Micros) -> f64>;

pub enum Event {
    Arrive,
    Outcome {
        agent: usize,
        life: u64,
        failed: bool,
        trial: Option<String>,
    },
    AgentTick(usize),
    AtReplica {
        replica: usize,
        agent: usize,
        message: ToReplica,
    },
    AtAgent {
        agent: usize,
        message: ToAgent,
    },
    ReplicaTick {
        replica: usize,
        life: u64,
    },
    Look {
        replica: usize,
    },
    AskOthers {
        replica: usize,
        life: u64,
        turn: SecondRound<usize>,
    },
    /// The store notifies replicas of a change.
    Hint {
        replica: usize,
    },
    Commit {
        replica: usize,
        life: u64,
        proposal: Box<replica::Proposal>,
    },
    Chaos(chaos::Chaos),
}

/// A scheduled simulation event. Events run earliest first, and ties run in the order they were
/// scheduled.
struct Scheduled {
    order: Reverse<(Micros, u64)>,
    event: Event,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        self.order == other.order
    }
}

impl Eq for Scheduled {}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.order.cmp(&other.order)
    }
}

#[derive(Clone)]
pub enum ToReplica {
    Report(Report),
    Trial(String, TrialOutcome),
}

#[derive(Clone)]
pub enum ToAgent {
    Decision(Box<Breaker>),
    /// Grants a trial lease. The number is the agent's restart count, because a real stream does
    /// not survive a restart.
    Grant(TrialLease, u64),
    /// Asks the agent to report immediately.
    ReportNow,
}

/// The store that the replicas share.
pub struct Store {
    pub up: bool,
    pub breaker: Breaker,
    /// Each replica's snapshot of its statistics, with the time it was written.
    pub snapshots: BTreeMap<usize, (Timestamp, Snapshot)>,
    /// Every breaker state ever committed, with its time and events.
    pub history: Vec<(Timestamp, Breaker, Vec<BreakerEvent>)>,
}

pub struct World {
    pub setup: Setup,
    pub now: Micros,
    pub rng: Rng,
    queue: BinaryHeap<Scheduled>,
    scheduled: u64,
    pub agents: Vec<Agent>,
    pub replicas: Vec<Replica>,
    pub store: Store,
    /// The number of trial leases granted so far.
    leases: Cell<u64>,
    pub fault: Fault,
    /// The time and agent index of each request that reached the backend.
    pub reached: Vec<(Micros, usize)>,
    /// The lease IDs of the trial requests that the backend is currently serving.
    pub trials_in_flight: Vec<String>,
    pub most_trials_in_flight: usize,
}

impl World {
    pub fn new(setup: Setup, fault: Fault) -> Self {
        let mut rng = Rng::new(setup.seed);
        let agents: Vec<Agent> = (0..setup.weights.len())
            .map(|i| Agent::new(pop_id(i % setup.pops), i % setup.replicas))
            .collect();
        let replicas = (0..setup.replicas).map(|_| Replica::started(0)).collect();
        let store = Store {
            up: true,
            breaker: Breaker::new(1, Timestamp::default()),
            snapshots: BTreeMap::new(),
            history: Vec::new(),
        };
        let ticks: Vec<Micros> = agents.iter().map(|_| rng.between(0, 20_000)).collect();
        let mut world = Self {
            now: 0,
            rng,
            queue: BinaryHeap::new(),
            scheduled: 0,
            agents,
            replicas,
            store,
            leases: Cell::new(0),
            fault,
            reached: Vec::new(),
            trials_in_flight: Vec::new(),
            most_trials_in_flight: 0,
            setup,
        };
        for (agent, at) in ticks.into_iter().enumerate() {
            world.after(at, Event::AgentTick(agent));
        }
        for replica in 0..world.replicas.len() {
            world.after(0, Event::ReplicaTick { replica, life: 0 });
        }
        world.after(0, Event::Arrive);
        world
    }

    pub fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.now / 1000)
    }

    pub fn after(&mut self, delay: Micros, event: Event) {
        self.scheduled += 1;
        self.queue.push(Scheduled {
            order: Reverse((self.now + delay, self.scheduled)),
            event,
        });
    }

    /// Sends a message over the simulated network, which delays it and may duplicate or lose it.
    pub fn send(&mut self, event: impl Fn() -> Event) {
        let Network {
            delay_ms: (low, high),
            loss,
            duplication,
        } = self.setup.network;
        let copies = 1 + u32::from(self.rng.chance(duplication));
        for _ in 0..copies {
            if !self.rng.chance(loss) {
                let delay = self.rng.between(ms(low), ms(high));
                self.after(delay, event());
            }
        }
    }

    pub fn run_until(&mut self, end: Micros) {
        self.run_while(end, |_| true);
    }

    /// Runs the simulation until `end`, or until `go_on` returns false after an event.
    pub fn run_while(&mut self, end: Micros, go_on: impl Fn(&Self) -> bool) {
        while let Some(next) = self.queue.pop() {
            let Reverse((at, _)) = next.order;
            if at > end {
                self.queue.push(next);
                break;
            }
            self.now = at;
            self.handle(next.event);
            if !go_on(self) {
                return;
            }
        }
        self.now = end;
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Arrive => {
                let gap = self.rng.exponential(1e6 / self.setup.rate);
                self.after(gap as Micros, Event::Arrive);
                let agent = self.rng.weighted(&self.setup.weights);
                self.request(agent);
            }
            Event::Outcome {
                agent,
                life,
                failed,
                trial,
            } => self.outcome(agent, life, failed, trial),
            Event::AgentTick(agent) => {
                self.after(ms(20), Event::AgentTick(agent));
                self.return_lease_if_late(agent);
                self.report_if_due(agent);
            }
            Event::AtReplica {
                replica,
                agent,
                message,
            } => self.at_replica(replica, agent, message),
            Event::AtAgent { agent, message } => self.at_agent(agent, message),
            Event::ReplicaTick { replica, life } => self.replica_tick(replica, life),
            Event::Look { replica } => self.look_if_due(replica),
            Event::AskOthers {
                replica,
                life,
                turn,
            } => self.ask_others(replica, life, turn),
            Event::Hint { replica } => self.evaluate_in(replica, 0),
            Event::Commit {
                replica,
                life,
                proposal,
            } => self.commit(replica, life, *proposal),
            Event::Chaos(chaos) => self.chaos(chaos),
        }
    }

    /// Returns whether every running agent rejects all requests.
    pub fn all_refuse(&self) -> bool {
        let now = self.time();
        self.agents
            .iter()
            .filter(|a| a.up)
            .all(|a| a.admission(&self.setup.policy, now) == 0.0)
    }

    /// Returns the merged view from all replicas' current snapshots.
    pub fn view(&self) -> FleetView {
        self.snapshots().view
    }

    /// Returns the sum of all replicas' current snapshots, with the counts of known and connected
    /// agents.
    fn snapshots(&self) -> Snapshot {
        let mut sum = Snapshot::default();
        for (written, snapshot) in self.store.snapshots.values() {
            if self.time().since(*written) < replica::SNAPSHOT_LIFE {
                sum.add(snapshot);
            }
        }
        let mut connected = BTreeMap::<&PopId, u32>::new();
        for agent in &self.agents {
            let is_connected = agent.up && self.replicas[agent.replica].up;
            *connected.entry(&agent.pop).or_default() += u32::from(is_connected);
        }
        sum.view.agents_known = self.agents.len() as u32;
        sum.view.agents_reporting = connected.values().sum();
        for pop in &mut sum.view.pops {
            pop.connected = connected[&pop.pop];
        }
        sum
    }

    /// Returns the state transitions committed so far.
    pub fn transitions(&self) -> Vec<&BreakerEvent> {
        self.store
            .history
            .iter()
            .flat_map(|(_, _, happenings)| happenings)
            .filter(|h| matches!(h, BreakerEvent::Transition { .. }))
            .collect()
    }
}

pub fn agent_id(agent: usize) -> AgentId {
    AgentId::new(&format!("agent-{agent:03}")).expect("a valid name")
}

pub fn pop_id(pop: usize) -> PopId {
    PopId::new(&format!("pop-{pop}")).expect("a valid name")
}
