//! The resources of one forwarded request: its permit, its part of the endpoint's load, its
//! upstream connection.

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

/// One request at one endpoint. Dropping it frees everything and closes the connection, as its
/// state is not known.
#[derive(Debug)]
pub(crate) struct Exchange {
    /// `None` once settled.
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

    /// Its backend.
    pub(crate) fn shared(&self) -> &Arc<SharedState> {
        self.load.shared()
    }

    /// Registers the client, which may stall and then be evicted.
    pub(crate) fn may_stand(&self, client: Weak<dyn Stands>) {
        self.load.may_stand(client);
    }

    /// Whether evicting it would free this resource.
    pub(crate) fn has(&self, wanted: Wanted) -> bool {
        match wanted {
            Wanted::Place => self.permit.is_some(),
            Wanted::Connection => self.connection.is_own(),
        }
    }

    /// Whether the backend waits for the client's body.
    pub(crate) fn client_owes(&self) -> bool {
        !self.upload.ended() && self.upload.waits_for_client()
    }

    /// Records a failure; or none, if the client's body broke off and ended the connection.
    pub(crate) fn broke(mut self, kind: FailureKind) {
        if self.upload.fault().is_none() {
            self.settle(Verdict::failure(kind));
        }
    }

    /// A good header arrived after this time.
    pub(crate) fn observe(&self, waited: Duration, now: Instant) {
        self.load.observe(waited, now);
    }

    /// The caller's deadline has passed. For the backend it counts as a client that left.
    pub(crate) fn give_up(self) {
        self.upload.cut(UploadFault::Over);
    }

    /// The backend gave up at the caller's deadline. Unless that left it time enough, it counts
    /// as a client that left.
    pub(crate) fn met_deadline(&mut self, waited: Duration) {
        self.permit.take_if(|permit| !permit.is_late(waited));
    }

    /// Its stalled client is evicted. For the backend it counts as a client that left.
    pub(crate) fn evict(mut self) {
        if let Some(permit) = self.permit.take() {
            permit.evict();
        }
        self.give_up();
    }

    /// Records the outcome, once.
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

    /// The response is over: records its outcome and gives the connection back,
    /// unless the backend answered before it had the whole request.
    pub(crate) fn complete(mut self, verdict: Verdict) {
        self.settle(verdict);
        match self.upload.ended() {
            true => self.connection.give_back(),
            false => self.connection.answered_early(),
        }
    }
}

/// A permit until the response begins. A client that does not finish its body may be evicted.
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
    /// Registers a request with this upload at its pool.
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

    /// For a request whose client owes nothing.
    pub(crate) fn whole(permit: Permit) -> Self {
        Self::Whole(RefCell::new(Some(permit)))
    }

    /// The backend has owed a header for this time. Returns when to call this again.
    pub(crate) fn owed_for(&self, owed: Duration) -> Option<Duration> {
        self.with(|permit| permit.owed_for(owed))
    }

    /// Its client is still sending.
    pub(crate) fn give_back_place(&self) {
        self.permit()
            .borrow()
            .iter()
            .for_each(Permit::give_back_place);
    }

    /// Asks the permit; `None`: the client was evicted.
    pub(crate) fn with<T>(&self, ask: impl FnOnce(&Permit) -> Option<T>) -> Option<T> {
        ask(self.permit().borrow().as_ref()?)
    }

    /// Takes the permit; `None`: the client was evicted.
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

    /// Ends the upload as if the client had paused for too long.
    fn evict(&self) {
        if let Some(permit) = self.permit.take() {
            permit.evict();
        }
        self.progress.cut(UploadFault::Stalled);
    }
}
