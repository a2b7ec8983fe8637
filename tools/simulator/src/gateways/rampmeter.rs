//! Runs the real code of the control plane and the agents in the simulation, from request routing
//! to the store. Client connections, TLS and the gRPC transport are left out.

mod agents;
mod uplink;

use std::{cell::RefCell, future::poll_fn, rc::Rc, sync::Arc};

use control_plane::simulation::Replica;
use fleet_rules::{Timestamp, rules::simulation};
use futures_util::{FutureExt, future::try_join_all};
use rampmeter_api::v1::{self, fleet_service_server::FleetService};
use tokio::task::{AbortHandle, spawn_local};

use self::agents::AgentProcess;
use super::{cluster::Cluster, links::Links, operator::Operator};
use crate::{
    log::EXPLAIN,
    model::{
        backends::Backends,
        callers::{self, Answer, Gateways, Run},
        http,
    },
    world::{REGIONS, SERVICE, calls::Call, trouble::Fault},
};

/// The simulated wall-clock time of the first request, in Unix milliseconds.
const UNIX_ZERO: f64 = 1.7e12;

/// The port of the first endpoint. The other endpoints use the ports that follow, and then their replacements.
const FIRST_PORT: usize = 9000;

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
    let world = &stage.world;
    let address = |place| {
        let replaced = world.generation(place, backends.now()) * world.all_places().count();
        format!("127.0.0.1:{}", FIRST_PORT + replaced + world.index(place))
    };
    stage.world.fleet_file(&stage.map, backends.now(), address)
}

impl Fleet {
    /// Starts a control plane and the agents.
    pub(super) async fn start(backends: &Rc<Backends>) -> anyhow::Result<Rc<Self>> {
        let (stage, clock) = (&backends.stage, backends.clock.get());
        let plane = match stage.world.replicas {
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
        let world = &backends.stage.world;
        let interruptions = (0..world.agents).map(|number| self.interrupt(backends, number));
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
        let (world, invariants) = (&backends.stage.world, &cluster.invariants);
        let agents = async {
            for step in 0..(world.end / CHECKED_EVERY) as u32 {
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
        let replicas = invariants.check_replicas(world, cluster, held);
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
        let world = &backends.stage.world;
        let clock = backends.clock.get();
        for (nth, trouble) in world.troubles.iter().enumerate() {
            let at = world.start_of(trouble);
            match (&trouble.fault, &self.plane) {
                (Fault::PlaneRestart, Plane::Lone(links)) => {
                    clock.reach(at).await;
                    links.replace(start_replica(backends).await?.0);
                    self.save_file().await;
                }
                (Fault::ScaleOut { .. }, _) => {
                    clock.reach(at).await;
                    while !self.apply(&fleet_file(backends)).await? && clock.now() < world.end {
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
        let world = &backends.stage.world;
        if !world.deploys() {
            return Ok(());
        }
        let mut applied = fleet_file(backends);
        for second in 0..world.end as u32 {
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
            let world = &stage.world;
            let mut at = world.warm + EXPLAINED_EVERY / 2.0;
            while world.plane && at < world.end {
                clock.reach(at).await;
                for region in &REGIONS[..world.regions] {
                    let name = format!("{SERVICE}/{region}");
                    let request = tonic::Request::new(v1::ExplainBackendRequest { name });
                    let Some(reader) = plane.ask(async |replica| replica.reader()).await else {
                        continue;
                    };
                    // An explanation consults some rules, which must not count as their decisions.
                    let mut explaining = reader.explain_backend(request);
                    let uncounted =
                        poll_fn(|cx| simulation::watch(&world.off, || explaining.poll_unpin(cx)).0);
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
