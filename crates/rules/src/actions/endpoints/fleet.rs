//! Ejects a backend's [outliers](super::outliers) for the whole fleet or for some POPs, and decides
//! when they return.

mod inquiry;
mod scope;
mod spared;
mod trials;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub use self::{
    inquiry::{Inquiry, Suspect},
    scope::Scope,
    spared::Spared,
    trials::{Trial, Trials},
};
use super::{
    ejection::{Ejection, EjectionRecord, may_eject},
    outliers::{Member, Outlier, Peers, Successes},
};
use crate::{
    PopId, Timestamp,
    breaker::TrialCandidate,
    rules::{Exception, Mechanism},
    traffic::{HISTORY, Subject, Table},
};

/// The time over which an endpoint's traffic returns.
pub const RETURN_TIME: Duration = Duration::from_secs(10);

/// The share of its normal traffic with which an endpoint returns.
const FIRST_SHARE: f64 = 1.0 / 16.0;

/// Returns the share of its normal traffic that a returning endpoint gets while `left` of its
/// [`RETURN_TIME`] remains.
pub fn returning_share(left: Duration) -> f64 {
    FIRST_SHARE.powf(left.div_duration_f64(RETURN_TIME).min(1.0))
}

/// The fleet's decisions about one backend's endpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ejections {
    /// The ejected and recently returned endpoints, by the hashes of their addresses.
    pub endpoints: BTreeMap<u64, Ejected>,
}

/// An endpoint that is ejected, or recently was.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ejected {
    /// The evidence for the ejection.
    pub outlier: Outlier,
    /// The POPs that avoid the endpoint.
    pub scope: Scope,
    /// The number of ejections in a row, which multiplies `base_ejection_time`.
    pub times: u32,
    /// The progress of the trials.
    pub trials: Trials,
    /// The time at which the ejection ended.
    pub returned: Option<Timestamp>,
    /// Whether the ejection ended because it did not help. The traffic then returns at once.
    pub is_needed: bool,
}

/// Why an ejection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Return {
    /// Enough trials succeeded.
    Passed,
    /// No trial had a result.
    Untested,
    /// Clients are worse off without the endpoint.
    Needed,
}

/// A change that operators should hear of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// The endpoint was ejected.
    Ejected,
    /// Other POPs than before avoid the endpoint.
    Rescoped,
    /// The ejection ended.
    Returned(Return),
}

impl Ejected {
    /// Creates an endpoint's first ejection, whose trial is due at once.
    pub fn new(outlier: Outlier, scope: Scope) -> Self {
        Self {
            outlier,
            scope,
            times: 1,
            trials: Trials::default(),
            returned: None,
            is_needed: false,
        }
    }

    /// Returns whether the ejection lasts.
    pub const fn is_out(&self) -> bool {
        self.returned.is_none()
    }

    /// Returns the rest of the endpoint's gradual return, which lasts no longer than the ejection did.
    pub fn returns_in(&self, now: Timestamp) -> Option<Duration> {
        let returned = self.returned?;
        let left = now.until(returned + RETURN_TIME.min(returned.since(self.outlier.at)));
        (!self.is_needed && !left.is_zero() && Mechanism::GradualReturn.decides()).then_some(left)
    }

    fn next_times(&self, peers: &Peers<'_>) -> u32 {
        let until = self.returned.unwrap_or(peers.now) + RETURN_TIME;
        let record = EjectionRecord::new(Duration::ZERO, Duration::ZERO, self.times);
        record.ejected(peers.now.since(until), peers.settings).times
    }

    fn is_helping(&self, peers: &Peers<'_>) -> bool {
        peers.is_helped_by(&|pop| self.scope.includes(pop), &self.outlier)
    }

    /// Returns whether the endpoint stays in use despite `outlier`, because its siblings could not
    /// replace it.
    fn is_tolerated(&self, outlier: &Outlier, settings: &Ejection) -> bool {
        let until = self.outlier.at + settings.base_ejection_time * self.times;
        let is_needed = self.is_needed && self.outlier.serves_some();
        is_needed && outlier.at < until && !outlier.serves_nothing() && Exception::Needed.decides()
    }
}

impl Ejections {
    /// Returns the table's endpoints, without those that the whole fleet avoids.
    pub fn members(&self, table: &Table, now: Timestamp) -> Vec<Member> {
        let members = table.endpoints().filter_map(|(key, entry)| {
            let known = self.endpoints.get(&key);
            let is_avoided = known.is_some_and(|one| one.is_out() && one.scope.is_everywhere);
            let since = known.map(|one| one.returned.unwrap_or(one.outlier.onset));
            (!is_avoided).then(|| Member {
                key,
                since: since.unwrap_or_default(),
                is_new: entry.is_new(now),
            })
        });
        members.collect()
    }

    /// Returns the suspects about which a decision may be due once the agents' successes are known,
    /// each with the time of the latest cause. See [`Inquiry::ask`].
    pub fn suspects(&self, peers: &Peers<'_>) -> Vec<(Suspect, Timestamp)> {
        let mut suspects = Vec::new();
        self.each_outlier(peers, Successes::Missing, |is_counted, outlier| {
            let entry = peers.table.get(Subject::Endpoint(outlier.key));
            let out = self.out(outlier.key);
            let pops = entry.into_iter().flat_map(|entry| entry.pops());
            let pops = pops.filter(|(pop, _)| is_counted(pop));
            let pops = pops.filter(|(pop, _)| out.is_none_or(|out| !out.scope.includes(pop)));
            let faults = pops.flat_map(|(_, record)| record.faults());
            let latest = faults.map(|fault| fault.at).max();
            suspects.extend(latest.map(|at| (Suspect::Endpoint(outlier.key), at)));
        });
        // Siblings that only become slower report no fault, so they are asked regularly.
        let doubtful = self.endpoints.values().filter(|one| {
            one.is_out() && (one.outlier.latency.is_some() || !one.is_helping(peers))
        });
        suspects.extend(doubtful.map(|one| (Suspect::Ejection(one.outlier.key), peers.now)));
        suspects.sort_unstable_by(|a, b| b.cmp(a));
        suspects.dedup_by_key(|(key, _)| *key);
        suspects
    }

    /// Ejects outliers, and ends the ejections that do not help. The agents' successes must be
    /// known. Endpoints that `is_one_server` rejects are left to each agent.
    pub fn judge(
        &mut self,
        peers: &Peers<'_>,
        is_one_server: &dyn Fn(u64) -> bool,
    ) -> Vec<(u64, Change)> {
        let mut changes = Vec::new();
        for (key, one) in &mut self.endpoints {
            if one.is_out()
                && one.trials.running.is_none()
                && one.trials.passed + one.trials.failed == 0
            {
                peers.measure_again(&|pop| one.scope.pops.contains(pop), &mut one.outlier);
            }
            if one.is_out() && !one.is_helping(peers) {
                (one.returned, one.is_needed) = (Some(peers.now), true);
                changes.push((*key, Change::Returned(Return::Needed)));
            }
        }
        if !changes.is_empty() {
            return changes;
        }
        let mut found = Vec::new();
        self.each_outlier(peers, Successes::Known, |is_counted, outlier| {
            if is_one_server(outlier.key) || !Exception::LoopbackAddress.decides() {
                let scope = Scope::of(peers, is_counted, &outlier).ok();
                let scope = scope.filter(|scope| !scope.pops.is_empty());
                found.extend(scope.map(|scope| (outlier, scope)));
            }
        });
        for (outlier, scope) in found {
            let is_new = changes.iter().all(|(key, _)| *key != outlier.key);
            let change = self.eject(peers, outlier, scope).filter(|_| is_new);
            changes.extend(change.map(|change| (outlier.key, change)));
        }
        changes
    }

    /// Runs the trials of the ejected endpoints, and forgets old ejections. `candidates` lists the
    /// agents that could send a trial.
    pub fn test(
        &mut self,
        peers: &Peers<'_>,
        candidates: &dyn Fn() -> Vec<TrialCandidate>,
    ) -> Vec<(u64, Change)> {
        // The table must forget the faults first, or they would eject the endpoint again.
        self.endpoints.retain(|_, one| {
            let is_recent = |at| peers.now < at + HISTORY;
            peers.settings.consecutive_failures > 0 && one.returned.is_none_or(is_recent)
        });
        let mut changes = Vec::new();
        for (key, one) in self.endpoints.iter_mut().filter(|(_, one)| one.is_out()) {
            let was_everywhere = one.scope.is_everywhere;
            if let Some(reason) = one.test(peers, candidates) {
                one.returned = Some(peers.now);
                changes.push((*key, Change::Returned(reason)));
            } else if one.scope.is_everywhere != was_everywhere {
                changes.push((*key, Change::Rescoped));
            }
        }
        changes
    }

    fn out(&self, key: u64) -> Option<&Ejected> {
        self.endpoints.get(&key).filter(|one| one.is_out())
    }

    /// Calls `found` for the whole fleet's outliers, and then for each POP's, because a small POP's
    /// faults vanish among the other POPs' successes.
    fn each_outlier(
        &self,
        peers: &Peers<'_>,
        successes: Successes,
        mut found: impl FnMut(&dyn Fn(&PopId) -> bool, Outlier),
    ) {
        let mut search = |is_counted: &dyn Fn(&PopId) -> bool| {
            for outlier in peers.outliers_at(is_counted, successes) {
                found(is_counted, outlier);
            }
        };
        search(&|_| true);
        let needed = peers
            .settings
            .consecutive_failures
            .min(Ejection::default().consecutive_failures);
        let records = peers.table.endpoints().flat_map(|(_, entry)| entry.pops());
        let failing = records.filter(|(_, record)| record.faults().len() >= needed as usize);
        for pop in BTreeSet::from_iter(failing.map(|(pop, _)| pop)) {
            search(&|other| other == pop);
        }
    }

    fn eject(&mut self, peers: &Peers<'_>, outlier: Outlier, scope: Scope) -> Option<Change> {
        let known = self.endpoints.get(&outlier.key);
        if known.is_some_and(|one| one.is_tolerated(&outlier, peers.settings))
            || !self.has_room(peers, &outlier, &scope)
            || !Mechanism::FleetEjection.is_on()
        {
            return None;
        }
        let times = known.map_or(1, |one| one.next_times(peers));
        if let Some(one) = self
            .endpoints
            .get_mut(&outlier.key)
            .filter(|one| one.is_out())
        {
            if scope.pops.iter().all(|pop| one.scope.includes(pop)) {
                return None;
            }
            one.scope.is_everywhere = scope.is_everywhere;
            one.scope.pops.extend(scope.pops);
            return Some(Change::Rescoped);
        }
        Mechanism::FleetEjection.count();
        outlier.reason.mechanism().inspect(|one| one.count());
        let mut one = Ejected::new(outlier, scope);
        one.times = times;
        one.trials.due = peers.now + one.pause(peers.settings);
        self.endpoints.insert(outlier.key, one);
        Some(Change::Ejected)
    }

    /// Returns whether the POPs in `scope` stay within `max_ejection`.
    fn has_room(&self, peers: &Peers<'_>, outlier: &Outlier, scope: &Scope) -> bool {
        let out = self
            .endpoints
            .iter()
            .filter(|(key, one)| **key != outlier.key && one.is_out() && one.scope.overlaps(scope));
        let out = BTreeSet::from_iter(out.map(|(key, _)| *key));
        let mut used = peers.seen(&|pop| scope.includes(pop));
        used.retain(|seen| seen.is_active(outlier.onset) && !out.contains(&seen.member.key));
        may_eject(
            out.len(),
            out.len() + used.len(),
            peers.settings.max_ejection,
        )
    }
}

#[cfg(test)]
mod tests;
