//! What every step of a routed request needs.

use std::{pin::Pin, rc::Rc};

use fleet_client::admit::service::Service;
use fleet_config::HostLimits;

use crate::{
    core::{Core, Table},
    request::{agent_error::AgentError, client_request::Client, destination::Destination},
    serve::caller::Caller,
};

/// The context of one request. Clones are cheap, for work that outlives it.
#[derive(Debug, Clone)]
pub(crate) struct Context {
    pub(crate) core: Rc<Core>,
    /// The configuration that it was routed by.
    pub(crate) table: Rc<Table>,
    pub(crate) client: Rc<Client>,
    pub(crate) destination: Rc<Destination>,
    /// The route's own destination, if a split has chosen another.
    pub(crate) split_from: Option<Rc<Destination>>,
}

impl Context {
    /// The service that it goes to.
    pub(crate) fn service(&self) -> &Service {
        &self.destination.service
    }

    /// Limits of the client's connection.
    pub(crate) fn limits(&self) -> &HostLimits {
        &self.client.host.limits
    }

    /// Waits for something that an unsent request needs, while its caller stays and the agent runs.
    pub(crate) async fn wait_unsent<T>(
        &self,
        caller: &Caller,
        work: Pin<&mut impl Future<Output = T>>,
    ) -> Result<T, AgentError> {
        let end = &self.core.drain_end;
        let done = tokio::select! {
            biased;
            done = caller.watch(work) => Some(done),
            () = end.begun() => None,
        };
        // The requests that end now free their slots, but one that is sent now would be cut.
        done.filter(|_| !end.has_begun())
            .ok_or(AgentError::ShuttingDown)
    }

    /// The same for another destination.
    pub(crate) fn towards(&self, destination: &Rc<Destination>) -> Self {
        Self {
            destination: destination.clone(),
            split_from: None,
            ..self.clone()
        }
    }
}
