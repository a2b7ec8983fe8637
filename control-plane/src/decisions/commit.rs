//! Commits a decision to the store, and only then publishes it. A state change that the store did
//! not accept has no effect, so all replicas share one history.

use std::time::Duration;

use bytes::Bytes;
use fleet_rules::{
    BackendName, Breaker, BreakerPolicy, Steering, Timestamp, Version,
    breaker::{Input, Step},
    ids::ServiceName,
    steering::{SteeringInput, SteeringSettings, SteeringStep},
};

use super::DecisionContext;
use crate::{
    state::{
        events::{self, Caller},
        store_calls,
    },
    store::{BackendState, Commit, REPAIR_GRACE, Record, ServiceState, StoreError},
};

/// The maximum number of attempts to commit one decision to the store. An attempt is repeated only
/// because another replica committed a change first.
pub(crate) const ATTEMPTS: usize = fleet_rules::controller::ATTEMPTS;

/// The most commits that one task waits for at once, so that they do not time out.
pub(crate) const AT_ONCE: usize = 512;

/// The retry delay after a failed call to the store.
const UNREACHABLE_AFTER: Duration = Duration::from_millis(250);

/// Returns the retry delay after a store error.
pub(super) fn wait_after(error: &StoreError) -> Duration {
    match error {
        StoreError::Repairing => REPAIR_GRACE / 4,
        StoreError::Unavailable(_) | StoreError::Wrong(_) | StoreError::Corrupt(_) => {
            UNREACHABLE_AFTER
        }
    }
}

/// A backend's breaker state and its version, as last read from the store.
#[derive(Debug, Clone)]
pub(crate) struct BackendRecord {
    /// The backend's name.
    pub name: BackendName,
    /// The stored version that the next compare-and-swap must match, or `None` if there is no
    /// record.
    pub version: Option<Version>,
    /// The breaker's state. Without a stored record, this is a breaker that has always been closed.
    pub breaker: Breaker,
    /// The event that describes the breaker's last state change, in encoded form. May be empty.
    pub last_transition: Bytes,
    epoch: u64,
}

/// A service's failover state and its version, as last read from the store.
#[derive(Debug, Clone)]
pub(crate) struct ServiceRecord {
    /// The service's name.
    pub name: ServiceName,
    /// The stored version that the next compare-and-swap must match, or `None` if there is no
    /// record.
    pub version: Option<Version>,
    /// The service's failover plan, drained regions and failover drill. All are empty if the store
    /// has no record for the service.
    pub steering: Steering,
    epoch: u64,
}

/// The result of an attempt to commit a decision.
#[derive(Debug)]
pub(crate) enum Attempt<S = Step> {
    /// The decision changed no state, so nothing was written to the store.
    Unchanged(S),
    /// The change was committed and published.
    Done(S),
    /// Another replica committed first, so the decision must be made again.
    Lost,
}

impl BackendRecord {
    /// Builds a backend's record from the state that the store returned for it.
    pub(crate) fn of(state: BackendState) -> Self {
        let mut known = Self {
            name: state.name,
            version: state.version,
            breaker: Breaker::new(state.epoch, Timestamp::default()),
            last_transition: Bytes::new(),
            epoch: state.epoch,
        };
        known.take(state.record);
        known
    }

    /// Returns the key by which copies of this record are ordered, oldest first.
    pub(super) fn age(&self) -> (u64, Option<Version>) {
        let epoch = self.version.map_or(self.epoch, |version| version.epoch);
        (epoch, self.version)
    }

    fn take(&mut self, record: Option<Record>) {
        match record {
            Some(record) => {
                self.breaker = record.breaker;
                self.last_transition = record.last_transition;
            }
            None => {
                // The store has no record for this backend, so treat its breaker as closed from
                // time zero. A later time would hide request statistics, because those from before
                // a breaker's last state change are ignored.
                self.breaker = Breaker::new(self.epoch, Timestamp::default());
                self.last_transition = Bytes::new();
            }
        }
    }

    /// Publishes the backend's breaker state to agents and to the API.
    pub(crate) fn announce(&self, ctx: &DecisionContext, policy: &BreakerPolicy) {
        ctx.records.keep_backend(self);
        // Update the API's cache (`snapshots`) before publishing the breaker state. Publishing wakes
        // the API's watch streams, which must find the new state in that cache.
        ctx.snapshots
            .show_breaker(&self.name, &self.breaker, &self.last_transition);
        ctx.published.publish(&self.name, &self.breaker, policy);
    }

    /// Applies `input` to the breaker once, and commits and publishes any change.
    pub(crate) async fn try_commit(
        &mut self,
        ctx: &DecisionContext,
        policy: &BreakerPolicy,
        input: Input<'_>,
        now: Timestamp,
    ) -> Result<Attempt, StoreError> {
        self.try_commit_by(ctx, policy, input, now, None).await
    }

    /// Applies `input` to the breaker once, and commits and publishes any change, as
    /// [`try_commit`](Self::try_commit) does. The resulting events also name `caller`, the operator who
    /// requested the change.
    pub(crate) async fn try_commit_by(
        &mut self,
        ctx: &DecisionContext,
        policy: &BreakerPolicy,
        input: Input<'_>,
        now: Timestamp,
        caller: Option<&Caller>,
    ) -> Result<Attempt, StoreError> {
        let step = self.breaker.step(input, policy, now);
        let Some(next) = step.next.clone() else {
            return Ok(Attempt::Unchanged(step));
        };
        let (news, transition) = events::of_step(ctx, &self.name, &next, &step.happenings, caller);
        let record = Record {
            breaker: next,
            last_transition: transition.unwrap_or_else(|| self.last_transition.clone()),
        };
        let _committing = ctx.snapshots.note_committing(&self.name, &record.breaker);
        let commit = store_calls::write_decision(ctx, "commit", |store| {
            store.commit(self.name.clone(), self.version, record.clone(), news)
        });
        match commit.await? {
            Commit::Done(version) => {
                self.version = Some(version);
                self.take(Some(record));
                self.breaker.version = version;
                self.announce(ctx, policy);
                events::tell(ctx, &self.name, version, &step.happenings);
                Ok(Attempt::Done(step))
            }
            Commit::Lost(other) => {
                ctx.metrics.commits_lost.add(1);
                self.version = other.as_ref().map(|o| o.breaker.version);
                self.take(other.map(|o| *o));
                self.announce(ctx, policy);
                Ok(Attempt::Lost)
            }
        }
    }
}

impl ServiceRecord {
    /// Builds a service's record from the state that the store returned for it.
    pub(crate) fn of(state: ServiceState) -> Self {
        let mut known = Self {
            name: state.name,
            version: state.version,
            steering: Steering::default(),
            epoch: state.epoch,
        };
        known.take(state.record);
        known
    }

    /// Returns the key by which copies of this record are ordered, oldest first.
    pub(super) fn age(&self) -> (u64, Option<Version>) {
        let epoch = self.version.map_or(self.epoch, |version| version.epoch);
        (epoch, self.version)
    }

    fn take(&mut self, record: Option<Steering>) {
        self.steering = record.unwrap_or_else(|| Steering {
            version: Version {
                epoch: self.epoch,
                revision: 0,
            },
            ..Steering::default()
        });
    }

    /// Publishes the service's failover state to agents and to the API.
    pub(crate) fn announce(&self, ctx: &DecisionContext) {
        ctx.records.keep_service(self);
        ctx.snapshots.services.show(&self.name, &self.steering);
        ctx.published.publish_service(&self.name, &self.steering);
    }

    /// Applies `input` to the service's failover state once, and commits and publishes any change.
    /// `caller` is the operator who requested the change, if any.
    pub(crate) async fn try_commit(
        &mut self,
        ctx: &DecisionContext,
        settings: &SteeringSettings,
        input: SteeringInput<'_>,
        now: Timestamp,
        caller: Option<&Caller>,
    ) -> Result<Attempt<SteeringStep>, StoreError> {
        let step = self.steering.step(input, settings, now);
        let Some(next) = step.next.clone() else {
            return Ok(Attempt::Unchanged(step));
        };
        let news = events::of_steering(ctx, &self.name, &next, &step.happenings, caller);
        let name = self.name.clone();
        let commit = store_calls::write_decision(ctx, "commit_service", |store| {
            store.commit_service(name, self.version, next.clone(), news)
        });
        match commit.await? {
            Commit::Done(version) => {
                self.version = Some(version);
                self.take(Some(Steering { version, ..next }));
                self.announce(ctx);
                events::tell_steering(ctx, &self.name, version, &step.happenings);
                Ok(Attempt::Done(step))
            }
            Commit::Lost(other) => {
                ctx.metrics.commits_lost.add(1);
                self.version = other.as_ref().map(|other| other.version);
                self.take(other.map(|other| *other));
                self.announce(ctx);
                Ok(Attempt::Lost)
            }
        }
    }
}
