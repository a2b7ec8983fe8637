//! Sample records, so that the same store tests can run on both backends and
//! services.

use std::fmt::Debug;

use bytes::Bytes;
use fleet_rules::{
    BackendName, Steering, Version,
    ids::{RegionName, ServiceName},
};

use super::{backend, held, until};
use crate::store::{
    Answer, Commit, Current, Record, Store, SyncReply, SyncRequest, subject::Subject,
};

/// The stored state of one backend or service.
pub(in crate::store) type State<S> = Current<S, <S as Subject>::Record>;

/// A backend name or service name for which sample data can be built, so that each store test can
/// run on both kinds.
pub(in crate::store) trait Sample:
    Subject<Record: Debug + Sync> + Debug + Sync + 'static
{
    fn called(name: &str) -> Self;
    /// Returns a record with the given version, which tests can identify by `mark`.
    fn held(version: Version, mark: u64) -> Self::Record;
    fn mark(record: &Self::Record) -> u64;
    fn request(read: Vec<Self>, held: Vec<(Self, Self::Record)>) -> SyncRequest;
    fn found(reply: SyncReply) -> Vec<State<Self>>;
    fn commit<'a>(
        &self,
        store: &'a dyn Store,
        expected: Option<Version>,
        next: Self::Record,
        events: Vec<Bytes>,
    ) -> Answer<'a, Commit<Self::Record>>;
}

/// Returns a sample record that has no version yet. Tests tell records apart by `mark`.
pub(in crate::store) fn marked<S: Sample>(mark: u64) -> S::Record {
    S::held(Version::default(), mark)
}

impl Sample for BackendName {
    fn called(name: &str) -> Self {
        backend(&format!("pay/{name}"))
    }

    fn held(version: Version, mark: u64) -> Record {
        held(version, mark)
    }

    fn mark(record: &Record) -> u64 {
        until(record)
    }

    fn request(read: Vec<Self>, held: Vec<(Self, Record)>) -> SyncRequest {
        SyncRequest {
            read,
            held,
            ..SyncRequest::default()
        }
    }

    fn found(reply: SyncReply) -> Vec<State<Self>> {
        reply.backends
    }

    fn commit<'a>(
        &self,
        store: &'a dyn Store,
        expected: Option<Version>,
        next: Record,
        events: Vec<Bytes>,
    ) -> Answer<'a, Commit> {
        store.commit(self.clone(), expected, next, events)
    }
}

impl Sample for ServiceName {
    fn called(name: &str) -> Self {
        Self::new(name).expect("a service's name")
    }

    fn held(version: Version, mark: u64) -> Steering {
        let region = RegionName::new("us").expect("a region's name");
        Steering {
            version,
            learned: [(region, mark as f64)].into(),
            ..Steering::default()
        }
    }

    fn mark(record: &Steering) -> u64 {
        record.learned.values().sum::<f64>() as u64
    }

    fn request(read: Vec<Self>, held: Vec<(Self, Steering)>) -> SyncRequest {
        SyncRequest {
            services: read,
            held_services: held,
            ..SyncRequest::default()
        }
    }

    fn found(reply: SyncReply) -> Vec<State<Self>> {
        reply.services
    }

    fn commit<'a>(
        &self,
        store: &'a dyn Store,
        expected: Option<Version>,
        next: Steering,
        events: Vec<Bytes>,
    ) -> Answer<'a, Commit<Steering>> {
        store.commit_service(self.clone(), expected, next, events)
    }
}
