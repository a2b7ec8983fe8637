//! The released items of `control_plane::plane`.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use crate::{
    plane::{Plane, released},
    state::{events, shutdown, store_calls},
    store::{
        About, Answer, EventPage, EventQuery, ReplicaId, Store, StoreError, SyncReply, SyncRequest,
    },
};

pub use crate::{
    aggregation::evaluation_queue::{
        EvaluationQueue as Mailbox, PendingEvaluations as Letters, TrialReport as TrialAnswer,
    },
    state::shutdown::until_set,
};

pub async fn pause(plane: &Plane, wait: Duration) -> bool {
    shutdown::pause(plane, wait).await
}

impl Plane {
    /// Creates a replica that has not started yet and does not authenticate its clients.
    pub fn new(name: ReplicaId, store: Arc<dyn Store>, store_name: String) -> Self {
        let mut plane = Self::unstarted(name, store, store_name);
        plane.fleet_mirror = Some(released::FleetMirror::default());
        plane
    }
}

#[doc(hidden)]
impl Plane {
    pub fn fleet(&self) -> Option<Arc<released::Fleet>> {
        self.fleet.borrow().clone()
    }

    pub async fn sync(&self, request: SyncRequest) -> Result<SyncReply, StoreError> {
        store_calls::sync(self, request).await
    }

    pub async fn append(&self, about: impl Into<About>, events: Vec<Bytes>) {
        events::append(self, about, events).await;
    }

    pub async fn events(&self, query: EventQuery) -> Result<EventPage, StoreError> {
        events::read_page(self, query).await
    }

    pub async fn ask<T>(&self, call: &'static str, answer: Answer<'_, T>) -> Result<T, StoreError> {
        store_calls::write(self, call, answer).await
    }

    pub async fn look<T>(
        &self,
        call: &'static str,
        answer: Answer<'_, T>,
    ) -> Result<T, StoreError> {
        store_calls::read(self, call, answer).await
    }
}
