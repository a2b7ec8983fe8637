//! Holds the resources of one forwarded request, so that they are released together: its admission
//! permit, its entry in the endpoint's load, and its upstream connection.

use std::{
    cell::RefCell,
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};

use breaker_core::FailureKind;
use fleet_client::{
    admit::{
        backend::SharedState,
        permit::{PendingOutcome, Permit},
    },
    classify::Verdict,
};
use tokio::time::Instant;

use crate::backend::{
    connection::Connection,
    pool::Load,
    stalled::{Stands, Wanted},
    upload::{Progress, UploadFault},
};

/// One request in flight to one endpoint. Dropping an `Exchange` releases its resources and closes
/// the connection, whose state is then unknown.
#[derive(Debug)]
pub(crate) struct Exchange {
    /// The admission permit, or `None` once the outcome has been recorded.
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

    /// Registers the client with the pool, so that it can be evicted if it stalls.
    pub(crate) fn may_stand(&self, client: Weak<dyn Stands>) {
        self.load.may_stand(client);
    }

    /// Returns whether evicting this request would free the `wanted` resource.
    pub(crate) fn has(&self, wanted: Wanted) -> bool {
        match wanted {
            Wanted::Place => self.permit.is_some(),
            Wanted::Connection => self.connection.is_own(),
        }
    }

    /// Returns whether the backend is waiting for more of the client's request body.
    pub(crate) fn client_owes(&self) -> bool {
        !self.upload.ended() && self.upload.waits_for_client()
    }

    /// Records a broken connection as a backend failure. Nothing is recorded against the backend if
    /// a problem with the client's upload caused the break.
    pub(crate) fn broke(mut self, kind: FailureKind) {
        if self.upload.fault().is_none() {
            self.settle(Verdict::failure(kind));
        }
    }

    /// Records that successful response headers arrived after `waited`.
    pub(crate) fn observe(&self, waited: Duration, now: Instant) {
        self.load.observe(waited, now);
    }

    /// Abandons the request, for example because the client's deadline has passed. This counts as a
    /// client disconnect, not as a backend failure.
    pub(crate) fn give_up(self) {
        self.upload.cut(UploadFault::Over);
    }

    /// Handles a backend error that arrived just as the client's deadline expired. If the backend
    /// had enough time to respond, the error counts against it. Otherwise the deadline was too
    /// short, and the error counts as a client disconnect.
    pub(crate) fn met_deadline(&mut self, waited: Duration) {
        self.permit.take_if(|permit| !permit.is_late(waited));
    }

    /// Ends the request to evict its stalled client. This counts as a client disconnect, not as a
    /// backend failure.
    pub(crate) fn evict(mut self) {
        if let Some(permit) = self.permit.take() {
            permit.evict();
        }
        self.give_up();
    }

    /// Records the request's outcome. Later calls do nothing.
    pub(crate) fn settle(&mut self, verdict: Verdict) {
        if let Some(mut permit) = self.permit.take() {
            self.load.judge_attempt(verdict.class, &mut permit);
            permit.finish(verdict.class, verdict.retry_after);
        }
    }

    /// Records the outcome of an attempt that may be retried.
    pub(crate) fn settle_attempt(&mut self, verdict: Verdict) -> Option<PendingOutcome> {
        let mut permit = self.permit.take()?;
        self.load.judge_attempt(verdict.class, &mut permit);
        Some(permit.finish_attempt(verdict.class, verdict.retry_after))
    }

    /// Records the outcome of a completed response and returns the connection to its pool. The
    /// connection is not reused if the backend responded before it had received the whole request.
    pub(crate) fn complete(mut self, verdict: Verdict) {
        self.settle(verdict);
        match self.upload.ended() {
            true => self.connection.give_back(),
            false => self.connection.answered_early(),
        }
    }
}

/// Holds a request's admission permit until the response begins. A client that stalls while sending
/// its body can be evicted, which releases the permit.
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
    /// Wraps the permit of a request whose body is still being uploaded, and registers the request
    /// with its pool for possible eviction.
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

    /// Wraps the permit of a request that is not subject to eviction during its upload, such as one
    /// without a body.
    pub(crate) fn whole(permit: Permit) -> Self {
        Self::Whole(RefCell::new(Some(permit)))
    }

    /// Reports that the request has waited `owed` for the backend's response headers. Returns the
    /// wait time at which to call this again.
    pub(crate) fn owed_for(&self, owed: Duration) -> Option<Duration> {
        self.with(|permit| permit.owed_for(owed))
    }

    /// Stops counting the request towards the backend's learned concurrency limit. Used while the
    /// client is still sending its body.
    pub(crate) fn give_back_place(&self) {
        self.permit()
            .borrow()
            .iter()
            .for_each(Permit::give_back_place);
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
        let frees = wanted == Wanted::Place || self.own_connection;
        (frees && !evicted).then(|| self.progress.stands_since())?
    }

    /// Aborts the upload and releases its permit, with the same error as when the client exceeds
    /// the body idle timeout.
    fn evict(&self) {
        if let Some(permit) = self.permit.take() {
            permit.evict();
        }
        self.progress.cut(UploadFault::Stalled);
    }
}
