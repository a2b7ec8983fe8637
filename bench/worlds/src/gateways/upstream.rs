//! The connections of modelled proxies: kept between requests, and a round trip to make.

use std::{cell::Cell, rc::Rc, time::Duration};

use tokio::time::timeout;

use crate::{
    model::backends::{Backends, Reply},
    world::{Place, calls::Call},
};

/// Why there is no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    /// Nothing was sent.
    Connect,
    /// The connection was reset, or the time-out ran out.
    Sent,
}

/// One value for each endpoint at each gateway.
pub(super) struct ByEndpoint<T> {
    values: Vec<T>,
    regions: usize,
    endpoints: usize,
}

impl<T: Default> ByEndpoint<T> {
    pub(super) fn new(backends: &Backends) -> Self {
        let world = &backends.stage.world;
        let all = world.agents * world.regions * world.endpoints;
        Self {
            values: std::iter::repeat_with(T::default).take(all).collect(),
            regions: world.regions,
            endpoints: world.endpoints,
        }
    }

    pub(super) fn get(&self, gateway: usize, place: Place) -> &T {
        &self.values[(gateway * self.regions + place.region) * self.endpoints + place.endpoint]
    }
}

pub(super) struct Upstream {
    pub(super) backends: Rc<Backends>,
    idle: ByEndpoint<Cell<u32>>,
    connect_timeout: Duration,
    answer_timeout: Duration,
}

impl Upstream {
    pub(super) fn new(backends: &Rc<Backends>, connect: Duration, answer: Duration) -> Self {
        Self {
            backends: backends.clone(),
            idle: ByEndpoint::new(backends),
            connect_timeout: connect,
            answer_timeout: answer,
        }
    }

    /// One attempt; returns its status.
    pub(super) async fn send(&self, call: &Call, place: Place) -> Result<u16, Failure> {
        let idle = self.idle.get(call.agent, place);
        if idle.get() == 0 {
            let connect = self.backends.connect(call.agent, place.region);
            let connected = timeout(self.connect_timeout, connect).await;
            connected.map_err(|_| Failure::Connect)?;
        } else {
            idle.update(|count| count - 1);
        }
        match timeout(self.answer_timeout, self.backends.ask(call, place)).await {
            Ok(Ok(Reply::Status(status, _))) => {
                idle.update(|count| count + 1);
                Ok(status)
            }
            _ => Err(Failure::Sent),
        }
    }
}
