//! A test fleet of two replicas and their agents in virtual time, with constant-rate clients and
//! components that can stall.

use std::{io, ops::Range, rc::Rc, sync::Arc, time::Duration};

use agent_core::fleet::local::Identity;
use control_plane::{
    simulation::{self, Replica},
    store::ReplicaId,
};
use fleet_config::Endpoint;
use fleet_rules::{AgentId, PopId, Timestamp};
use futures_util::{
    FutureExt, StreamExt,
    future::{LocalBoxFuture, join_all},
    stream::BoxStream,
};
use gateway_agent::simulation::{Agent, Network};
use rampmeter_api::v1;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, DuplexStream},
    sync::Semaphore,
    task::{LocalSet, spawn_local},
    time::{advance, sleep},
};
use tonic::Status;

use super::store::Hanging;
use crate::{
    gateways::{LEAD, links::Links, paused_runtime, rampmeter::unix_ms},
    model::Clock,
    tests::stage,
};

/// The time in seconds at which the stall begins.
pub(super) const TROUBLE: f64 = 5.0;

const NEVER: Range<f64> = f64::INFINITY..f64::INFINITY;

/// The time that the backend takes for each request.
const WORK: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Part {
    /// The agents stop running, so their requests and messages wait.
    Agents,
    /// Messages to and from the control plane are delayed until the stall is over.
    Streams,
    Store,
    /// Everything stops, and clients send their overdue requests afterwards.
    Machine,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Fleet {
    /// A line to add to the service's configuration.
    pub(super) yaml: &'static str,
    /// The number of agents connected to each replica.
    pub(super) agents: [usize; 2],
    /// The component that stalls, and for how many seconds.
    pub(super) stall: Option<(Part, f64)>,
    /// The number of agents that move from the first replica to the second when the stall
    /// begins.
    pub(super) moving: usize,
    pub(super) seconds: f64,
    /// The number of backend workers, or `None` for unlimited.
    pub(super) workers: Option<usize>,
}

/// The scheduled time of each of one client's requests, and whether the request was served.
pub(super) struct Answers(Vec<(f64, bool)>);

impl Answers {
    pub(super) fn served(&self, during: Range<f64>) -> usize {
        let all = self.0.iter();
        all.filter(|(at, served)| *served && during.contains(at))
            .count()
    }

    pub(super) fn refused(&self) -> usize {
        self.0.iter().filter(|(_, served)| !served).count()
    }
}

impl Fleet {
    /// Runs the fleet with the given clients. Each client has its own `x-key`, and sends its rate
    /// of requests per second to its range of agents in turn. The first client's `x-priority` is
    /// CRITICAL, and the others' is LOW.
    pub(super) fn run<const N: usize>(self, callers: [(f64, Range<usize>); N]) -> [Answers; N] {
        fastrand::seed(1);
        let run = async {
            let clock = Clock::start(LEAD);
            let agents = self.start(clock).await;
            let callers = callers.into_iter().enumerate();
            join_all(callers.map(|(key, (rate, at))| self.call(key, rate, &agents[at], clock)))
                .await
        };
        let mut answers = LocalSet::new().block_on(&paused_runtime().unwrap(), run);
        std::array::from_fn(|_| answers.remove(0))
    }

    fn stall_of(self, part: Part) -> Range<f64> {
        let stall = self.stall.filter(|(stalls, _)| *stalls == part);
        stall.map_or(NEVER, |(_, lasts)| TROUBLE..TROUBLE + lasts)
    }

    async fn start(self, clock: Clock) -> Vec<Rc<Agent>> {
        let file = format!(
            "pops: {{pop: {{region_order: [east]}}}}\nservices:\n  pay:\n    routes: [{{path_prefix: /}}]\n    \
             backends: {{east: {{endpoints: ['http://127.0.0.1:9000']}}}}\n    {}\n",
            self.yaml
        );
        let replicas = self.start_replicas(&file, clock).await;
        let stall = self.stall_of(Part::Machine);
        spawn_local(async move {
            clock.reach(stall.start).await;
            advance(Duration::from_secs_f64(stall.end - stall.start)).await;
        });
        let workers = Arc::new(Semaphore::new(
            self.workers.unwrap_or(Semaphore::MAX_PERMITS),
        ));
        let agent = |number| {
            let identity = Identity {
                agent: AgentId::new(&format!("agent{number}")).unwrap(),
                pop: PopId::new("pop").unwrap(),
            };
            let network = Rc::new(Uplink {
                number,
                workers: workers.clone(),
                clock,
                replicas: replicas.clone(),
                moves_at: match number {
                    _ if number < self.moving => TROUBLE,
                    _ if number < self.agents[0] => NEVER.start,
                    _ => -LEAD,
                },
            });
            let agent = Rc::new(Agent::new(identity, (1, file.clone()), network).unwrap());
            spawn_local(run_agent(agent.clone(), self.stall_of(Part::Agents), clock));
            agent
        };
        (0..self.agents.iter().sum()).map(agent).collect()
    }

    async fn start_replicas(self, file: &str, clock: Clock) -> [Links; 2] {
        let stage = match self.stall {
            Some((Part::Streams, lasts)) => stage(&format!("away warm={TROUBLE} lasts={lasts}")),
            _ => stage("healthy"),
        };
        let unix = Timestamp::from_millis(unix_ms(clock.now()));
        let shared = simulation::store(unix);
        let start = async |name| {
            let store = Hanging {
                store: shared.join(ReplicaId::new(name)),
                clock,
                during: self.stall_of(Part::Store),
            };
            let replica =
                Replica::on_store(file, unix, ReplicaId::new(name), Arc::new(store)).await;
            Links::new(stage.clone(), clock, Arc::new(replica.unwrap()))
        };
        [start("a").await, start("b").await]
    }

    async fn call(self, key: usize, rate: f64, agents: &[Rc<Agent>], clock: Clock) -> Answers {
        let mut sent = Vec::new();
        for (n, agent) in (0..(rate * self.seconds) as u32).zip(agents.iter().cycle()) {
            let at = f64::from(n) / rate;
            clock.reach(at).await;
            let request = http::Request::get("/")
                .header("host", "pay")
                .header("x-priority", if key == 0 { "CRITICAL" } else { "LOW" })
                .header("x-key", key);
            let answer = agent.serve([127, 0, 0, 1].into(), request.body(()).unwrap());
            sent.push(answer.map(move |answer| (at, answer.unwrap().unwrap().status() == 200)));
        }
        Answers(join_all(sent).await)
    }
}

/// Runs one agent, pausing it during `stall`. Agents start at random times within one second, so
/// that they report at different times.
async fn run_agent(agent: Rc<Agent>, stall: Range<f64>, clock: Clock) {
    clock.reach(fastrand::f64() - LEAD).await;
    tokio::select! {
        biased;
        () = clock.reach(stall.start) => clock.reach(stall.end).await,
        () = agent.run() => {}
    }
    agent.run().await;
}

/// The simulated network between one agent and the backend and replicas.
struct Uplink {
    number: usize,
    workers: Arc<Semaphore>,
    clock: Clock,
    replicas: [Links; 2],
    /// The time from which the agent can reach only the second replica instead of the first.
    moves_at: f64,
}

impl Network for Uplink {
    fn connect(&self, _: &Endpoint) -> LocalBoxFuture<'_, io::Result<DuplexStream>> {
        let (ours, theirs) = tokio::io::duplex(4096);
        tokio::spawn(answer(theirs, self.workers.clone()));
        async { Ok(ours) }.boxed_local()
    }

    fn call(
        &self,
        up: BoxStream<'static, v1::ConnectRequest>,
    ) -> BoxStream<'static, Result<v1::ConnectResponse, Status>> {
        if self.clock.now() >= self.moves_at {
            return self.replicas[1].call(self.number, up);
        }
        let down = self.replicas[0].call(self.number, up);
        down.take_until(self.clock.reach(self.moves_at)).boxed()
    }

    fn unix_ms(&self) -> u64 {
        unix_ms(self.clock.now())
    }
}

async fn answer(stream: DuplexStream, workers: Arc<Semaphore>) -> io::Result<()> {
    let mut lines = BufReader::new(stream).lines();
    while let Some(line) = lines.next_line().await? {
        if line.is_empty() {
            let _worker = workers.acquire().await;
            sleep(WORK).await;
            let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
            lines.get_mut().write_all(answer).await?;
        }
    }
    Ok(())
}
