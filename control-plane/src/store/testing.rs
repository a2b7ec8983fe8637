//! Test helpers shared by the in-memory store and the Redis store.

pub(super) mod contract;
mod sample;

use fleet_rules::{AgentId, BackendName, Breaker, Circuit, Mix, Timestamp, Version};

use super::{Record, Store, StoreError, SyncReply, SyncRequest};

pub(super) use self::sample::{Sample, State, marked};

pub(super) fn backend(name: &str) -> BackendName {
    BackendName::parse(name).expect("a backend's name")
}

/// Returns the record of an open breaker, with version (0, 0). Tests tell records apart by `until`,
/// the time at which the open period ends.
pub(super) fn open_until(until: u64) -> Record {
    held(Version::default(), until)
}

/// Returns the record of an open breaker with the given version, like the copy that an agent keeps.
pub(super) fn held(version: Version, until: u64) -> Record {
    let fleet = Circuit::Open {
        since: Timestamp::from_millis(1),
        until: Timestamp::from_millis(until),
        trips: 1,
    };
    Record {
        breaker: Breaker {
            version,
            fleet,
            pops: Default::default(),
            over: None,
            throttle: None,
            mix: Mix::default(),
            failed_trials: Vec::new(),
            slow: false,
        },
        last_transition: format!("opened until {until}").into(),
    }
}

/// Returns the `until` value that identifies a record created by [`open_until`].
pub(super) fn until(record: &Record) -> u64 {
    match &record.breaker.fleet {
        Circuit::Open { until, .. } => until.as_millis(),
        other => panic!("not a record of these tests: {other:?}"),
    }
}

pub(super) fn agent(name: &str) -> AgentId {
    AgentId::new(name).expect("an agent's name")
}

pub(super) async fn sync(store: &dyn Store, request: SyncRequest) -> SyncReply {
    store.sync(request).await.expect("a sync")
}

/// Reads the stored state of one backend or service, panicking on errors.
pub(super) async fn read<S: Sample>(store: &dyn Store, name: &S) -> State<S> {
    try_read(store, name).await.expect("a sync")
}

pub(super) async fn try_read<S: Sample>(
    store: &dyn Store,
    name: &S,
) -> Result<State<S>, StoreError> {
    let request = S::request(vec![name.clone()], vec![]);
    let mut found = S::found(store.sync(request).await?);
    assert_eq!(found.len(), 1, "asked for one");
    Ok(found.remove(0))
}
