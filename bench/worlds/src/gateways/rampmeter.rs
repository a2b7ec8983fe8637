//! Runs the real code of the control plane and the agents in the simulation, from request routing
//! to the store. Client connections, TLS and the gRPC transport are left out.

use std::{cell::RefCell, future::poll_fn, io, num::NonZeroUsize, rc::Rc, sync::Arc};

use anyhow::{Context, anyhow};
use breaker_core::{AgentId, PopId, Timestamp, rules::simulation};
use control_plane::simulation::Replica;
use fleet_config::Endpoint;
use futures_util::{FutureExt, future::LocalBoxFuture, stream::BoxStream};
use gateway_agent::{
    fleet::local::Identity,
    simulation::{Agent, Network},
};
use rampmeter_api::{
    AgentMessage, PlaneMessage,
    v1::{self, fleet_service_server::FleetService},
};
use tokio::{
    io::DuplexStream,
    task::{AbortHandle, spawn_local},
};
use tonic::Status;
use tracing::Instrument;

use super::links::Links;
use crate::{
    log::{AGENT, EXPLAIN},
    model::{
        backends::Backends,
        callers::{Answer, Gateways},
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

pub(super) struct Fleet {
    links: Links,
    agents: RefCell<Vec<Rc<Agent>>>,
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
    pub(super) async fn start(backends: &Rc<Backends>) -> anyhow::Result<Self> {
        let (_, links) = start_replica(backends).await?;
        let agents = RefCell::new(Self::start_agents(backends, &links, "agent")?);
        Ok(Self { links, agents })
    }

    /// Restarts the control plane, adds endpoints or replaces the agents when the scenario says so.
    pub(super) async fn restart(&self, backends: &Rc<Backends>) -> anyhow::Result<()> {
        let world = &backends.stage.world;
        let clock = backends.clock.get();
        for (nth, trouble) in world.troubles.iter().enumerate() {
            let at = world.start_of(trouble);
            if trouble.fault == Fault::PlaneRestart {
                clock.reach(at).await;
                self.links.replace(start_replica(backends).await?.0);
            } else if matches!(trouble.fault, Fault::ScaleOut { .. }) {
                clock.reach(at).await;
                self.links.replica().apply(&fleet_file(backends)).await?;
            } else if trouble.fault == Fault::NewAgents {
                clock.reach(at - 1.0).await;
                let agents = Self::start_agents(backends, &self.links, &format!("new{nth}-"))?;
                clock.reach(at).await;
                self.agents.replace(agents);
            }
        }
        Ok(())
    }

    /// Updates the fleet file whenever a deployment or a scale-down has removed or added endpoints.
    pub(super) async fn deploy(&self, backends: &Backends) -> anyhow::Result<()> {
        let world = &backends.stage.world;
        if !world.deploys() {
            return Ok(());
        }
        let mut applied = fleet_file(backends);
        for second in 0..world.end as u32 {
            backends.clock.get().reach(second.into()).await;
            let file = fleet_file(backends);
            if file != applied {
                self.links.replica().apply(&file).await?;
                applied = file;
            }
        }
        Ok(())
    }

    /// Starts the agents at random times within one second, so that they report at different times.
    fn start_agents(
        backends: &Rc<Backends>,
        links: &Links,
        name: &str,
    ) -> anyhow::Result<Vec<Rc<Agent>>> {
        let world = &backends.stage.world;
        let clock = backends.clock.get();
        let start = clock.now();
        let config = links
            .replica()
            .fleet()
            .context("the fleet file is not in force")?;
        let cores = NonZeroUsize::new(world.cores).context("an agent needs a core")?;
        let mut agents = Vec::new();
        for number in 0..world.agents {
            let identity = Identity {
                agent: AgentId::new(&format!("{name}{number}"))?,
                pop: PopId::new(&format!("pop{}", world.pop_of(number)))?,
            };
            let network = Rc::new(Uplink {
                agent: number,
                backends: backends.clone(),
                links: links.clone(),
            });
            let span = tracing::info_span!(AGENT, name = %identity.agent);
            let file = (config.revision, config.yaml.clone());
            let agent = Agent::with_cores(identity, file, network, cores)
                .map_err(|error| anyhow!(error))?;
            let agent = Rc::new(agent);
            agents.push(agent.clone());
            let at = start + fastrand::f64();
            spawn_local(async move {
                clock.reach(at).await;
                agent.run().instrument(span).await;
            });
        }
        Ok(agents)
    }

    /// Periodically logs the summary that `rampctl explain` would print for each region.
    pub(super) fn explain_at_times(&self, backends: &Backends) {
        let stage = backends.stage.clone();
        let clock = backends.clock.get();
        let links = self.links.clone();
        spawn_local(async move {
            let world = &stage.world;
            let mut at = world.warm + EXPLAINED_EVERY / 2.0;
            while world.plane && at < world.end {
                clock.reach(at).await;
                for region in &REGIONS[..world.regions] {
                    let name = format!("{SERVICE}/{region}");
                    let request = tonic::Request::new(v1::ExplainBackendRequest { name });
                    let reader = links.replica().reader();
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
        // Requests go to random agents, so their numbers select random cores.
        let agent = self.agents.borrow()[call.agent].clone();
        if call.upload > 0.0 {
            let (mut ours, theirs) = tokio::io::duplex(CONNECTION_BYTES);
            let served = agent.serve_connection(call.number, call.address().into(), theirs);
            let _connection = Connection(served.abort_handle());
            let exchanged = http::exchange(&mut ours, call).await;
            return exchanged.map_or(Answer::Broken, |(answer, _)| answer);
        }
        let served = agent.serve_on(call.number, call.address().into(), request);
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

/// The simulated network between one agent and the backends and control plane.
struct Uplink {
    agent: usize,
    backends: Rc<Backends>,
    links: Links,
}

impl Network for Uplink {
    fn connect(&self, endpoint: &Endpoint) -> LocalBoxFuture<'_, io::Result<DuplexStream>> {
        let index = usize::from(endpoint.port).wrapping_sub(FIRST_PORT);
        let world = &self.backends.stage.world;
        let place = world.all_places().nth(index % world.all_places().count());
        let connect = async move {
            let place = place.ok_or(io::ErrorKind::ConnectionRefused)?;
            self.backends.connect(self.agent, place.region).await;
            if self.backends.is_down(place) {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            let (ours, theirs) = tokio::io::duplex(CONNECTION_BYTES);
            spawn_local(http::serve(self.backends.clone(), place, theirs));
            Ok(ours)
        };
        connect.boxed_local()
    }

    fn call(
        &self,
        up: BoxStream<'static, AgentMessage>,
    ) -> BoxStream<'static, Result<PlaneMessage, Status>> {
        self.links.call(self.agent, up)
    }

    fn unix_ms(&self) -> u64 {
        unix_ms(self.backends.now())
    }
}

pub(crate) fn unix_ms(now: f64) -> u64 {
    (UNIX_ZERO + now * 1e3).round() as u64
}
