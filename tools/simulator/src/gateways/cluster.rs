//! Runs the control plane in the production layout: several whole replicas, each at its own site, and the
//! store that they share.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::Arc,
};

use anyhow::Context;
use control_plane::{simulation::WholeReplica, store::ReplicaId};
use fleet_rules::Timestamp;
use futures_util::{StreamExt, stream::BoxStream};
use rampmeter_api::v1;
use tokio::{sync::oneshot, task::spawn_local};
use tonic::Status;

use super::{links::Wires, rampmeter::unix_ms, store::Server};
use crate::{
    invariants::Invariants,
    model::{Clock, Stage},
    world::{
        SERVICE, map,
        mishaps::{Interruption, Process},
    },
};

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
            sites: (0..stage.world.replicas).map(|_| Site::default()).collect(),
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
        for (during, how) in self.stage.world.interruptions(Process::Replica, nth) {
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
        let (world, count) = (&self.stage.world, self.sites.len());
        let first = usize::from(world.nearest_first) * world.pop_of(agent);
        (0..count).map(|nth| url((first + nth) % count)).collect()
    }

    /// Returns the network between an agent and a replica's site, and the process at that site.
    fn reach(&self, agent: usize, address: &str) -> Option<(Wires, Arc<WholeReplica>)> {
        let world = &self.stage.world;
        let nth = (0..self.sites.len()).find(|nth| url(*nth) == address)?;
        let detour = map::to_replica(world, world.pop_of(agent), nth);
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
