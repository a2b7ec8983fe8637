//! The context that is passed to every step of a request once it has been routed.

use std::{cell::Cell, pin::Pin, rc::Rc};

use agent_core::admit::{counts::responses::Delivery, service::Service};
use fleet_config::HostLimits;

use crate::{
    core::{Core, Table},
    request::{agent_error::AgentError, client_request::Client, destination::Destination},
    serve::caller::Caller,
};

/// The context of one routed request. Cloning is cheap, so that background work can outlive the
/// request.
#[derive(Debug, Clone)]
pub(crate) struct Context {
    pub(crate) core: Rc<Core>,
    /// The configuration that was used to route the request.
    pub(crate) table: Rc<Table>,
    pub(crate) client: Rc<Client>,
    pub(crate) destination: Rc<Destination>,
    /// The destination that the route would normally use. Set only if a traffic split has sent the
    /// request to a different service.
    pub(crate) split_from: Option<Rc<Destination>>,
    /// Whether the request needed a retry or another region, which rollouts count.
    pub(crate) delivery: Cell<Delivery>,
    /// The request's place in a chain of services, if its service has trusted callers.
    pub(crate) hop: Option<std::sync::Arc<agent_core::chain::Hop>>,
    /// Whether a trusted caller has signed the request's `baggage`, which must then stay unchanged.
    pub(crate) has_signed_baggage: bool,
}

impl Context {
    /// Returns the service that the request goes to.
    pub(crate) fn service(&self) -> &Service {
        &self.destination.service
    }

    /// Returns the limits that apply to the client's connection.
    pub(crate) fn limits(&self) -> &HostLimits {
        &self.client.host.limits
    }

    /// Returns the timeouts for the request's attempts.
    #[inline]
    pub(crate) fn timeouts(&self) -> fleet_config::Timeouts {
        if self.client.is_gateway {
            super::gateway::timeouts(self.destination.timeouts)
        } else {
            self.destination.timeouts
        }
    }

    /// Awaits `work` for a request that has not been forwarded yet. The wait ends early if the
    /// client disconnects or the agent shuts down.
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
        // If the time allowed for shutting down is almost over, reject the request even though its
        // wait succeeded. Finishing requests may still free a concurrency slot for it, but a
        // request forwarded this late would be cut off.
        done.filter(|_| !end.has_begun())
            .ok_or(AgentError::ShuttingDown)
    }

    /// Returns a copy of this request context that sends the request to `destination` instead.
    pub(crate) fn towards(&self, destination: &Rc<Destination>) -> Self {
        Self {
            destination: destination.clone(),
            split_from: None,
            ..self.clone()
        }
    }
}
