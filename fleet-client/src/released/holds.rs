//! Keeps the released APIs for queueing requests working, as thin wrappers around the [backpressure
//! queue](crate::admit::backpressure).

use std::sync::Arc;

use http::request::Parts;
use tokio::time::Instant;

use crate::admit::{
    backend::BackendIndex,
    backpressure::{Waiter, learned_slots::LearnedSlots},
    gate::CoreGate,
    latency::stall::Stall,
    permit::Permit,
    rejection::{Denied, Rejected},
    service::{RequestInfo, Service},
};

/// An empty placeholder for a request's identity, kept for compatibility. The queue does not need
/// to distinguish retries from new requests.
#[derive(Debug, Clone, Copy)]
pub struct Fingerprint(());

impl Fingerprint {
    pub fn of(_client: u64, _request: &Parts) -> Self {
        Self(())
    }
}

/// This agent's share of a backend's learned concurrency limit.
#[derive(Debug)]
pub struct FailoverRoom(pub(crate) Arc<LearnedSlots>);

impl FailoverRoom {
    /// Returns the concurrency limit, or `None` if there is no limit.
    pub fn get(&self) -> Option<u32> {
        self.0.limit()
    }

    /// Sets the concurrency limit, which applies until a new one is learned.
    pub fn set(&self, limit: Option<u32>) {
        self.0.set_limit(limit);
    }

    /// Does nothing, and exists only for compatibility with earlier releases. The request queue
    /// detects when clients give up, so it no longer has to be told.
    pub fn set_callers_leave_soon(&self, _soon: bool) {}
}

impl crate::addresses::TargetAddress {
    /// Does nothing, and exists only for compatibility with earlier releases. The learned
    /// concurrency limit now protects the remaining endpoints when one is ejected.
    pub fn set_responds(&self, _responds: bool) {}
}

impl Stall {
    /// Does nothing, and exists only for compatibility with earlier releases. The request queue now
    /// measures by itself how long requests wait.
    pub fn set_queued(&self, _seconds: f64) {}
}

impl CoreGate {
    /// Queues a request until a backend can admit it, by calling
    /// [`wait_in_queue`](Self::wait_in_queue) without a deadline.
    ///
    /// # Errors
    /// Fails if the queue is full or the wait times out.
    pub async fn wait(
        &self,
        service: &Service,
        info: &RequestInfo,
        full: Rejected,
        make_room: &impl Fn(BackendIndex) -> bool,
    ) -> Result<Permit, Denied> {
        self.wait_in_queue(
            Waiter::new(service, info, None),
            Denied::Full(full),
            make_room,
        )
        .await
    }

    /// Queues a request until a backend can admit it. This is the old name of
    /// [`wait_in_queue`](Self::wait_in_queue), kept for compatibility.
    ///
    /// # Errors
    /// Fails if the queue is full, the wait times out, or the request was denied for another
    /// reason.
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
