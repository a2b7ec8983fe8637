//! Holds the resources of one forwarded request, so that they are released together: its admission
//! permit, its entry in the endpoint's load, and its upstream connection.

use std::{
    cell::RefCell,
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};

use agent_core::{
    admit::{
        backend::SharedState,
        latency::overdue::NOTICED,
        lease::LateTrial,
        permit::{PendingOutcome, Permit},
    },
    classify::Verdict,
};
use fleet_rules::{FailureKind, OutcomeClass};
use tokio::time::Instant;

use crate::backend::{
    connection::Connection,
    pool::{Load, Stands, Wanted},
    upload::{Progress, UploadFault},
};

/// One request in flight to one endpoint. Dropping an `Exchange` before the response is complete
/// releases its resources and closes the connection, because a connection in an unknown state
/// cannot be reused.
#[derive(Debug)]
pub(crate) struct Exchange {
    /// The permit that admitted the request to the backend. It holds a concurrency slot and is used
    /// to record the request's outcome. `None` once the outcome has been recorded.
    permit: Option<Permit>,
    pub(crate) connection: Connection,
    upload: Rc<Progress>,
    load: Load,
}

impl Exchange {
    pub(crate) fn new(
        permit: Permit,
        connection: Connection,
        upload: Rc<Progress>,
        load: Load,
    ) -> Self {
        Self {
            permit: Some(permit),
            connection,
            upload,
            load,
        }
    }

    /// Returns the shared state of the request's backend.
    pub(crate) fn shared(&self) -> &Arc<SharedState> {
        self.load.shared()
    }

    /// Registers the request's client with the endpoint's connection pool, so that the request can
    /// be aborted to free resources if the client stops sending or reading.
    pub(crate) fn may_stand(&self, client: Weak<dyn Stands>) {
        self.load.may_stand(client);
    }

    /// Returns whether aborting this request would free the `wanted` resource, which is either a
    /// concurrency slot or a connection.
    pub(crate) fn has(&self, wanted: Wanted) -> bool {
        match wanted {
            Wanted::Slot => self.permit.is_some(),
            Wanted::Connection => self.connection.is_own(),
        }
    }

    /// Returns whether the backend is waiting for more of the client's request body.
    pub(crate) fn client_owes(&self) -> bool {
        !self.upload.ended() && self.upload.waits_for_client()
    }

    /// Returns whether the whole request has been sent to the backend.
    pub(crate) fn is_sent(&self) -> bool {
        self.upload.ended()
    }

    /// Records a broken connection as a backend failure. Nothing is recorded against the backend if
    /// a problem with the client's upload caused the break.
    pub(crate) fn broke(mut self, kind: FailureKind) {
        if self.upload.fault().is_none() {
            self.settle(Verdict::failure(kind));
        }
    }

    /// Records in the endpoint's load-balancing statistics that the headers of a successful
    /// response took `waited` to arrive.
    pub(crate) fn observe(&self, waited: Duration, now: Instant) {
        if !self.permit.as_ref().is_some_and(Permit::is_long_poll) {
            self.load.observe(waited, now);
        }
    }

    /// Returns the request's admission permit, unless the outcome has been recorded.
    pub(crate) fn permit(&mut self) -> Option<&mut Permit> {
        self.permit.as_mut()
    }

    /// Records that a streamed response began at the time `at`, after a wait of `waited`.
    pub(crate) fn began(&mut self, waited: Duration, at: Instant) {
        if let Some(permit) = &mut self.permit {
            permit.answered(waited);
            permit.end_stall(at.into_std());
            let latency = waited.saturating_sub(permit.connecting);
            self.observe(latency, at);
        }
    }

    /// Abandons the request, for example because the client's deadline has passed. This counts as a
    /// client disconnect, not as a backend failure.
    pub(crate) fn give_up(self) {
        self.upload.cut(UploadFault::Over);
    }

    /// Decides who is at fault for a backend error that arrived just as the client's deadline
    /// expired. If the backend had enough time to respond, the error counts against the backend. If
    /// the deadline was too short, the error counts as a client disconnect.
    pub(crate) fn met_deadline(&mut self, waited: Duration) {
        self.permit.take_if(|permit| !permit.is_late(waited));
    }

    /// Aborts the request to free its resources, because its client has stopped sending or reading.
    /// This counts as a client disconnect, not as a backend failure.
    pub(crate) fn evict(mut self) {
        if let Some(permit) = self.permit.take() {
            permit.evict();
        }
        self.give_up();
    }

    /// Records the request's outcome for its backend and endpoint. Only the first call has an
    /// effect, so that each request is counted once.
    pub(crate) fn settle(&mut self, verdict: Verdict) {
        if let Some(mut permit) = self.permit.take() {
            self.load.judge_attempt(verdict.class, &mut permit);
            permit.finish(verdict.class, verdict.retry_after);
        }
    }

    /// Records that the backend and its endpoint have served a stream that is still open. Its end then
    /// counts only for the client.
    pub(crate) fn count_as_served(&mut self) {
        if let Some(permit) = &mut self.permit {
            self.load.judge_attempt(OutcomeClass::Success, permit);
            permit.count_for_backend(OutcomeClass::Success);
        }
    }

    /// Records the outcome of an attempt that may be retried. Returns the pending outcome, which
    /// the retry code must settle, or `None` if an outcome has already been recorded.
    pub(crate) fn settle_attempt(&mut self, verdict: Verdict) -> Option<PendingOutcome> {
        let mut permit = self.permit.take()?;
        self.load.judge_attempt(verdict.class, &mut permit);
        Some(permit.finish_attempt(verdict.class, verdict.retry_after))
    }

    /// Records the outcome of a completed response and returns the connection to its pool. The
    /// connection is not reused if the backend responded before it had received the whole request.
    pub(crate) fn complete(mut self, verdict: Verdict) {
        self.settle(verdict);
        if self.upload.ended() {
            self.connection.give_back();
        } else {
            self.connection.answered_early();
        }
    }
}

/// Holds a request's admission permit, and with it a concurrency slot, until the response begins.
/// If the client stalls while sending its body, the request can be aborted to release the permit
/// for another request.
#[derive(Debug)]
pub(crate) enum SendingPermit {
    Whole(RefCell<Option<Permit>>),
    Part(Rc<Uploading>),
}

#[derive(Debug)]
pub(crate) struct Uploading {
    permit: RefCell<Option<Permit>>,
    progress: Rc<Progress>,
    own_connection: bool,
}

impl SendingPermit {
    /// Wraps the admission permit of a request whose body is still being uploaded. Also registers
    /// the request with its connection pool, so that the request can be aborted to free resources
    /// if the upload stalls.
    pub(crate) fn part(
        permit: Permit,
        progress: Rc<Progress>,
        own_connection: bool,
        load: &Load,
    ) -> Self {
        let uploading = Rc::new(Uploading {
            permit: RefCell::new(Some(permit)),
            progress,
            own_connection,
        });
        load.may_stand(Rc::downgrade(&uploading) as _);
        Self::Part(uploading)
    }

    /// Wraps the admission permit of a request that is never aborted for a stalled upload, such as
    /// a gRPC call or a request without a body.
    pub(crate) fn whole(permit: Permit) -> Self {
        Self::Whole(RefCell::new(Some(permit)))
    }

    /// Tells the request's admission permit that the request has so far waited for the duration
    /// `owed` for the backend's response headers. Returns the total wait time at which to call this
    /// again, or `None` if no further call is needed.
    pub(crate) fn owed_for(&self, owed: Duration) -> Option<Duration> {
        self.with(|permit| permit.owed_for(owed))
    }

    /// Records that the client has been sending its body for `lasted`. The request then no longer counts
    /// as waiting for the backend, and soon no longer towards the learned concurrency limit.
    pub(crate) fn still_uploads(&self, lasted: Duration) {
        if let Some(permit) = &*self.permit().borrow() {
            permit.stop_waiting();
            if lasted >= NOTICED {
                permit.give_back_slot();
            }
        }
    }

    /// See [`Permit::detach_trial`].
    pub(crate) fn detach_trial(&self) -> Option<LateTrial> {
        self.permit().borrow_mut().as_mut()?.detach_trial()
    }

    /// Calls `ask` with the request's admission permit. Returns `None` if the permit is gone
    /// because the request was aborted for stalling.
    pub(crate) fn with<T>(&self, ask: impl FnOnce(&Permit) -> Option<T>) -> Option<T> {
        ask(self.permit().borrow().as_ref()?)
    }

    /// Removes and returns the request's admission permit. Returns `None` if the permit is gone
    /// because the request was aborted for stalling.
    pub(crate) fn end(&self) -> Option<Permit> {
        self.permit().take()
    }

    fn permit(&self) -> &RefCell<Option<Permit>> {
        match self {
            Self::Whole(permit) => permit,
            Self::Part(uploading) => &uploading.permit,
        }
    }
}

impl Stands for Uploading {
    fn stands_since(&self, wanted: Wanted) -> Option<Instant> {
        let evicted = self.permit.borrow().is_none();
        let frees = wanted == Wanted::Slot || self.own_connection;
        (frees && !evicted).then(|| self.progress.stands_since())?
    }

    /// Aborts a stalled upload and releases its admission permit for another request. The client
    /// gets the same error as if it had exceeded the body idle timeout.
    fn evict(&self) {
        if let Some(permit) = self.permit.take() {
            permit.evict();
        }
        self.progress.cut(UploadFault::Stalled);
    }
}
