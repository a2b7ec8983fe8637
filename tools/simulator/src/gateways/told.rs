//! A model of an expertly tuned proxy, such as HAProxy with `maxconn`, `leastconn` and
//! `timeout queue 1s`. The proxy is given the true number of workers in its first region, and
//! queues excess requests by priority.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::Duration,
};

use tokio::{sync::oneshot, time::timeout};

use super::{
    plain::Plain,
    upstream::{ByEndpoint, Failure, Upstream},
};
use crate::{
    model::{
        backends::Backends,
        callers::{Answer, Gateways},
    },
    scenario::{
        Instance,
        calls::{Call, PRIORITIES},
    },
};

const QUEUE_TIMEOUT: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const SERVER_TIMEOUT: Duration = Duration::from_secs(60);

/// The queued requests, ordered by priority and then by arrival.
type Queue = BTreeMap<(Option<usize>, usize), oneshot::Sender<()>>;

pub(super) struct Told {
    upstream: Upstream,
    /// The plain proxy that retries requests whose connection failed.
    redispatch: Plain,
    in_flight: ByEndpoint<Cell<usize>>,
    /// The request queue of each gateway.
    queues: Vec<RefCell<Queue>>,
    /// How many gateways prefer each region.
    gateways: [f64; 3],
}

/// A concurrency slot that one gateway's request occupies at an endpoint.
struct Slot<'a>(&'a Told, usize, Instance);

impl Told {
    pub(super) fn new(backends: &Rc<Backends>) -> Self {
        let all = 0..backends.stage.scenario.agents;
        let prefer = |region| {
            all.clone()
                .filter(|gateway| backends.stage.order(*gateway)[0] == region)
                .count() as f64
        };
        Self {
            upstream: Upstream::new(backends, CONNECT_TIMEOUT, SERVER_TIMEOUT),
            redispatch: Plain::new(backends),
            in_flight: ByEndpoint::new(backends),
            gateways: std::array::from_fn(prefer),
            queues: all.map(|_| RefCell::default()).collect(),
        }
    }

    /// Acquires a concurrency slot at the least busy endpoint, if that endpoint has one free.
    fn free_slot(&self, call: &Call) -> Option<Slot<'_>> {
        let backends = &self.upstream.backends;
        let scenario = &backends.stage.scenario;
        let region = backends.stage.order(call.agent)[0];
        let endpoints = scenario.endpoints_at(backends.now());
        let load = |instance: &Instance| {
            (
                self.in_flight.get(call.agent, *instance).get(),
                (instance.endpoint + call.number) % scenario.endpoints,
            )
        };
        let listed = || scenario.instances(region).take(endpoints);
        let instance = if scenario.sticky {
            scenario.own_endpoint(call.user, listed(), backends.now())?
        } else {
            listed().min_by_key(load)?
        };
        let maxconn =
            (backends.workers(instance, backends.now()).0 / self.gateways[region]).floor() + 1.0;
        ((load(&instance).0 as f64) < maxconn).then(|| {
            self.in_flight
                .get(call.agent, instance)
                .update(|count| count + 1);
            Slot(self, call.agent, instance)
        })
    }

    async fn slot(&self, call: &Call) -> Slot<'_> {
        let has_priorities = self.upstream.backends.stage.scenario.priorities;
        let priority = PRIORITIES
            .iter()
            .position(|name| has_priorities && *name == call.priority);
        loop {
            if let Some(slot) = self.free_slot(call) {
                return slot;
            }
            let (wake, woken) = oneshot::channel();
            self.queues[call.agent]
                .borrow_mut()
                .insert((priority, call.number), wake);
            let _ = woken.await;
        }
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let Self(proxy, gateway, instance) = *self;
        proxy
            .in_flight
            .get(gateway, instance)
            .update(|count| count - 1);
        let mut queue = proxy.queues[gateway].borrow_mut();
        while queue
            .pop_first()
            .is_some_and(|(_, wake)| wake.send(()).is_err())
        {}
    }
}

impl Gateways for Told {
    async fn ask(&self, call: &Call) -> Answer {
        let Ok(slot) = timeout(QUEUE_TIMEOUT, self.slot(call)).await else {
            return Answer::Refused;
        };
        match self.upstream.send(call, slot.2).await {
            Ok(status) => Answer::From {
                region: slot.2.region,
                status,
            },
            Err(Failure::Sent) if !call.kind.method.is_idempotent() => Answer::Broken,
            Err(_) => self.redispatch.ask(call).await,
        }
    }
}
