//! Released ways to hold a request, as views of the [one queue](crate::admit::backpressure).

use std::sync::Arc;

use http::request::Parts;
use tokio::time::Instant;

use crate::admit::{
    backend::BackendIndex,
    backpressure::{Waiter, places::Places},
    gate::CoreGate,
    latency::stall::Stall,
    permit::Permit,
    refusal::{Denied, Refusal},
    service::{RequestInfo, Service},
};

/// Stands for a request. The queue need not tell retries from new ones.
#[derive(Debug, Clone, Copy)]
pub struct Fingerprint(());

impl Fingerprint {
    pub fn of(_client: u64, _request: &Parts) -> Self {
        Self(())
    }
}

/// A backend's learned limit at this agent.
#[derive(Debug)]
pub struct FailoverRoom(pub(crate) Arc<Places>);

impl FailoverRoom {
    /// `None`: there is no limit.
    pub fn get(&self) -> Option<u32> {
        self.0.limit()
    }

    /// It holds until another is learned.
    pub fn set(&self, limit: Option<u32>) {
        self.0.set_limit(limit);
    }

    /// Has no effect: the queue sees callers leave.
    pub fn set_callers_leave_soon(&self, _soon: bool) {}
}

impl crate::addresses::TargetAddress {
    /// Has no effect: the learned limit protects the siblings of an ejected endpoint.
    pub fn set_responds(&self, _responds: bool) {}
}

impl Stall {
    /// Has no effect: the queue knows how long its requests wait.
    pub fn set_queued(&self, _seconds: f64) {}
}

impl CoreGate {
    /// [`wait_in_queue`](Self::wait_in_queue) without a deadline.
    ///
    /// # Errors
    /// As there.
    pub async fn wait(
        &self,
        service: &Service,
        info: &RequestInfo,
        full: Refusal,
        make_room: &impl Fn(BackendIndex) -> bool,
    ) -> Result<Permit, Denied> {
        self.wait_in_queue(
            Waiter::new(service, info, None),
            Denied::Full(full),
            make_room,
        )
        .await
    }

    /// Now [`wait_in_queue`](Self::wait_in_queue).
    ///
    /// # Errors
    /// As there.
    pub async fn wait_for_permit(
        &self,
        (service, info, _): (&Service, &RequestInfo, Fingerprint),
        denied: Denied,
        until: Option<Instant>,
        make_room: &impl Fn(BackendIndex) -> bool,
    ) -> Result<Permit, Denied> {
        self.wait_in_queue(Waiter::new(service, info, until), denied, make_room)
            .await
    }
}
