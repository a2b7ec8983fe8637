//! The backend connections of the modelled proxies. Connections are reused between requests, and a
//! new one costs one round trip.

use std::{cell::Cell, rc::Rc, time::Duration};

use tokio::time::timeout;

use crate::{
    model::backends::{Backends, Reply},
    scenario::{Instance, calls::Call},
};

/// The reason why a request got no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    /// Connecting was refused or timed out, so the request was not sent.
    Connect,
    /// The request was sent, but the connection was reset or the response timed out.
    Sent,
    /// The endpoint has stopped, and ended a stream that it was serving.
    Cut,
}

/// One value for each endpoint at each gateway.
pub(super) struct ByEndpoint<T> {
    values: Vec<T>,
    regions: usize,
    endpoints: usize,
}

impl<T: Default> ByEndpoint<T> {
    pub(super) fn new(backends: &Backends) -> Self {
        let scenario = &backends.stage.scenario;
        let all = scenario.agents * scenario.regions * scenario.endpoints;
        Self {
            values: std::iter::repeat_with(T::default).take(all).collect(),
            regions: scenario.regions,
            endpoints: scenario.endpoints,
        }
    }

    pub(super) fn get(&self, gateway: usize, instance: Instance) -> &T {
        &self.values
            [(gateway * self.regions + instance.region) * self.endpoints + instance.endpoint]
    }
}

pub(super) struct Upstream {
    pub(super) backends: Rc<Backends>,
    /// The number of idle connections, and how often the endpoint had stopped when they were counted.
    idle: ByEndpoint<(Cell<u32>, Cell<u32>)>,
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

    /// Makes one attempt at a request, and returns the response's status.
    pub(super) async fn send(&self, call: &Call, instance: Instance) -> Result<u16, Failure> {
        let (idle, stops) = self.idle.get(call.agent, instance);
        let [stopped, crashed] = self.backends.watch(instance);
        if stops.replace(stopped.earlier) != stopped.earlier || self.backends.is_down(instance) {
            idle.set(0);
        }
        if idle.get() == 0 {
            let connect = self.backends.connect(call.agent, instance.region);
            let connected = timeout(self.connect_timeout, connect).await;
            if connected.is_err() || self.backends.is_down(instance) {
                return Err(Failure::Connect);
            }
        } else {
            idle.update(|count| count - 1);
        }
        let reply = tokio::select! {
            biased;
            () = crashed.happened() => return Err(Failure::Sent),
            () = stopped.happened(), if call.watches_until().is_some() => return Err(Failure::Cut),
            reply = timeout(self.answer_timeout, self.backends.ask(call, instance)) => reply,
        };
        match reply {
            Ok(Ok(Reply::Status(status, _))) => {
                idle.update(|count| count + 1);
                Ok(status)
            }
            // The headers have gone to the client, which waits for the body until its deadline.
            Ok(Ok(Reply::Stalled)) => std::future::pending().await,
            _ => Err(Failure::Sent),
        }
    }
}
