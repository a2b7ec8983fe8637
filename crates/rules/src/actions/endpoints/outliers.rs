//! Finds the endpoints that fail, reject requests, hang or are slow clearly more often than their
//! siblings. An agent applies this rule to its own requests, and the control plane to the fleet's.
//!
//! An endpoint and its siblings are compared over the same period, which begins at one of the
//! endpoint's faults. A fault that all endpoints share therefore has no effect, and the same few
//! faults suffice at any request rate.
//!
//! A late response is better than an error. Slow siblings therefore do not excuse an endpoint's
//! failures, and failing endpoints are ejected before slow ones.

pub(super) mod counts;
mod review;
mod significance;

use std::{cmp::Reverse, fmt, time::Duration};

use self::counts::Seen;
use super::{
    MORE_OFTEN,
    ejection::{Ejection, EjectionReason},
};
use crate::{
    PopId, Timestamp,
    controller::Opening,
    diagnosis::{
        comparison::Share,
        condition::PAUSE,
        locate::{Action, Axis, NEARLY_ALL, Slice, from_rate, locate},
    },
    outliers::SILENT_FOR,
    rules::{Exception, Overruled},
    traffic::{End, Fault, Table, WINDOW},
};

/// The lowest share of faults for which an endpoint is ejected. Below it, losing the endpoint's
/// capacity would do more harm than its faults.
pub(super) const LEAST_SHARE: f64 = 0.1;

/// The lowest share of slow requests for which an endpoint is ejected. It is higher than
/// `LEAST_SHARE`, because a slow request is still served.
const LEAST_SLOW_SHARE: f64 = 0.5;

/// The lowest share of faults for which operators are told why an endpoint is not ejected.
const NOTABLE_SHARE: f64 = 0.03;

/// The number of faults in a row after which an endpoint counts as serving nothing.
const NOTHING_AFTER: u32 = 16;

/// The most endpoints, and the most periods for each, that one evaluation compares with all
/// siblings. The worst come first, and the others follow once those are ejected.
const MAX_COMPARED: usize = 8;
const MAX_PERIODS: usize = 3;

/// With session affinity, the faults of this many clients may be their own, such as a rate limit.
const FEW_CLIENTS: usize = 4;

/// This many faults within `BURST` raise a suspicion, although they cannot eject the endpoint yet.
/// At such a rate, the faults that can will arrive before the agents have answered.
const BURST_FAULTS: usize = 2;
const BURST: Duration = Duration::from_secs(1);

/// An endpoint that is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    /// The hash of the endpoint's address.
    pub key: u64,
    /// The end of the endpoint's last ejection. Earlier faults are ignored.
    pub since: Timestamp,
    /// Whether the endpoint has only just been added or restarted.
    pub is_new: bool,
}

/// A backend's endpoints, and what is known about their requests.
#[derive(Debug, Clone, Copy)]
pub struct Peers<'a> {
    /// The recent requests by endpoint.
    pub table: &'a Table,
    /// The endpoints to compare.
    pub members: &'a [Member],
    /// The service's `ejection` settings.
    pub settings: &'a Ejection,
    /// Whether session affinity keeps each client at one endpoint.
    pub has_affinity: bool,
    /// The backend's requests in flight, or 0 if they are unknown.
    pub in_flight: u64,
    /// The share of the demand that the backend's throttle or concurrency limit admits.
    pub admission: f64,
    /// The current time.
    pub now: Timestamp,
}

/// An endpoint that does clearly worse than its siblings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outlier {
    /// The hash of the endpoint's address.
    pub key: u64,
    /// The most common kind of fault.
    pub reason: EjectionReason,
    /// The start of the period in which the endpoints were compared.
    pub onset: Timestamp,
    /// The end of that period.
    pub at: Timestamp,
    /// The endpoint's faults and requests in that period.
    pub own: (u32, u32),
    /// The faults and requests of its siblings, without those that are as bad.
    pub siblings: (u32, u32),
    /// The number of faults since the endpoint last served a request.
    pub in_a_row: u32,
    /// The mean latency of the requests that the endpoint served, if it served any.
    pub latency: Option<Duration>,
}

impl Outlier {
    /// Describes an endpoint that was ejected at `now` because it failed every request.
    pub const fn dead(key: u64, now: Timestamp) -> Self {
        Self {
            key,
            reason: EjectionReason::FailuresInARow,
            onset: now,
            at: now,
            own: (1, 1),
            siblings: (0, 0),
            in_a_row: 1,
            latency: None,
        }
    }

    /// Returns whether the endpoint may still serve requests, if only late. Such an endpoint can
    /// pass a health check while it is faulty, and is better than overloaded siblings.
    pub fn serves_some(&self) -> bool {
        self.latency.is_some() || self.reason == EjectionReason::SlowerThanSiblings
    }

    /// Returns whether the endpoint has failed so many requests in a row that it cannot relieve its
    /// siblings.
    pub const fn serves_nothing(&self) -> bool {
        self.in_a_row >= NOTHING_AFTER
    }

    /// Returns whether nearly all requests had a fault, or at least the latest ones.
    pub(super) fn has_stopped(&self, settings: &Ejection) -> bool {
        f64::from(self.own.0) >= NEARLY_ALL * f64::from(self.own.1)
            || self.in_a_row >= settings.consecutive_failures
    }

    /// Returns whether every request in the compared period had a fault.
    pub(super) const fn is_total(&self) -> bool {
        self.own.0 == self.own.1
    }
}

impl fmt::Display for Outlier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ((own, of), (others, of_others)) = (self.own, self.siblings);
        write!(
            f,
            "{own} of {of} requests, compared with {others} of {of_others} at the other endpoints"
        )
    }
}

/// An endpoint that has had enough faults to be ejected, but stays in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NearMiss {
    /// The hash of the endpoint's address.
    pub key: u64,
    /// The endpoint's recent faults and requests.
    pub own: (u32, u32),
    /// The reason why the endpoint stays in use.
    pub exception: Exception,
}

/// Says whether the table has all successful requests. Faults always arrive first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Successes {
    Known,
    /// The rule can only name suspects, for which the successes are worth asking.
    Missing,
}

/// One endpoint's requests from `onset` on.
#[derive(Clone, Copy)]
struct Period {
    onset: Timestamp,
    own: Share,
    /// How unlikely the endpoint's faults are at the backend's overall rate of faults.
    surprise: f64,
}

impl<'a> Peers<'a> {
    /// Returns the endpoints that should be ejected, worst first.
    pub fn outliers(&self) -> Vec<Outlier> {
        self.outliers_at(&|_| true, Successes::Known)
    }

    /// Describes an endpoint that was ejected for failures in a row, which needs no comparison.
    pub fn measure(&self, key: u64) -> Outlier {
        let dead = Outlier::dead(key, self.now);
        let since = self.now - WINDOW;
        let member = Member {
            key,
            since,
            is_new: false,
        };
        let seen = Seen::of(self.table, member, &|_| true, self.now);
        let measured = seen.and_then(|seen| {
            let onset = seen.first_fault()?;
            let own = seen.at_best(onset);
            (own.rate() >= LEAST_SHARE).then(|| Outlier {
                onset,
                own: whole(own),
                in_a_row: seen.in_a_row(),
                latency: seen.latency(onset),
                ..dead
            })
        });
        measured.unwrap_or(dead)
    }

    /// Returns the outliers according to the requests from the POPs that `is_counted` accepts.
    pub(super) fn outliers_at(
        &self,
        is_counted: &dyn Fn(&PopId) -> bool,
        successes: Successes,
    ) -> Vec<Outlier> {
        if self.settings.consecutive_failures == 0 {
            return Vec::new();
        }
        let all = self.seen(is_counted);
        let mut outliers = self.outliers_among(&all, successes);
        if all.iter().any(Seen::has_delays) {
            let all = Vec::from_iter(all.into_iter().map(Seen::without_delays));
            let mut failing = self.outliers_among(&all, successes);
            failing.retain(|one| {
                let is_new = outliers.iter().all(|known| known.key != one.key);
                is_new && one.reason == EjectionReason::FailsMoreOften
            });
            outliers.extend(failing);
        }
        outliers.sort_by_key(|one| one.reason == EjectionReason::SlowerThanSiblings);
        outliers
    }

    fn outliers_among(&self, all: &[Seen<'a>], successes: Successes) -> Vec<Outlier> {
        let mut overruled = match successes {
            Successes::Known => Overruled::default(),
            Successes::Missing => Overruled::tentative(),
        };
        let usual = significance::usual_share(all);
        let periods = all
            .iter()
            .map(|seen| self.periods(seen, usual, successes, &mut overruled));
        let mut worst = Vec::from_iter(all.iter().zip(periods).filter(|(_, p)| !p.is_empty()));
        worst.sort_by(|(_, a), (_, b)| b[0].surprise.total_cmp(&a[0].surprise));
        worst.truncate(MAX_COMPARED);
        let outliers = worst.into_iter().filter_map(|(own, periods)| {
            self.compare_in(periods, own, all, successes, &mut overruled)
        });
        outliers.collect()
    }

    /// Returns the endpoints that have had enough faults to be ejected, but are not outliers.
    pub(super) fn near_misses(&self) -> Vec<NearMiss> {
        let all = self.seen(&|_| true);
        if self.settings.consecutive_failures == 0 {
            return Vec::new();
        }
        let usual = significance::usual_share(&all);
        let mut faulty = Vec::from_iter(all.iter().map(|seen| (seen, seen.lately())));
        faulty.sort_by(|(_, a), (_, b)| b.rate().total_cmp(&a.rate()));
        let near_misses = faulty
            .into_iter()
            .take(MAX_COMPARED)
            .filter_map(|(own, lately)| {
                let mut overruled = Overruled::default();
                let periods = self.periods(own, usual, Successes::Known, &mut overruled);
                let outlier = self.compare_in(periods, own, &all, Successes::Known, &mut overruled);
                let exception = match overruled.first.filter(|_| outlier.is_none())? {
                    // Every busy endpoint has a few faults.
                    Exception::RareFaults if lately.rate() < NOTABLE_SHARE => return None,
                    Exception::MayBeChance if all.len() == 1 => Exception::LastEndpoints,
                    exception => exception,
                };
                Some(NearMiss {
                    key: own.member.key,
                    own: whole(lately),
                    exception,
                })
            });
        near_misses.collect()
    }

    /// Returns the outlier of the first period in which `own` does clearly worse than the rest of `all`.
    fn compare_in(
        &self,
        periods: Vec<Period>,
        own: &Seen<'a>,
        all: &[Seen<'a>],
        successes: Successes,
        overruled: &mut Overruled,
    ) -> Option<Outlier> {
        // An address may exist at some POPs only, whose own faults must not count against it.
        let siblings = all
            .iter()
            .filter(|other| other.member.key != own.member.key);
        let siblings = Vec::from_iter(siblings.filter_map(|other| other.at_pops_of(own)));
        let compare = |period| self.compare(own, period, &siblings, successes, overruled);
        periods.into_iter().find_map(compare)
    }

    pub(super) fn seen(&self, is_counted: &dyn Fn(&PopId) -> bool) -> Vec<Seen<'a>> {
        let seen = |member: &Member| Seen::of(self.table, *member, is_counted, self.now);
        self.members.iter().filter_map(seen).collect()
    }

    /// Returns the periods in which the endpoint had enough faults to be ejected, worst first.
    fn periods(
        &self,
        seen: &Seen<'_>,
        usual: f64,
        successes: Successes,
        overruled: &mut Overruled,
    ) -> Vec<Period> {
        let needed = self.settings.consecutive_failures as usize;
        let is_burst = successes == Successes::Missing
            && seen.faults_from(self.now - BURST).len() >= BURST_FAULTS;
        let needed = if is_burst {
            needed.min(BURST_FAULTS)
        } else {
            needed
        };
        let mut are_rare = false;
        let periods = seen.onsets(needed).into_iter().filter_map(|onset| {
            let own = seen.at_best(onset);
            let least = match reason_for(seen.faults_from(onset)) {
                EjectionReason::SlowerThanSiblings => LEAST_SLOW_SHARE,
                _ => LEAST_SHARE,
            };
            let is_enough = own.bad >= needed as f64;
            let is_rare = is_enough && own.rate() < least && Exception::RareFaults.is_on();
            are_rare |= is_rare;
            (is_enough && !is_rare).then(|| Period {
                onset,
                own,
                surprise: significance::surprise(own, usual),
            })
        });
        let mut periods = Vec::from_iter(periods);
        if are_rare && periods.is_empty() {
            overruled.by(Exception::RareFaults);
        }
        periods.sort_by(|a, b| b.surprise.total_cmp(&a.surprise));
        periods.truncate(MAX_PERIODS);
        periods
    }

    fn compare(
        &self,
        seen: &Seen<'_>,
        Period { onset, own, .. }: Period,
        siblings: &[Seen<'_>],
        successes: Successes,
        overruled: &mut Overruled,
    ) -> Option<Outlier> {
        let faults = seen.faults_from(onset);
        let reason = reason_for(faults);
        let is_known = successes == Successes::Known;
        // Requests that wait behind an expensive one are one event. Siblings show whether those are common.
        let pause = if have_delays(siblings) {
            SILENT_FOR
        } else {
            PAUSE
        };
        let is_spared = |overruled: &mut Overruled| {
            let is_slow = reason == EjectionReason::SlowerThanSiblings;
            (is_slow
                && self.is_only_busy(seen, (onset, own), siblings)
                && overruled.by(Exception::Needed))
                || (is_slow
                    && Opening::for_slowness(seen.condition(onset, pause), true)
                        .is_overruled(overruled))
                || self
                    .of_few_clients(seen, faults, own)
                    .is_some_and(|rule| overruled.by(rule))
        };
        if is_known && is_spared(overruled) {
            return None;
        }
        let rest = significance::better_siblings(seen, own, siblings.iter(), onset, successes);
        if rest.is_none() {
            let others = counts::sum(siblings.iter().map(|other| other.at_worst(onset)));
            let are_alike = others.all > 0.0 && !is_clearly_worse(own, others);
            if overruled.by_any([
                (Exception::SiblingsAlike, are_alike),
                (Exception::MayBeChance, !are_alike),
            ]) {
                return None;
            }
        }
        if is_known && reason.mechanism().is_some_and(|one| !one.is_on()) {
            return None;
        }
        Some(Outlier {
            key: seen.member.key,
            reason,
            onset,
            at: self.now,
            own: whole(own),
            siblings: rest.map(whole).unwrap_or_default(),
            in_a_row: seen.in_a_row(),
            latency: seen.latency(onset),
        })
    }

    /// Returns whether a slow endpoint has served about as many requests as its siblings since `onset`. It
    /// is then slow only because of its queue, which an ejection would move to them.
    ///
    /// A faulty endpoint with ample workers can keep up too. One that delays nearly all requests while its
    /// siblings delay none must therefore be busier than they are.
    fn is_only_busy(
        &self,
        seen: &Seen<'_>,
        (onset, own): (Timestamp, Share),
        siblings: &[Seen<'_>],
    ) -> bool {
        let (lately, is_overloaded) = (self.now - WINDOW / 3, self.admission < 1.0);
        let from = if is_overloaded {
            lately
        } else {
            counts::second_from(onset).max(lately)
        };
        let served = |one: &Seen<'_>| f64::from(one.tally(from).served);
        let mean = siblings.iter().map(served).sum::<f64>() / siblings.len().max(1) as f64;
        let must_be_busier = !is_overloaded && own.rate() >= NEARLY_ALL && !have_delays(siblings);
        served(seen) > if must_be_busier { mean } else { mean / 2.0 }
    }

    /// Returns an exception if the `faults` belong to a few clients that affinity keeps at the endpoint.
    /// Without affinity, a client's own faults are spread over all endpoints.
    fn of_few_clients(&self, seen: &Seen<'_>, faults: &[Fault], own: Share) -> Option<Exception> {
        let few = FEW_CLIENTS.min(self.settings.consecutive_failures as usize - 1);
        let clients = self
            .has_affinity
            .then(|| faults.iter().map(|fault| fault.client))?;
        let (mut slice, _) = Slice::of_worst(Axis::Client, clients, few, own);
        slice.stands_for_all =
            seen.in_a_row() >= NOTHING_AFTER && !seen.has_served_since(self.now - SILENT_FOR);
        locate(Action::Eject, slice, from_rate(LEAST_SHARE))
    }
}

/// Returns whether slow requests have lately been common at `siblings`. Those of a few siblings may be faults
/// of their own.
fn have_delays(siblings: &[Seen<'_>]) -> bool {
    let delayed = siblings.iter().filter(|one| one.has_delays());
    let faults = counts::sum(delayed.clone().map(Seen::lately)).bad;
    let requests = counts::sum(siblings.iter().map(Seen::lately)).all;
    faults > NOTABLE_SHARE * requests && 2 * delayed.count() >= siblings.len()
}

/// Returns whether `own` has clearly more faults than `others`, which serve requests.
fn is_clearly_worse(own: Share, others: Share) -> bool {
    others.all > others.bad && own.rate() > MORE_OFTEN * others.rate()
}

const fn whole(share: Share) -> (u32, u32) {
    (share.bad as u32, share.all as u32)
}

fn reason_for(faults: &[Fault]) -> EjectionReason {
    let reason = |fault: &Fault| match fault.end {
        End::Failed(_) => EjectionReason::FailsMoreOften,
        End::Refused => EjectionReason::RefusesMoreOften,
        _ => EjectionReason::SlowerThanSiblings,
    };
    let reasons = [
        EjectionReason::FailsMoreOften,
        EjectionReason::RefusesMoreOften,
        EjectionReason::SlowerThanSiblings,
    ];
    let count = |one: &EjectionReason| faults.iter().filter(|f| reason(f) == *one).count();
    let most = reasons.into_iter().min_by_key(|one| Reverse(count(one)));
    most.unwrap_or(EjectionReason::FailsMoreOften)
}
