//! Defines each kind of journal record: its key, how long it is kept, and how two copies of it are
//! merged.

use std::time::Duration;

use fleet_rules::Timestamp;
use prost::Message;
use rampmeter_api::{
    store::{
        Approval, ChangedStatuses, Command, FailedTrials, KnownReplica, LastServed, Learned, Loss,
        MovePeriod, Order, OtherStore, OutageRecord, Peak,
    },
    v1::{self, RegionOutage},
};

use super::{Record, time};

impl Record for v1::EndpointDrain {
    const KIND: &'static str = "endpoint-drain";
    const MOST: usize = 20_000;
    /// How long a drain record is kept. This is longer than any drain can last, because the record
    /// of a cleared drain must outlive older copies that still show it as active.
    const KEPT_FOR: Duration = Duration::from_hours(25);

    fn key(&self) -> String {
        format!("{} {}", self.backend, self.endpoint)
    }

    fn time(&self) -> Timestamp {
        time(self.update_time)
    }
}

impl Record for v1::Split {
    const KIND: &'static str = "split";
    const MOST: usize = 20_000;
    const KEPT_FOR: Duration = Duration::from_hours(10 * 365 * 24);

    fn key(&self) -> String {
        format!("{} {}", self.service, self.target)
    }

    fn time(&self) -> Timestamp {
        time(self.update_time)
    }
}

impl Record for v1::WriteRegion {
    const KIND: &'static str = "write-region";
    const MOST: usize = 20_000;
    /// A record outlives its service, which may have been removed by mistake.
    const KEPT_FOR: Duration = Duration::MAX;

    fn key(&self) -> String {
        self.service.clone()
    }

    fn time(&self) -> Timestamp {
        time(self.placement.as_ref().and_then(|one| one.create_time))
    }

    fn merge_copy(&mut self, other: Self) {
        self.join(other);
    }
}

impl Record for v1::Rollout {
    const KIND: &'static str = "rollout";
    const MOST: usize = 100;
    const KEPT_FOR: Duration = Duration::from_hours(10 * 365 * 24);

    fn key(&self) -> String {
        self.id.clone()
    }

    fn time(&self) -> Timestamp {
        time(self.update_time)
    }

    /// Merges another replica's copy of this rollout record into this one. If either copy shows the
    /// rollout as finished, that copy wins. If neither does, the result has the higher of the two
    /// stages, and the state that was set most recently. Of two committed copies, the one whose
    /// watch has advanced further wins.
    fn merge_copy(&mut self, mut other: Self) {
        let end = |of: &Self| if of.is_open() { 0 } else { of.state };
        let rank = |of: &Self| {
            (
                end(of),
                of.watch
                    .as_ref()
                    .map(|watch| (watch.state, time(watch.update_time))),
                of.stage,
                time(of.stage_start_time),
                of.encode_to_vec(),
            )
        };
        if rank(&other) > rank(self) {
            std::mem::swap(self, &mut other);
        }
        // An older replica drops the confirmations when it rewrites the record.
        if self.confirmed.is_empty() {
            self.confirmed = std::mem::take(&mut other.confirmed);
        }
        if self.is_open() && (other.time(), other.state) > (self.time(), self.state) {
            self.state = other.state;
            self.reason = other.reason;
            self.update_time = other.update_time;
        }
    }
}

impl Record for v1::StagedFile {
    const KIND: &'static str = "staged-file";
    const IS_DECISION: bool = false;
    const MOST: usize = 48;
    const KEPT_FOR: Duration = Duration::from_hours(30 * 24);

    fn key(&self) -> String {
        self.rollout.clone()
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.time_ms)
    }

    /// Keeps the newer copy. An older replica drops the predictions when it rewrites the record, so
    /// they are taken from either copy.
    fn merge_copy(&mut self, mut other: Self) {
        let by_bytes = || other.encode_to_vec().cmp(&self.encode_to_vec());
        if other.time_ms.cmp(&self.time_ms).then_with(by_bytes).is_gt() {
            std::mem::swap(self, &mut other);
        }
        if self.predictions.is_empty() {
            self.predictions = other.predictions;
        }
    }
}

impl Record for v1::ReplicaTraffic {
    const KIND: &'static str = "traffic";
    const IS_DECISION: bool = false;
    const MOST: usize = 32;
    const KEPT_FOR: Duration = Duration::from_mins(10);

    fn key(&self) -> String {
        self.replica.clone()
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.time_ms)
    }
}

impl Record for Order {
    const KIND: &'static str = "order";
    const MOST: usize = 20_000;
    /// How long the journal keeps the record of an override or region drain. This is longer than
    /// either can last, because the record of a cleared one must outlive older copies that still
    /// show it as active.
    const KEPT_FOR: Duration = Duration::from_hours(25);

    fn key(&self) -> String {
        key(&self.backend, self.is_drain)
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.time_ms)
    }
}

pub(crate) fn key(backend: &str, is_drain: bool) -> String {
    format!("{backend} {}", if is_drain { "drain" } else { "override" })
}

impl Record for Approval {
    const KIND: &'static str = "approval";
    const MOST: usize = 20_000;
    const KEPT_FOR: Duration = Order::KEPT_FOR;

    fn key(&self) -> String {
        self.service.clone()
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.time_ms)
    }
}

impl Record for Command {
    const KIND: &'static str = "command";
    const MOST: usize = 20_000;
    /// How long a command is kept. This is longer than the drain or override that it set.
    const KEPT_FOR: Duration = Duration::from_hours(48);

    /// The time is padded so that the commands for one target sort by time.
    fn key(&self) -> String {
        format!("{} {}@{:016}", self.kind, self.target, self.time_ms)
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.time_ms)
    }

    fn merge_copy(&mut self, other: Self) {
        let state = self.state.max(other.state);
        let rank = |of: &Self| {
            let mut stateless = of.clone();
            stateless.state = 0;
            (of.replaced_ms, stateless.encode_to_vec())
        };
        if rank(&other) > rank(self) {
            *self = other;
        }
        self.state = state;
    }
}

impl Record for KnownReplica {
    const KIND: &'static str = "replica";
    const IS_DECISION: bool = false;
    const MOST: usize = 200;
    const KEPT_FOR: Duration = Duration::from_hours(24);

    fn key(&self) -> String {
        self.name.clone()
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.time_ms)
    }
}

impl Record for Learned {
    const KIND: &'static str = "learned";
    const IS_DECISION: bool = false;
    const MOST: usize = 32;
    /// A monthly quota takes this long to fill up again.
    const KEPT_FOR: Duration = Duration::from_hours(31 * 24);

    fn key(&self) -> String {
        self.topic.clone()
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.time_ms)
    }
}

impl Record for LastServed {
    const KIND: &'static str = "last-served";
    const IS_DECISION: bool = false;
    const MOST: usize = 20_000;
    const KEPT_FOR: Duration = Duration::from_hours(400 * 24);

    fn key(&self) -> String {
        self.backend.clone()
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.time_ms)
    }
}

impl Record for v1::StoreIdentity {
    const KIND: &'static str = "store";
    const IS_DECISION: bool = false;
    const MOST: usize = 100;
    const KEPT_FOR: Duration = Duration::MAX;

    fn key(&self) -> String {
        self.id.clone()
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.create_ms)
    }
}

impl Record for OtherStore {
    const KIND: &'static str = "other-store";
    const IS_DECISION: bool = false;
    const MOST: usize = 16;
    const KEPT_FOR: Duration = Duration::from_mins(2);

    fn key(&self) -> String {
        self.id.clone()
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.time_ms)
    }
}

impl Record for Loss {
    const KIND: &'static str = "loss";
    const IS_DECISION: bool = false;
    const MOST: usize = 100;
    const KEPT_FOR: Duration = Duration::from_hours(1);

    fn key(&self) -> String {
        self.key.clone()
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.time_ms)
    }
}

impl Record for v1::Token {
    const KIND: &'static str = "token";
    const IS_DECISION: bool = false;
    const MOST: usize = 10_000;
    const KEPT_FOR: Duration = Duration::ZERO;

    fn key(&self) -> String {
        self.id.clone()
    }

    fn time(&self) -> Timestamp {
        time(self.expire_time)
    }
}

impl Record for OutageRecord {
    const KIND: &'static str = "outage";
    const IS_DECISION: bool = false;
    const MOST: usize = 20_000;
    const KEPT_FOR: Duration = Duration::from_hours(90 * 24);

    fn key(&self) -> String {
        outage_id(&self.backend, self.start_ms)
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.update_ms)
    }

    fn merge_copy(&mut self, mut other: Self) {
        if (other.update_ms, other.end_ms) > (self.update_ms, self.end_ms) {
            std::mem::swap(self, &mut other);
        }
        (self.revision, self.revision_ms) =
            (self.revision, self.revision_ms).max((other.revision, other.revision_ms));
        self.failed = self.failed.max(other.failed);
        self.refused = self.refused.max(other.refused);
        self.moved = self.moved.max(other.moved);
        self.failure_ms = self.failure_ms.max(other.failure_ms);
        if self.priorities.iter().sum::<f64>() < other.priorities.iter().sum() {
            self.priorities = other.priorities;
        }
        for theirs in other.failed_trials {
            let ours = trials_of(self, &theirs.replica);
            *ours = theirs.count.max(*ours);
        }
    }
}

impl Record for MovePeriod {
    const KIND: &'static str = "move-period";
    const IS_DECISION: bool = false;
    /// These records have their own limit, so that frequent small moves cannot displace outages.
    const MOST: usize = 5000;
    const KEPT_FOR: Duration = OutageRecord::KEPT_FOR;

    fn key(&self) -> String {
        outage_id(&self.backend, self.start_ms)
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.update_ms)
    }
}

fn outage_id(backend: &str, start_ms: u64) -> String {
    let start = date_and_time(Timestamp::from_millis(start_ms));
    format!("{backend}@{}Z", start.replace(' ', "T"))
}

/// Returns the counter of failed trial requests that the outage record keeps for `replica`. Adds a
/// counter at zero if the replica has none yet.
pub(crate) fn trials_of<'a>(outage: &'a mut OutageRecord, replica: &str) -> &'a mut u64 {
    let all = &mut outage.failed_trials;
    let found = all.binary_search_by(|trials| trials.replica.as_str().cmp(replica));
    let at = found.unwrap_or_else(|at| {
        let mut trials = FailedTrials::default();
        replica.clone_into(&mut trials.replica);
        all.insert(at, trials);
        at
    });
    &mut all[at].count
}

/// Formats a time in UTC, such as "2026-11-23 18:30:12".
pub(crate) fn date_and_time(at: Timestamp) -> String {
    utc(at, "%F %T")
}

/// Formats a time in UTC with a `strftime` format.
pub(crate) fn utc(at: Timestamp, format: &str) -> String {
    let at = jiff::Timestamp::from_millisecond(at.as_millis().cast_signed());
    at.unwrap_or(jiff::Timestamp::MAX)
        .strftime(format)
        .to_string()
}

impl Record for ChangedStatuses {
    const KIND: &'static str = "changed-statuses";
    const IS_DECISION: bool = false;
    const MOST: usize = 20_000;
    const KEPT_FOR: Duration = fleet_rules::incident::ACCEPTED_AFTER.saturating_mul(2);

    fn key(&self) -> String {
        self.service.clone()
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.time_ms)
    }
}

impl Record for RegionOutage {
    const KIND: &'static str = "region_outage";
    const IS_DECISION: bool = false;
    const MOST: usize = 200;
    const KEPT_FOR: Duration = OutageRecord::KEPT_FOR;

    fn key(&self) -> String {
        self.id.clone()
    }

    fn time(&self) -> Timestamp {
        time(self.update_time)
    }
}

/// The length of the periods for which a service's peak demand is recorded, in milliseconds.
const PEAK_PERIOD_MS: u64 = 3 * 3_600_000;

pub(crate) fn height(peak: &Peak) -> f64 {
    peak.origins.iter().flat_map(|origin| &origin.demand).sum()
}

impl Record for Peak {
    const KIND: &'static str = "peak";
    const IS_DECISION: bool = false;
    const MOST: usize = 30_000;
    /// How long a peak in demand is kept: one day plus one recording period. The extra period is
    /// needed because only the highest peak of each period is stored, so that peak must stand in
    /// for lower peaks up to the end of its period.
    const KEPT_FOR: Duration = Duration::from_millis(24 * 3_600_000 + PEAK_PERIOD_MS);

    fn key(&self) -> String {
        format!("{}@{}", self.service, self.time_ms / PEAK_PERIOD_MS)
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.time_ms)
    }

    fn merge_copy(&mut self, other: Self) {
        if (height(&other), other.time_ms) > (height(self), self.time_ms) {
            *self = other;
        }
    }
}

impl Record for v1::Host {
    const KIND: &'static str = "host";
    const IS_DECISION: bool = false;
    const MOST: usize = 50_000;
    /// How long a host record is kept. This is slightly longer than the one day for which lost
    /// agents are listed.
    const KEPT_FOR: Duration = Duration::from_hours(25);

    fn key(&self) -> String {
        self.agent.clone()
    }

    fn time(&self) -> Timestamp {
        time(self.update_time)
    }
}
