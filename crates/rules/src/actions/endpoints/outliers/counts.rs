//! Counts one endpoint's requests from a given moment on.
//!
//! The table has the exact times of the latest faults and of the latest success, but counts the
//! other requests by the second. A count therefore has two bounds. A suspected endpoint is taken at
//! its best and its siblings at their worst, so that rounding never ejects an endpoint.

use std::{cmp::Reverse, iter, time::Duration};

use super::{Member, Outlier};
use crate::{
    PopId, Timestamp,
    diagnosis::{
        comparison::Share,
        condition::{Condition, PAUSE},
        warmup::is_faster,
    },
    traffic::{End, FAULTS_PER_ROW, Fault, Record, Subject, Table, Tally, WINDOW},
};

const SECOND: Duration = Duration::from_secs(1);

/// Periods also begin this many whole seconds before the current one. Their counts are exact, and
/// they reach further back than a busy endpoint's list of faults.
const WHOLE_SECONDS: [u32; 4] = [0, 1, 4, 16];

/// A slow endpoint is down if it loses more clients than this, plus one for every four that it serves.
const LEFT_BY_CHANCE: u32 = 3;

/// One endpoint as some POPs see it.
pub(in crate::actions::endpoints) struct Seen<'a> {
    pub(in crate::actions::endpoints) member: Member,
    now: Timestamp,
    records: Vec<(&'a PopId, &'a Record)>,
    /// The listed faults, starting with the request that began last.
    faults: Vec<Fault>,
    last_served: Option<Timestamp>,
    /// Whether overdue and slow requests count as served.
    ignores_delays: bool,
}

impl<'a> Seen<'a> {
    /// Returns `None` if no accepted POP has tried the endpoint.
    pub(in crate::actions::endpoints) fn of(
        table: &'a Table,
        member: Member,
        is_counted: &dyn Fn(&PopId) -> bool,
        now: Timestamp,
    ) -> Option<Self> {
        let pops = table.get(Subject::Endpoint(member.key))?.pops();
        Self::new(
            member,
            pops.filter(|(pop, _)| is_counted(pop)).collect(),
            now,
        )
    }

    fn new(member: Member, records: Vec<(&'a PopId, &'a Record)>, now: Timestamp) -> Option<Self> {
        records.first()?;
        let listed = records
            .iter()
            .flat_map(|(_, record)| record.faults().iter().copied());
        let mut faults = Vec::from_iter(listed.filter(|fault| fault.began >= member.since));
        faults.sort_by_key(|fault| Reverse(fault.began));
        Some(Self {
            member,
            now,
            last_served: records.iter().filter_map(|(_, r)| r.last_served()).max(),
            records,
            faults,
            ignores_delays: false,
        })
    }

    /// Returns whether a listed fault is an overdue or slow request.
    pub(super) fn has_delays(&self) -> bool {
        self.faults.iter().any(is_delay)
    }

    /// Counts overdue and slow requests as served, so that the only faults are errors.
    pub(in crate::actions::endpoints) fn without_delays(mut self) -> Self {
        let latest = self.faults.iter().find(|fault| is_delay(fault));
        self.last_served = self.last_served.max(latest.map(|fault| fault.began));
        self.faults.retain(|fault| !is_delay(fault));
        self.ignores_delays = true;
        self
    }

    /// Returns this endpoint as seen by those POPs that `is_counted` accepts.
    pub(in crate::actions::endpoints) fn at(
        &self,
        is_counted: impl Fn(&PopId) -> bool,
    ) -> Option<Self> {
        let records = self.records.iter().filter(|(pop, _)| is_counted(pop));
        let seen = Self::new(self.member, records.copied().collect(), self.now)?;
        Some(if self.ignores_delays {
            seen.without_delays()
        } else {
            seen
        })
    }

    pub(super) fn at_pops_of(&self, other: &Self) -> Option<Self> {
        self.at(|pop| other.pops().any(|tried| tried == pop))
    }

    pub(in crate::actions::endpoints) fn pops(&self) -> impl Iterator<Item = &'a PopId> {
        self.records.iter().map(|(pop, _)| *pop)
    }

    /// Returns the listed faults of the requests that began at `onset` or later, latest first.
    pub(in crate::actions::endpoints) fn faults_from(&self, onset: Timestamp) -> &[Fault] {
        &self.faults[..self.faults.partition_point(|fault| fault.began >= onset)]
    }

    /// Returns the condition of an endpoint whose requests have been slow since `onset`. Up to `pause`,
    /// they may all have waited for one event.
    pub(super) fn condition(&self, onset: Timestamp, pause: Duration) -> Condition {
        let [tally, all, lately] =
            [onset, self.now - WINDOW, self.now - WINDOW / 3].map(|from| self.tally(from));
        let seconds = |tally: Tally| tally.mean_latency().map(|mean| mean.as_secs_f64());
        let warms_up = seconds(lately)
            .zip(seconds(all))
            .is_some_and(|(lately, all)| is_faster(lately, all));
        let is_silent = tally.served == 0 && (pause <= PAUSE || self.now.since(onset) >= pause);
        if is_silent || tally.abandoned > LEFT_BY_CHANCE + tally.served / 4 {
            Condition::Down
        } else if self
            .faults
            .first()
            .is_some_and(|last| last.began.since(onset) < pause)
        {
            Condition::Paused
        } else if self.member.is_new || warms_up {
            Condition::Starting
        } else {
            Condition::Slow
        }
    }

    pub(super) fn has_served_since(&self, from: Timestamp) -> bool {
        self.last_served >= Some(from)
    }

    /// Returns a few moments at which a series of at least `needed` faults may have begun.
    pub(super) fn onsets(&self, needed: usize) -> Vec<Timestamp> {
        let listed = self.faults.len();
        if listed < needed.min(FAULTS_PER_ROW) || !self.has_recent_fault() {
            return Vec::new();
        }
        let in_a_row = self.faults_from(self.unserved_from()).len();
        let growing = iter::successors(Some(needed), |count| Some(count + count.div_ceil(2)));
        let counts = growing.take_while(|count| *count < listed);
        let counts = counts.chain([in_a_row, listed]).filter(|count| *count > 0);
        let mut onsets = Vec::from_iter(counts.map(|count| self.faults[count - 1].began));
        let whole = WHOLE_SECONDS.map(|seconds| second_of(self.now - SECOND * seconds));
        onsets.extend(
            whole
                .into_iter()
                .filter(|onset| *onset >= self.member.since),
        );
        onsets.sort_unstable();
        onsets.dedup();
        onsets
    }

    /// Returns the fewest faults and the most other requests that the endpoint can have had.
    pub(in crate::actions::endpoints) fn at_best(&self, onset: Timestamp) -> Share {
        let within = self.tally(second_from(onset));
        let bad = f64::from(within.faults()).max(self.faults_from(onset).len() as f64);
        let good = if self.last_served >= Some(onset) {
            (good_in(&self.tally(onset)) * self.stretch(onset)).max(1.0)
        } else {
            f64::from(within.client_errors) * self.stretch(onset)
        };
        share(bad, good)
    }

    /// Returns the most faults and the fewest other requests that the endpoint can have had.
    /// Requests that clients abandoned count as faults.
    pub(in crate::actions::endpoints) fn at_worst(&self, onset: Timestamp) -> Share {
        let within = self.tally(second_from(onset));
        let listed = self.faults_from(onset).len();
        // A report lists only some of its faults, so a long or filtered list may have gaps.
        let counted = if listed < FAULTS_PER_ROW && !self.ignores_delays {
            f64::from(within.faults())
        } else {
            f64::from(self.tally(onset).faults())
        };
        let serving = self
            .records
            .iter()
            .filter(|(_, r)| r.last_served() >= Some(onset));
        let good = if self.last_served >= Some(onset) {
            good_in(&within).max(serving.count().max(1) as f64)
        } else {
            f64::from(within.client_errors)
        };
        let bad = counted.max(listed as f64) + f64::from(within.abandoned);
        share(bad, good * self.stretch(onset))
    }

    /// Returns the faults and requests of the whole window, without the faults before the
    /// endpoint's return from an ejection.
    pub(super) fn lately(&self) -> Share {
        let tally = self.tally((self.now - WINDOW).max(second_from(self.member.since)));
        let bad = f64::from(tally.faults()).max(self.faults.len() as f64);
        share(bad, good_in(&tally))
    }

    /// Returns whether the endpoint had a request since `onset` or within the window. The table
    /// remembers an endpoint for a while after its removal.
    pub(in crate::actions::endpoints) fn is_active(&self, onset: Timestamp) -> bool {
        let from = onset.min(self.now - WINDOW);
        self.last_served >= Some(from)
            || !self.faults_from(from).is_empty()
            || self.tally(from).requests() > 0
    }

    /// Returns the start of the oldest listed fault's request.
    pub(super) fn first_fault(&self) -> Option<Timestamp> {
        self.faults.last().map(|fault| fault.began)
    }

    pub(super) fn in_a_row(&self) -> u32 {
        self.at_best(self.unserved_from()).bad as u32
    }

    /// Returns the mean latency, if the endpoint served a request that began from `onset` on.
    pub(super) fn latency(&self, onset: Timestamp) -> Option<Duration> {
        let mean = || self.tally(onset).mean_latency().unwrap_or_default();
        (self.last_served >= Some(onset)).then(mean)
    }

    /// Adds up the requests from the start of the second that contains `from`.
    pub(in crate::actions::endpoints) fn tally(&self, from: Timestamp) -> Tally {
        let mut sum = Tally::default();
        for (_, record) in &self.records {
            sum += record.since(from);
        }
        if self.ignores_delays {
            (sum.overdue, sum.slow, sum.late) = (0, 0, 0);
        }
        sum
    }

    /// Adds up the requests from `from` on, for the review of another endpoint's ejection.
    ///
    /// Requests that hung here before the ejection may time out long after it. Losses are therefore
    /// left out if the last fault was such a request, and a later request has been served.
    pub(super) fn tally_after(&self, ejected: &Outlier, from: Timestamp) -> Tally {
        let tally = self.tally(from);
        let hung_before = self.faults.first().is_some_and(|last| {
            last.end == End::Overdue && last.began < ejected.at && last.at >= ejected.onset
        });
        if hung_before && self.last_served >= Some(ejected.at) {
            Tally {
                served: tally.served,
                client_errors: tally.client_errors,
                latency_us: tally.latency_us,
                ..Tally::default()
            }
        } else {
            tally
        }
    }

    fn unserved_from(&self) -> Timestamp {
        let next = self.last_served.map(|at| at + Duration::from_millis(1));
        next.unwrap_or_default().max(self.member.since)
    }

    /// Returns whether all successes since `onset` are within the window. Older ones are estimated
    /// from the window, which is wrong if the endpoint's traffic has changed.
    pub(super) fn is_counted(&self, onset: Timestamp) -> bool {
        self.now.since(onset) <= WINDOW || self.last_served < Some(onset)
    }

    /// Returns whether the endpoint had a fault within the window. One without may be gone.
    fn has_recent_fault(&self) -> bool {
        self.faults
            .iter()
            .any(|fault| self.now.since(fault.at) <= WINDOW)
    }

    /// Returns the factor that extends the window's successes to the time since `onset`. Faults are
    /// remembered for longer than successes.
    fn stretch(&self, onset: Timestamp) -> f64 {
        self.now.since(onset).div_duration_f64(WINDOW).max(1.0)
    }
}

const fn is_delay(fault: &Fault) -> bool {
    matches!(fault.end, End::Overdue | End::Served)
}

pub(super) fn good_in(tally: &Tally) -> f64 {
    let late = tally.slow.saturating_add(tally.overdue);
    f64::from(tally.served.saturating_sub(late)) + f64::from(tally.client_errors)
}

pub(super) fn share(bad: f64, good: f64) -> Share {
    Share {
        bad,
        all: bad + good,
    }
}

pub(in crate::actions::endpoints) fn sum(shares: impl IntoIterator<Item = Share>) -> Share {
    shares.into_iter().fold(share(0.0, 0.0), |sum, one| Share {
        bad: sum.bad + one.bad,
        all: sum.all + one.all,
    })
}

/// Returns the start of the first whole second from `at` on.
pub(super) const fn second_from(at: Timestamp) -> Timestamp {
    Timestamp::from_millis(at.as_millis().div_ceil(1000) * 1000)
}

const fn second_of(at: Timestamp) -> Timestamp {
    Timestamp::from_millis(at.as_millis() / 1000 * 1000)
}
