//! Enforces this agent's share of a service's fleet-wide quota, with one token bucket for all
//! clients or one per client.
//!
//! The control plane grants the agent a request rate, and renews the grant before it expires. The
//! agent gets the quota's full rate while a client is within its quota, and only a share of the
//! rate once the client exceeds the quota.
//!
//! An agent that loses the control plane falls back to a rate that all agents can safely use at
//! once. The fallback starts as soon as a partial grant expires. A grant of the full rate gets a
//! grace period, because a stalled agent or control plane is no reason to limit a client.
//!
//! A bucket uses the generic cell rate algorithm (GCRA, ITU-T I.371), which stores one number: the
//! time at which the bucket would be full again. A bucket with a share of the rate has the same
//! share of the burst. The `governor` crate implements the same algorithm, but has one fixed rate
//! for all keys (its issues 193 and 273) and no limit on the number of keys.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use fleet_rules::shed::ShedKey;
use parking_lot::{Mutex, MutexGuard};
use rampmeter_api::v1;

use crate::dice::uniform;

/// The maximum number of clients per service that get their own token bucket for rate limiting.
/// That many buckets take about 1 MiB. Further clients share one bucket.
pub const MAX_KEYS: usize = 10_000;

/// The maximum number of clients in one quota usage report to the control plane. The clients with
/// the most requests are included.
pub const MAX_REPORTED: usize = 256;

/// How long a client's token bucket must be full and unused before it is removed to free its
/// memory.
const IDLE: Duration = Duration::from_secs(60);

/// The number of shards in the table of per-client token buckets. Each shard has its own lock,
/// which a request holds for some tens of nanoseconds.
const SHARDS: usize = 16;

/// The reserved key hash of the token bucket that all clients share. A client whose key hashes to
/// this value gets no bucket of its own.
const COMMON: u64 = 0;

/// The Retry-After for a request that is rejected because this agent's allowed rate is zero.
const NEVER: Duration = Duration::from_secs(60);

/// The longest Retry-After for a request that exceeds this agent's granted share of a quota. The
/// control plane revises that share within this time, so a longer wait would be based on an
/// outdated rate.
const PART_LASTS: Duration = Duration::from_secs(2);

/// The grace period during which the agent keeps using an expired request rate from the control
/// plane. It applies only if the agent was granted the quota's full rate. The period lets the agent
/// notice an unresponsive control plane and connect to another replica.
const GRACE: Duration = Duration::from_secs(10);

/// The number of extra requests added to a token bucket's burst size when this agent has only a
/// share of the quota. A purely proportional burst would be too small, because requests arrive
/// unevenly at low rates.
const SPARE: f64 = 2.0;

/// The threshold for reporting quota usage to the control plane early, as a share of the quota's
/// burst size. One client must use this share between two reports, and must also have sent at least
/// `BUSY_REQUESTS` requests.
const BUSY_SHARE: f64 = 0.05;
const BUSY_REQUESTS: f64 = 2.0;

/// Nanoseconds on the agent's clock.
type Nanos = u64;

/// Enforces one service's request rate quota at this agent, using token buckets.
#[derive(Debug)]
pub struct Quota {
    settings: fleet_config::Quota,
    /// Whether the next quota usage report should go to the control plane early, because one client
    /// has sent many requests. The threshold is at least the number of requests that the quota
    /// allows per second, divided by the number of agents.
    is_busy: AtomicBool,
    /// The token bucket that all clients share. With per-client quotas, only the clients that have
    /// no bucket of their own use it.
    common: Bucket,
    shards: Box<[Mutex<HashMap<u64, Bucket>>]>,
    /// The fallback rate limit, in requests/s, for when the control plane has not granted this
    /// agent a rate or the grant has expired. It starts as the configured rate, and each grant
    /// updates it.
    alone: Number,
}

/// A rate-limiting bucket for one client, or for all clients together.
#[derive(Debug, Default)]
struct Bucket {
    /// The time at which the token bucket will be full again if no more requests arrive, in
    /// nanoseconds on the agent's clock.
    full_at: AtomicU64,
    /// The token bucket's refill rate, in requests/s, from which `full_at` was computed. It is 0
    /// until the bucket is first used.
    fills_at: Number,
    /// The request rate that the control plane has granted to this token bucket, in requests/s. The
    /// grant expires at `lent_until`.
    lent: Number,
    lent_until: AtomicU64,
    /// The number of requests, including rejected ones, that asked this bucket for a token since
    /// the last report to the control plane.
    wanted: AtomicU64,
    admitted: AtomicU64,
}

/// An atomic `f64`, shared between requests and the background task.
#[derive(Debug, Default)]
struct Number(AtomicU64);

impl Number {
    fn of(value: f64) -> Self {
        Self(AtomicU64::new(value.to_bits()))
    }

    fn get(&self) -> f64 {
        f64::from_bits(self.0.load(Relaxed))
    }

    fn set(&self, value: f64) {
        self.0.store(value.to_bits(), Relaxed);
    }
}

/// The part of a service's fleet-wide quota that the control plane allows this agent to use for a
/// limited time.
#[derive(Debug, Clone, Copy)]
pub struct Grant {
    /// Identifies the client to which this share of the quota applies, by the key hash that the
    /// agent reported. A value of 0 means all clients.
    pub key_hash: u64,
    /// The rate at which the control plane allows this agent to admit requests, in requests/s.
    pub rate: f64,
    /// The time at which the granted request rate stops applying, in nanoseconds on the agent's
    /// clock.
    pub until: Nanos,
    /// The rate, in requests/s, that the agent falls back to if this grant expires without being
    /// renewed by the control plane.
    pub alone: f64,
}

/// The current state of a quota, for display to operators.
#[derive(Debug, Clone, Copy)]
pub struct Standing {
    /// The rate that this agent currently admits, in requests/s. With per-client quotas, this is
    /// the rate for the clients that have no token bucket of their own.
    pub rate: f64,
    /// Whether `rate` was granted by the control plane. If `false`, the agent has no valid grant
    /// and uses its fallback rate.
    pub lent: bool,
    /// The number of clients that are rate-limited individually, each with its own token bucket.
    pub keys: usize,
}

impl Quota {
    /// Creates a quota from its settings. `before` is the service's quota under the previous
    /// configuration, if any.
    pub(crate) fn new(settings: &fleet_config::Quota, before: Option<&Self>) -> Self {
        let share = before.map_or(1.0, |before| before.alone.get() / before.settings.rate);
        Self {
            is_busy: AtomicBool::new(false),
            common: Bucket::default(),
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            alone: Number::of(share * settings.rate),
            settings: settings.clone(),
        }
    }

    pub fn settings(&self) -> &fleet_config::Quota {
        &self.settings
    }

    /// Charges one request to the quota of the client `caller`. If the quota is used up, returns
    /// `Err` with the time that the client should wait.
    pub(crate) fn take(&self, caller: Option<ShedKey>, now: Nanos) -> Result<(), Duration> {
        match &self.settings.key {
            None => self.take_from(&self.common, now),
            Some(_) => {
                let caller = caller.unwrap_or_else(|| ShedKey::of(b""));
                self.take_own(caller.bits(), now)
            }
        }
    }

    fn take_own(&self, key: u64, now: Nanos) -> Result<(), Duration> {
        let mut shard = self.shard(key);
        let full = shard.len() >= MAX_KEYS / SHARDS;
        match shard.entry(key) {
            Entry::Occupied(bucket) => self.take_from(bucket.get(), now),
            Entry::Vacant(_) if full || key == COMMON => self.take_from(&self.common, now),
            Entry::Vacant(cell) => self.take_from(cell.insert(Bucket::default()), now),
        }
    }

    fn take_from(&self, bucket: &Bucket, now: Nanos) -> Result<(), Duration> {
        bucket.wanted.fetch_add(1, Relaxed);
        let rate = self.granted(bucket, now);
        let alone = self.alone.get();
        let taken = bucket.take(rate.unwrap_or(alone), &self.settings, now);
        // Cap the Retry-After. A wait computed from a small share of the quota would be too long,
        // because the control plane raises that share when the client sends this agent more
        // requests.
        let one_request = Duration::from_nanos(nanos(self.settings.rate.recip()));
        let longest = rate.map_or(NEVER, |_| PART_LASTS).max(one_request);
        taken.map_err(|wait| wait.min(longest))?;
        let admitted = (bucket.admitted.fetch_add(1, Relaxed) + 1) as f64;
        let busy = alone
            .max(BUSY_SHARE * f64::from(self.settings.burst))
            .max(BUSY_REQUESTS);
        if admitted >= busy && !self.is_busy() {
            self.is_busy.store(true, Relaxed);
        }
        Ok(())
    }

    /// Returns the request rate that the control plane has granted for the token bucket `bucket`,
    /// or `None` if no grant is valid. A grant for the bucket's own client takes precedence over
    /// the grant for all clients.
    fn granted(&self, bucket: &Bucket, now: Nanos) -> Option<f64> {
        let at = |time| bucket.rate(time).or(self.common.rate(time));
        let lately = || at(now.saturating_sub(GRACE.as_nanos() as Nanos));
        at(now).or_else(|| lately().filter(|rate| *rate >= self.settings.rate))
    }

    /// Returns whether a client has used so much of this quota that the next usage report to the
    /// control plane should be sent early.
    pub(crate) fn is_busy(&self) -> bool {
        self.is_busy.load(Relaxed)
    }

    fn shard(&self, key: u64) -> MutexGuard<'_, HashMap<u64, Bucket>> {
        self.shards[key as usize % SHARDS].lock()
    }

    /// Applies the request rate that the control plane has granted to this agent, either for one
    /// client or for all clients.
    pub(crate) fn lend(&self, grant: &Grant) {
        self.alone.set(grant.alone);
        match grant.key_hash {
            COMMON => self.common.lend(grant),
            key => {
                let mut shard = self.shard(key);
                // A granted rate below the quota's full rate means that the client is over its
                // quota. Create the client's token bucket now, so that the lower rate already
                // applies if the client's next request arrives at this agent.
                if grant.rate < self.settings.rate && shard.len() < MAX_KEYS / SHARDS {
                    shard.entry(key).or_default();
                }
                if let Some(bucket) = shard.get(&key) {
                    bucket.lend(grant);
                }
            }
        }
    }

    /// Returns and resets the per-client counts of attempted and admitted requests, for a report to
    /// the control plane. Only the `MAX_REPORTED` clients with the most requests are included.
    pub(crate) fn report(&self) -> Vec<v1::QuotaReport> {
        self.is_busy.store(false, Relaxed);
        let mut reports = Vec::new();
        reports.extend(self.common.report(COMMON));
        for shard in &self.shards {
            let shard = shard.lock();
            reports.extend(shard.iter().filter_map(|(key, bucket)| bucket.report(*key)));
        }
        if reports.len() > MAX_REPORTED {
            reports.select_nth_unstable_by_key(MAX_REPORTED, |report| {
                std::cmp::Reverse(report.wanted)
            });
            reports.truncate(MAX_REPORTED);
        }
        reports
    }

    /// Removes the token buckets of clients that have been idle for `IDLE`, to make room for other
    /// clients.
    pub(crate) fn tidy(&self, now: Nanos) {
        let idle = nanos(IDLE.as_secs_f64());
        for shard in &self.shards {
            shard.lock().retain(|_, bucket| {
                bucket.rate(now).is_some() || bucket.full_at.load(Relaxed) + idle > now
            });
        }
    }

    /// Returns the quota's current state, for display to operators.
    pub fn standing(&self, now: Nanos) -> Standing {
        let lent = self.granted(&self.common, now);
        Standing {
            rate: lent.unwrap_or(self.alone.get()),
            lent: lent.is_some(),
            keys: self.shards.iter().map(|shard| shard.lock().len()).sum(),
        }
    }
}

impl Bucket {
    fn rate(&self, now: Nanos) -> Option<f64> {
        (now < self.lent_until.load(Relaxed)).then(|| self.lent.get())
    }

    fn lend(&self, grant: &Grant) {
        self.lent.set(grant.rate);
        self.lent_until.store(grant.until, Relaxed);
    }

    /// Changes the token bucket's refill rate, and normally keeps its remaining tokens.
    ///
    /// If the rate drops from the quota's full rate to a share of it, only that share of the tokens
    /// is kept. The number of kept tokens is rounded up or down at random, because in a large fleet
    /// it is below one and would otherwise always round to zero.
    fn change_rate(&self, rate: f64, quota: &fleet_config::Quota, now: Nanos) {
        let before = f64::from_bits(self.fills_at.0.swap(rate.to_bits(), Relaxed));
        let before = if before > 0.0 { before } else { quota.rate };
        let lacks = self.full_at.load(Relaxed).saturating_sub(now) as f64 / 1e9 * before;
        let mut holds = (size(before, quota) - lacks).max(0.0);
        if before >= quota.rate && rate < quota.rate {
            holds = holds.min(holds * rate / quota.rate + uniform());
        }
        let lacks = (size(rate, quota) - holds).max(0.0);
        self.full_at.store(now + nanos(lacks / rate), Relaxed);
    }

    /// Takes one token from a bucket that refills at `rate` requests/s. If there is none, returns
    /// how long to wait.
    fn take(&self, rate: f64, quota: &fleet_config::Quota, now: Nanos) -> Result<(), Duration> {
        if rate <= 0.0 {
            return Err(NEVER);
        }
        if rate != self.fills_at.get() {
            self.change_rate(rate, quota, now);
        }
        let one = nanos(1.0 / rate);
        let latest = now + nanos(size(rate, quota) / rate).max(one);
        let taken = self.full_at.try_update(Relaxed, Relaxed, |full_at| {
            let next = full_at.max(now).saturating_add(one);
            (next <= latest).then_some(next)
        });
        taken.map(|_| ()).map_err(|full_at| {
            let next = full_at.max(now).saturating_add(one);
            Duration::from_nanos(next - latest)
        })
    }

    fn report(&self, key_hash: u64) -> Option<v1::QuotaReport> {
        let wanted = self.wanted.swap(0, Relaxed);
        let admitted = self.admitted.swap(0, Relaxed);
        (wanted > 0).then_some(v1::QuotaReport {
            key_hash,
            wanted,
            admitted,
        })
    }
}

/// Returns the burst size, in requests, of a token bucket that refills at `rate`. A bucket with a
/// share of the quota's rate gets the same share of the quota's burst, plus `SPARE`.
fn size(rate: f64, quota: &fleet_config::Quota) -> f64 {
    let burst = f64::from(quota.burst);
    burst.min(burst * rate / quota.rate + SPARE)
}

/// Converts seconds to nanoseconds, capped at a few years so that sums cannot overflow.
fn nanos(seconds: f64) -> u64 {
    (seconds * 1e9).min(1e17) as u64
}

#[cfg(test)]
mod tests {
    use fleet_config::RequestKey;
    use proptest::prelude::*;

    use super::*;

    const SECOND: Nanos = 1_000_000_000;

    fn quota(rate: f64, burst: u32, keyed: bool) -> Quota {
        let key = keyed.then(|| RequestKey::Header("x-api-key".to_owned()));
        Quota::new(&fleet_config::Quota { rate, burst, key }, None)
    }

    fn caller(n: usize) -> Option<ShedKey> {
        Some(ShedKey::of(&n.to_le_bytes()))
    }

    /// Sends `per_second` requests/s for `seconds`, and returns how many the quota admits.
    fn passed(quota: &Quota, from: Nanos, seconds: u64, per_second: u64) -> usize {
        let times = (0..seconds * per_second).map(|n| from + n * SECOND / per_second);
        times.filter(|now| quota.take(None, *now).is_ok()).count()
    }

    fn grant(rate: f64, until: Nanos, alone: f64) -> Grant {
        Grant {
            key_hash: 0,
            rate,
            until,
            alone,
        }
    }

    #[test]
    fn a_slow_quota_names_its_whole_wait() {
        let quota = quota(0.005, 1, false);
        assert_eq!(quota.take(None, SECOND), Ok(()));
        assert_eq!(quota.take(None, 21 * SECOND), Err(Duration::from_secs(180)));
    }

    #[test]
    fn before_any_grant_the_configured_rate_and_burst_hold() {
        let quota = quota(100.0, 50, false);
        assert_eq!(
            (0..80).filter(|_| quota.take(None, SECOND).is_ok()).count(),
            50
        );
        let wait = quota.take(None, SECOND).expect_err("empty");
        assert_eq!(wait, Duration::from_millis(10));
        assert_eq!(
            passed(&quota, SECOND, 10, 1000),
            999,
            "the last is due at 11 s"
        );
    }

    #[test]
    fn a_grant_sets_the_rate_and_its_share_of_the_burst_until_it_runs_out() {
        let quota = quota(100.0, 50, false);
        quota.lend(&grant(20.0, 10 * SECOND, 30.0));
        assert_eq!(
            (0..80).filter(|_| quota.take(None, SECOND).is_ok()).count(),
            10
        );
        let granted = passed(&quota, SECOND, 9, 1000);
        assert!((179..=180).contains(&granted), "{granted}");
        let alone = passed(&quota, 10 * SECOND, 10, 1000);
        assert!((299..=301).contains(&alone), "{alone}");
        let standing = quota.standing(20 * SECOND);
        assert_eq!((standing.rate, standing.lent), (30.0, false));
    }

    #[test]
    fn a_rate_that_changes_forgets_nothing_that_was_taken() {
        let quota = quota(100.0, 100, false);
        assert_eq!(
            (0..200)
                .filter(|_| quota.take(None, SECOND).is_ok())
                .count(),
            100
        );
        for rate in [1.0, 1000.0, 50.0] {
            quota.lend(&grant(rate, 100 * SECOND, 1.0));
            assert!(quota.take(None, SECOND).is_err(), "{rate}: no second burst");
        }
        quota.lend(&grant(0.0, 100 * SECOND, 1.0));
        assert!(quota.take(None, 99 * SECOND).is_err(), "nothing is nothing");
        assert!(quota.take(None, 101 * SECOND).is_ok());
    }

    #[test]
    fn each_caller_has_a_bucket_and_those_without_a_key_share_one() {
        let quota = quota(10.0, 5, true);
        for caller in [caller(1), caller(2), None] {
            let taken = (0..20).filter(|_| quota.take(caller, SECOND).is_ok());
            assert_eq!(taken.count(), 5, "{caller:?}");
        }
        let mut reports = quota.report();
        assert_eq!(reports.len(), 3);
        assert!(reports.iter().all(|r| (r.wanted, r.admitted) == (20, 5)));
        assert_eq!(quota.report(), [], "once");
        let named = reports.remove(0).key_hash;
        quota.lend(&Grant {
            key_hash: named,
            ..grant(100.0, 9 * SECOND, 2.0)
        });
        assert!(reports.iter().all(|other| other.key_hash != named));
        assert_eq!(quota.standing(SECOND).keys, 3);
    }

    #[test]
    fn a_new_caller_has_the_whole_burst_while_the_control_plane_grants_the_whole_rate() {
        let quota = quota(20.0, 20, true);
        quota.lend(&grant(20.0, 9 * SECOND, 0.15));
        let taken = |n, now| {
            (0..30)
                .filter(|_| quota.take(caller(n), now).is_ok())
                .count()
        };
        assert_eq!(taken(1, SECOND), 20);
        assert!(quota.is_busy());
        assert_eq!(taken(2, 18 * SECOND), 20, "during a stall");
        assert!(taken(3, 19 * SECOND) <= 1, "without the control plane");
    }

    #[test]
    fn a_caller_above_its_quota_gains_nothing_by_going_from_agent_to_agent() {
        fastrand::seed(6);
        let at_a_new_agent = |_: &usize| {
            let quota = quota(20.0, 20, true);
            quota.lend(&grant(20.0, 9 * SECOND, 0.15));
            let key_hash = caller(1).unwrap().bits();
            quota.lend(&Grant {
                key_hash,
                ..grant(0.2, 9 * SECOND, 0.15)
            });
            quota.take(caller(1), SECOND).is_ok()
        };
        let taken = (0..100).filter(at_a_new_agent).count();
        assert!((8..=32).contains(&taken), "{taken} for a burst of 20");
    }

    #[test]
    fn callers_are_bounded_in_number_and_the_rest_share_a_bucket() {
        let quota = quota(1.0, 1, true);
        let taken = (0..2 * MAX_KEYS).filter(|n| quota.take(caller(*n), SECOND).is_ok());
        let taken = taken.count();
        let keys = quota.standing(SECOND).keys;
        assert!(keys <= MAX_KEYS && keys > MAX_KEYS * 9 / 10, "{keys}");
        assert_eq!(taken, keys + 1);
        let reports = quota.report();
        assert_eq!(reports.len(), MAX_REPORTED);
        let common = reports.iter().find(|report| report.key_hash == COMMON);
        assert!(common.is_some_and(|common| common.wanted >= MAX_KEYS as u64));
        quota.tidy(30 * SECOND);
        assert_eq!(quota.standing(SECOND).keys, keys);
        quota.tidy(63 * SECOND);
        assert_eq!(quota.standing(SECOND).keys, 0);
    }

    #[test]
    fn a_changed_configuration_keeps_what_an_agent_has_alone() {
        let before = quota(100.0, 50, false);
        before.lend(&grant(40.0, SECOND, 25.0));
        let settings = fleet_config::Quota {
            rate: 200.0,
            ..before.settings().clone()
        };
        let after = Quota::new(&settings, Some(&before));
        assert_eq!(after.standing(SECOND).rate, 50.0);
    }

    proptest! {
        #[test]
        fn no_second_admits_more_than_rate_and_burst(
            rate in 0.5..2000.0f64,
            burst in 1..500u32,
            gaps in prop::collection::vec(0..20_000_000u64, 1..3000),
        ) {
            let quota = quota(rate, burst, false);
            let mut now = SECOND;
            let mut taken = Vec::new();
            for gap in gaps {
                now += gap;
                if quota.take(None, now).is_ok() {
                    taken.push(now);
                }
            }
            for (at, from) in taken.iter().enumerate() {
                let within = taken[at..].iter().take_while(|t| **t < from + SECOND).count();
                prop_assert!(within as f64 <= rate + f64::from(burst) + 1.0, "{within}");
            }
        }
    }
}
