//! A network that the caller provides, instead of sockets.

use std::{io, rc::Rc};

use fleet_config::Endpoint;
use futures_util::{future::LocalBoxFuture, stream::BoxStream};
use rampmeter_api::{AgentMessage, PlaneMessage};
use tokio::io::DuplexStream;
use tonic::Status;

/// What one agent reaches.
pub trait Network {
    /// Connects to an endpoint, which speaks plain HTTP.
    fn connect(&self, endpoint: &Endpoint) -> LocalBoxFuture<'_, io::Result<DuplexStream>>;

    /// Starts a stream to the control plane: sends `up`, and returns the answers.
    fn call(
        &self,
        up: BoxStream<'static, AgentMessage>,
    ) -> BoxStream<'static, Result<PlaneMessage, Status>>;

    /// The time of day, in Unix milliseconds.
    fn unix_ms(&self) -> u64;
}

tokio::task_local! {
    /// Set for all tasks of a simulated agent.
    pub static NETWORK: Rc<dyn Network>;
}

/// The network of the simulated agent whose task runs; `None` in any other agent.
pub fn network() -> Option<Rc<dyn Network>> {
    NETWORK.try_with(Rc::clone).ok()
}
