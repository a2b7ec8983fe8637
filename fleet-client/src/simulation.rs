//! Lets a simulation replace the agent's sockets with its own network.

use std::{io, rc::Rc};

use fleet_config::Endpoint;
use futures_util::{future::LocalBoxFuture, stream::BoxStream};
use rampmeter_api::{AgentMessage, PlaneMessage};
use tokio::io::DuplexStream;
use tonic::Status;

/// The simulated network and clock that one agent sees.
pub trait Network {
    /// Opens a simulated connection to a backend endpoint. The connection carries plain HTTP,
    /// without TLS.
    fn connect(&self, endpoint: &Endpoint) -> LocalBoxFuture<'_, io::Result<DuplexStream>>;

    /// Opens a simulated stream to the control plane, sends the messages in `up` on it, and returns
    /// the control plane's messages.
    fn call(
        &self,
        up: BoxStream<'static, AgentMessage>,
    ) -> BoxStream<'static, Result<PlaneMessage, Status>>;

    /// Returns the simulated wall-clock time, in Unix milliseconds.
    fn unix_ms(&self) -> u64;
}

tokio::task_local! {
    /// The simulated network, which is set for all tasks of a simulated agent.
    pub static NETWORK: Rc<dyn Network>;
}

/// Returns the current task's simulated network, or `None` outside a simulation.
pub fn network() -> Option<Rc<dyn Network>> {
    NETWORK.try_with(Rc::clone).ok()
}
