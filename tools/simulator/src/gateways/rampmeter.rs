//! Runs the real code of the control plane and the agents in the simulation, from request routing
//! to the store. Client connections, TLS and the gRPC transport are left out.
//!
//! In the production layout, several replicas run, each at its own site, and share one store.

mod agents;
mod uplink;

use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    rc::Rc,
    sync::Arc,
};

use anyhow::Context;
use control_plane::{
    simulation::{Replica, WholeReplica},
    store::ReplicaId,
};
use fleet_rules::{Timestamp, rules::simulation};
use futures_util::{FutureExt, StreamExt, future::try_join_all, stream::BoxStream};
use rampmeter_api::v1::{self, fleet_service_server::FleetService};
use tokio::{
    sync::oneshot,
    task::{AbortHandle, spawn_local},
};
use tonic::Status;

use self::agents::AgentProcess;
use super::{
    links::{Links, Wires},
    operator::Operator,
    store::Server,
};
use crate::{
    invariants::Invariants,
    log::EXPLAIN,
    model::{
        Clock, Stage,
        backends::Backends,
        callers::{self, Answer, Gateways, Run},
        http,
    },
    scenario::{
        REGIONS, SERVICE,
        calls::Call,
        map,
        mishaps::{Interruption, Process},
        trouble::Fault,
    },
};

/// The simulated wall-clock time of the first request, in Unix milliseconds.
const UNIX_ZERO: f64 = 1.7e12;

/// The buffer size for each direction of a simulated connection, in bytes. Any request or response
/// fits.
const CONNECTION_BYTES: usize = 4096;

/// The interval between `rampctl explain` summaries in the log, in seconds.
const EXPLAINED_EVERY: f64 = 10.0;

/// The interval at which the agents' decisions are checked, in seconds.
const CHECKED_EVERY: f64 = 0.25;

pub(super) struct Fleet {
    plane: Plane,
    /// The revision and text of the fleet file with which agents start.
    file: RefCell<(u64, String)>,
    /// The process in each agent's place, or `None` while none runs.
    agents: RefCell<Vec<Option<Rc<AgentProcess>>>>,
}

/// The control plane of a scenario.
#[derive(Clone)]
enum Plane {
    Lone(Links),
    Cluster(Rc<Cluster>),
}

impl Plane {
    /// Calls `call` with a replica that runs, if there is one.
    async fn ask<T>(&self, call: impl AsyncFnOnce(&Replica) -> T) -> Option<T> {
        match self {
            Self::Lone(links) => Some(call(&links.replica()).await),
            Self::Cluster(cluster) => Some(call(cluster.running().pop()?.api()).await),
        }
    }
}

/// Starts a control plane with the scenario's fleet file.
pub(super) async fn start_replica(backends: &Backends) -> anyhow::Result<(Arc<Replica>, Links)> {
    let stage = &backends.stage;
    let clock = backends.clock.get();
    let file = fleet_file(backends);
    let replica =
        Arc::new(Replica::start(&file, Timestamp::from_millis(unix_ms(clock.now()))).await?);
    Ok((replica.clone(), Links::new(stage.clone(), clock, replica)))
}

fn fleet_file(backends: &Backends) -> String {
    let stage = &backends.stage;
    let address = |instance| stage.scenario.address(instance, backends.now()).to_string();
    stage
        .scenario
        .fleet_file(&stage.map, backends.now(), address)
}

impl Fleet {
    /// Starts a control plane and the agents.
    pub(super) async fn start(backends: &Rc<Backends>) -> anyhow::Result<Rc<Self>> {
        let (stage, clock) = (&backends.stage, backends.clock.get());
        let plane = match stage.scenario.replicas {
            1 => Plane::Lone(start_replica(backends).await?.1),
            _ => Plane::Cluster(Cluster::start(stage.clone(), clock, &fleet_file(backends)).await?),
        };
        let fleet = Rc::new(Self {
            plane,
            file: RefCell::default(),
            agents: RefCell::default(),
        });
        fleet.save_file().await;
        // The first agents have run before, so they know that the writes have never moved.
        let saved = v1::WriteRegions {
            decisions: vec![v1::WriteRegion {
                service: SERVICE.to_owned(),
                ..Default::default()
            }],
            ..Default::default()
        };
        fleet
            .agents
            .replace(fleet.start_agents(backends, "agent", &saved)?);
        Ok(fleet)
    }

    /// Sends the scenario's requests, and makes its changes to the fleet.
    pub(super) async fn run(self: &Rc<Self>, backends: &Rc<Backends>) -> anyhow::Result<Run> {
        let scenario = &backends.stage.scenario;
        let interruptions = (0..scenario.agents).map(|number| self.interrupt(backends, number));
        let (mut run, ..) = tokio::try_join!(
            callers::run(backends, self.clone()),
            self.restart(backends),
            self.deploy(backends),
            try_join_all(interruptions),
            self.check(backends),
        )?;
        if let Plane::Cluster(cluster) = &self.plane {
            cluster.invariants.check_writes(&backends.stage);
            cluster.invariants.check_clients(&backends.stage, &run);
            run.violations = cluster.invariants.violations();
        }
        Ok(run)
    }

    /// Carries out the operators' orders in a fleet with several replicas, and checks its invariants until
    /// the scenario ends.
    async fn check(&self, backends: &Backends) -> anyhow::Result<()> {
        let Plane::Cluster(cluster) = &self.plane else {
            return Ok(());
        };
        let (scenario, invariants) = (&backends.stage.scenario, &cluster.invariants);
        let agents = async {
            for step in 0..(scenario.end / CHECKED_EVERY) as u32 {
                backends
                    .clock
                    .get()
                    .reach(f64::from(step) * CHECKED_EVERY)
                    .await;
                for process in self.agents.borrow().iter().flatten() {
                    invariants.held(&process.name, &process.agent.decisions());
                }
            }
        };
        let held = || {
            let agents = self.agents.borrow();
            Vec::from_iter(
                agents
                    .iter()
                    .flatten()
                    .flat_map(|process| process.agent.decisions()),
            )
        };
        let operator = Operator {
            stage: &backends.stage,
            clock: backends.clock.get(),
            cluster,
        };
        let replicas = invariants.check_replicas(scenario, cluster, held);
        tokio::join!(replicas, async { tokio::join!(agents, operator.run()) }).0
    }

    /// Remembers the active fleet file, as an agent's state directory does.
    async fn save_file(&self) {
        if let Some(Some(active)) = self.plane.ask(async |replica| replica.fleet_file()).await {
            self.file.replace(active);
        }
    }

    /// Applies a fleet file, and returns `false` if the control plane cannot take it now.
    async fn apply(&self, file: &str) -> anyhow::Result<bool> {
        let applied = self
            .plane
            .ask(async |replica| replica.apply(file).await)
            .await;
        self.save_file().await;
        match (&self.plane, applied) {
            (Plane::Lone(_), Some(Err(error))) => Err(error),
            (_, applied) => Ok(matches!(applied, Some(Ok(())))),
        }
    }

    /// Restarts the control plane, adds endpoints or replaces the agents when the scenario says so.
    async fn restart(&self, backends: &Rc<Backends>) -> anyhow::Result<()> {
        let scenario = &backends.stage.scenario;
        let clock = backends.clock.get();
        for (nth, trouble) in scenario.troubles.iter().enumerate() {
            let at = scenario.start_of(trouble);
            match (&trouble.fault, &self.plane) {
                (Fault::PlaneRestart, Plane::Lone(links)) => {
                    clock.reach(at).await;
                    links.replace(start_replica(backends).await?.0);
                    self.save_file().await;
                }
                (Fault::ScaleOut { .. }, _) => {
                    clock.reach(at).await;
                    while !self.apply(&fleet_file(backends)).await? && clock.now() < scenario.end {
                        clock.reach(clock.now() + 1.0).await;
                    }
                }
                (Fault::NewAgents, _) => {
                    clock.reach(at - 1.0).await;
                    let agents =
                        self.start_agents(backends, &format!("new{nth}-"), &Default::default())?;
                    clock.reach(at).await;
                    self.agents.replace(agents);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Updates the fleet file whenever a deployment or a scale-down has removed or added endpoints.
    async fn deploy(&self, backends: &Backends) -> anyhow::Result<()> {
        let scenario = &backends.stage.scenario;
        if !scenario.deploys() {
            return Ok(());
        }
        let mut applied = fleet_file(backends);
        for second in 0..scenario.end as u32 {
            backends.clock.get().reach(second.into()).await;
            let file = fleet_file(backends);
            if file != applied && self.apply(&file).await? {
                applied = file;
            }
        }
        Ok(())
    }

    /// Periodically logs the summary that `rampctl explain` would print for each region.
    pub(super) fn explain_at_times(&self, backends: &Backends) {
        let stage = backends.stage.clone();
        let clock = backends.clock.get();
        let plane = self.plane.clone();
        spawn_local(async move {
            let scenario = &stage.scenario;
            let mut at = scenario.warm + EXPLAINED_EVERY / 2.0;
            while scenario.plane && at < scenario.end {
                clock.reach(at).await;
                for region in &REGIONS[..scenario.regions] {
                    let name = format!("{SERVICE}/{region}");
                    let request = tonic::Request::new(v1::ExplainBackendRequest { name });
                    let Some(reader) = plane.ask(async |replica| replica.reader()).await else {
                        continue;
                    };
                    // An explanation consults some rules, which must not count as their decisions.
                    let mut explaining = reader.explain_backend(request);
                    let uncounted = poll_fn(|cx| {
                        simulation::watch(&scenario.off, || explaining.poll_unpin(cx)).0
                    });
                    if let Ok(explained) = uncounted.await {
                        tracing::info!("{EXPLAIN}{}", explained.get_ref().summary);
                    }
                }
                at += EXPLAINED_EVERY;
            }
        });
    }
}

impl Gateways for Fleet {
    const BUFFERS_UPLOADS: bool = false;

    async fn ask(&self, call: &Call) -> Answer {
        let Ok(request) = http::request(call) else {
            return Answer::Broken;
        };
        // A load balancer passes over the agents that do not run. A request must not keep one alive.
        let agent = || {
            let agents = self.agents.borrow();
            let (before, from) = agents.split_at(call.agent);
            from.iter().chain(before).flatten().next().cloned()
        };
        // Requests go to random agents, so their numbers select random cores.
        if call.upload > 0.0 {
            let (mut ours, theirs) = tokio::io::duplex(CONNECTION_BYTES);
            let serve = |process: Rc<AgentProcess>| {
                process
                    .agent
                    .serve_connection(call.number, call.address().into(), theirs)
            };
            let Some(served) = agent().map(serve) else {
                return Answer::Broken;
            };
            let _connection = Connection(served.abort_handle());
            let exchanged = http::exchange(&mut ours, call).await;
            return exchanged.map_or(Answer::Broken, |(answer, _)| answer);
        }
        let serve = |process: Rc<AgentProcess>| {
            process
                .agent
                .serve_on(call.number, call.address().into(), request)
        };
        let Some(served) = agent().map(serve) else {
            return Answer::Broken;
        };
        let _connection = Connection(served.abort_handle());
        let Ok(Ok(response)) = served.await else {
            return Answer::Broken;
        };
        let field = |name: &str| response.headers().get(name).map(|value| value.as_bytes());
        http::answer(response.status().as_u16(), field)
    }
}

/// A client's connection. Dropping it cancels the request.
struct Connection(AbortHandle);

impl Drop for Connection {
    fn drop(&mut self) {
        self.0.abort();
    }
}

pub(crate) fn unix_ms(now: f64) -> u64 {
    (UNIX_ZERO + now * 1e3).round() as u64
}

pub(crate) struct Cluster {
    stage: Arc<Stage>,
    clock: Clock,
    wires: Wires,
    store: Arc<Server>,
    sites: Vec<Site>,
    pub(crate) invariants: Arc<Invariants>,
}

/// The place of one replica.
#[derive(Default)]
struct Site {
    /// The process, or `None` while none runs.
    replica: RefCell<Option<Arc<WholeReplica>>>,
    is_frozen: Cell<bool>,
    starts: Cell<u32>,
}

impl Cluster {
    /// Starts the replicas with this fleet file, and schedules their faults.
    pub(super) async fn start(
        stage: Arc<Stage>,
        clock: Clock,
        file: &str,
    ) -> anyhow::Result<Rc<Self>> {
        let parsed = fleet_config::model::Fleet::parse_lenient(file, "fleet.yaml")?;
        let service = parsed.service(SERVICE);
        let most_trials = service
            .breaker
            .explicit
            .trials
            .then_some(service.breaker.half_open_max_trials);
        let invariants = Arc::new(Invariants::new(&stage, clock, most_trials));
        let cluster = Rc::new(Self {
            wires: Wires::new(stage.clone(), clock),
            store: Server::start(stage.clone(), clock, invariants.clone()),
            sites: (0..stage.scenario.replicas)
                .map(|_| Site::default())
                .collect(),
            stage,
            clock,
            invariants,
        });
        for nth in 0..cluster.sites.len() {
            cluster.start_replica(nth);
            spawn_local(cluster.clone().interrupt(nth));
        }
        // The last replica is beside the store.
        let nearest = cluster.running().pop().context("no replica runs")?;
        nearest.api().apply(file).await?;
        Ok(cluster)
    }

    /// Starts a replica under a new name. The names keep the order of the sites.
    fn start_replica(&self, nth: usize) {
        let site = &self.sites[nth];
        site.starts.update(|starts| starts + 1);
        let name = ReplicaId::new(&format!("replica{nth}-{}", site.starts.get()));
        let store = self.store.join(name.clone(), nth);
        let unix = Timestamp::from_millis(unix_ms(self.clock.now()));
        site.replica
            .replace(Some(Arc::new(WholeReplica::start(name, store, unix))));
    }

    async fn interrupt(self: Rc<Self>, nth: usize) {
        let site = &self.sites[nth];
        let set_frozen = |is_frozen| {
            site.is_frozen.set(is_frozen);
            site.replica
                .borrow()
                .iter()
                .for_each(|replica| replica.set_frozen(is_frozen));
        };
        for (during, how) in self.stage.scenario.interruptions(Process::Replica, nth) {
            self.clock.reach(during.start).await;
            tracing::info!("simulator: replica {nth}: {how:?}");
            if how == Interruption::Freeze {
                set_frozen(true);
                self.clock.reach(during.end).await;
                set_frozen(false);
                continue;
            }
            if let Some(replica) = site.replica.take()
                && how == Interruption::Restart
            {
                replica.shut_down().await;
            }
            self.clock.reach(during.end).await;
            self.start_replica(nth);
        }
    }

    /// Returns the replicas that an operator can reach.
    pub(crate) fn running(&self) -> Vec<Arc<WholeReplica>> {
        let awake = self.sites.iter().filter(|site| !site.is_frozen.get());
        awake
            .filter_map(|site| site.replica.borrow().clone())
            .collect()
    }

    /// Returns the replicas' URLs in the order of an agent's address list.
    pub(super) fn urls(&self, agent: usize) -> Vec<String> {
        let (scenario, count) = (&self.stage.scenario, self.sites.len());
        let first = usize::from(scenario.nearest_first) * scenario.pop_of(agent);
        (0..count).map(|nth| url((first + nth) % count)).collect()
    }

    /// Returns the network between an agent and a replica's site, and the process at that site.
    fn reach(&self, agent: usize, address: &str) -> Option<(Wires, Arc<WholeReplica>)> {
        let scenario = &self.stage.scenario;
        let nth = (0..self.sites.len()).find(|nth| url(*nth) == address)?;
        let detour = map::to_replica(scenario, scenario.pop_of(agent), nth);
        let replica = self.sites[nth].replica.borrow().clone()?;
        Some((self.wires.with_detour(detour), replica))
    }

    /// Opens an agent's stream to the replica at `address`.
    pub(super) fn call(
        &self,
        agent: usize,
        address: &str,
        up: BoxStream<'static, v1::ConnectRequest>,
    ) -> BoxStream<'static, Result<v1::ConnectResponse, Status>> {
        let Some((wires, replica)) = self.reach(agent, address) else {
            return futures_util::stream::iter([Err(Status::unavailable("connection refused"))])
                .boxed();
        };
        // A stream must not keep a killed replica alive.
        let (replica, invariants) = (Arc::downgrade(&replica), self.invariants.clone());
        wires.stream(agent, up, |up| async move {
            let down = replica.upgrade().map(|replica| replica.accept(up));
            let observe = move |message: &Result<v1::ConnectResponse, Status>| {
                if let (Ok(message), Some(replica)) = (message, replica.upgrade()) {
                    invariants.sent(message, replica.is_isolated());
                }
            };
            futures_util::stream::iter(down)
                .flatten()
                .inspect(observe)
                .boxed()
        })
    }

    /// Asks the replica at `address` for its status, on behalf of an agent.
    /// Returns `None` if no process listens there.
    pub(super) fn survey(
        &self,
        agent: usize,
        address: &str,
        request: v1::SurveyRequest,
    ) -> Option<impl Future<Output = Option<v1::SurveyResponse>> + use<>> {
        let (wires, replica) = self.reach(agent, address)?;
        let replica = Arc::downgrade(&replica);
        let travel = move || {
            let (sender, arrived) = oneshot::channel();
            wires.post(agent, move || sender.send(()).unwrap_or_default());
            arrived
        };
        Some(async move {
            travel().await.ok()?;
            let response = replica.upgrade()?.survey(request);
            let response = response.await?;
            travel().await.ok()?;
            Some(response)
        })
    }
}

fn url(replica: usize) -> String {
    format!("http://replica{replica}.invalid:7700")
}
