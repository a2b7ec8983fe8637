//! Lets a simulation replace the agent's sockets with its own network, and its state directory.

use std::{cell::RefCell, io, rc::Rc};

use fleet_config::Endpoint;
use futures_util::{
    future::{BoxFuture, LocalBoxFuture},
    stream::BoxStream,
};
use rampmeter_api::v1;
use tokio::io::DuplexStream;
use tonic::Status;

use crate::fleet::{control::Control, drive::Shared};

/// The simulated network and clock that one agent sees.
pub trait Network {
    /// Opens a simulated connection to a backend endpoint. The connection carries plain HTTP,
    /// without TLS.
    fn connect(&self, endpoint: &Endpoint) -> LocalBoxFuture<'_, io::Result<DuplexStream>>;

    /// Opens a simulated stream to the control plane, sends the messages in `up` on it, and returns
    /// the control plane's messages.
    fn call(
        &self,
        up: BoxStream<'static, v1::ConnectRequest>,
    ) -> BoxStream<'static, Result<v1::ConnectResponse, Status>>;

    /// Returns the URLs of the control plane's replicas, in the agent's order. By default there is one.
    fn replicas(&self) -> Vec<String> {
        vec!["http://control-plane.invalid:7700".to_owned()]
    }

    /// Like [`Self::call`], but to the replica with this URL.
    fn call_replica(
        &self,
        _url: &str,
        up: BoxStream<'static, v1::ConnectRequest>,
    ) -> BoxStream<'static, Result<v1::ConnectResponse, Status>> {
        self.call(up)
    }

    /// Asks the replica with this URL for its status. By default, no replica responds.
    fn survey(
        &self,
        _url: &str,
        _request: v1::SurveyRequest,
    ) -> BoxFuture<'static, Option<v1::SurveyResponse>> {
        Box::pin(async { None })
    }

    /// Returns the agent's state directory. By default, it has none.
    fn disk(&self) -> Option<Disk> {
        None
    }

    /// Returns the simulated wall-clock time, in Unix milliseconds.
    fn unix_ms(&self) -> u64;
}

/// A simulated state directory, which keeps only the write regions.
#[derive(Debug, Clone, Default)]
pub struct Disk(Rc<RefCell<v1::WriteRegions>>);

impl Disk {
    /// Creates the directory of an agent that has run before.
    pub fn with(saved: v1::WriteRegions) -> Self {
        Self(Rc::new(RefCell::new(saved)))
    }

    /// Gives an agent that is starting what the directory holds.
    pub fn restore(&self, control: &mut Control) {
        control.restore_write_regions(self.0.borrow().clone(), control.clock.now());
    }

    /// Saves the agent's changes. Never returns.
    pub async fn keep(self, control: Shared) {
        let unsaved = control.lock().write_regions.unsaved.clone();
        loop {
            unsaved.notified().await;
            let known = &mut control.lock().write_regions;
            let (changes, list) = known.for_saving();
            self.0.replace(list);
            known.note_saved(changes);
        }
    }
}

tokio::task_local! {
    /// The simulated network, which is set for all tasks of a simulated agent.
    pub static NETWORK: Rc<dyn Network>;
}

/// Returns the current task's simulated network, or `None` outside a simulation.
pub fn network() -> Option<Rc<dyn Network>> {
    NETWORK.try_with(Rc::clone).ok()
}
