//! Decides which addresses an agent ejects by itself, so that it needs no control plane to protect
//! its clients. The background task applies the control plane's rule,
//! [`fleet_rules::endpoints::outliers`], to the attempts of all cores together.

use std::{
    sync::{Arc, LazyLock},
    time::{Duration, Instant},
};

use fleet_rules::{
    PopId, Timestamp,
    endpoints::{
        ejection::EjectionReason,
        outliers::{Member, Outlier, Peers},
    },
    rules::{Exception, Mechanism},
    traffic::{Attempt, End, Table},
};

use super::TargetAddress;
use crate::{admit::backend::SharedState, clock};

/// How long the rule keeps being applied after a fault. With little traffic, the successes of the
/// other addresses may arrive only after the last fault.
const SUSPICION_LASTS: Duration = Duration::from_secs(5);

/// How often the rule is applied while no new fault arrives.
const RECHECK_EVERY: Duration = Duration::from_millis(100);

/// How often old attempts are removed.
const EXPIRE_EVERY: Duration = Duration::from_secs(1);

/// The POP under which an agent files its own attempts. It sees no other, so any name will do.
static HERE: LazyLock<PopId> = LazyLock::new(|| PopId::new("here").expect("a valid name"));

/// The agent's evidence about one backend's addresses.
#[derive(Debug, Default)]
pub(crate) struct Judge {
    table: Table,
    /// Whether the service has session affinity.
    pub(crate) has_affinity: bool,
    expired_at: Timestamp,
    last_fault: Option<Timestamp>,
    checked_at: Timestamp,
    reviews: Vec<Review>,
}

/// An ejection that ends early if it does not help.
#[derive(Debug)]
struct Review {
    target: Arc<TargetAddress>,
    /// The start of the ejection, which distinguishes it from a later one.
    since: Duration,
    outlier: Outlier,
}

/// One moment on both clocks: the rule's, and that of the addresses.
#[derive(Clone, Copy)]
struct Moment {
    now: Timestamp,
    instant: Instant,
    since_start: Duration,
}

impl Moment {
    fn timestamp_of(self, since_start: Duration) -> Timestamp {
        self.now - self.since_start.saturating_sub(since_start)
    }
}

impl Judge {
    pub(crate) fn new(has_affinity: bool) -> Self {
        Self {
            has_affinity,
            ..Self::default()
        }
    }

    /// Adds the backend's new `attempts`, ejects the addresses that stand out, and ends the
    /// ejections that do not help. `in_flight` counts the requests that wait for a response.
    pub(crate) fn learn<'a>(
        &mut self,
        shared: &SharedState,
        attempts: impl Iterator<Item = &'a Attempt>,
        in_flight: u64,
        now: Timestamp,
    ) {
        let addresses = &shared.addresses;
        let targets = addresses.undrained();
        if targets.len() < 2 {
            return;
        }
        let instant = clock::instant();
        let moment = Moment {
            now,
            instant,
            since_start: addresses.since_start(instant),
        };
        let has_fault = self.record(shared, attempts, moment);
        let suspects = (self.last_fault).is_some_and(|at| now.since(at) < SUSPICION_LASTS);
        let is_due = has_fault || now.since(self.checked_at) >= RECHECK_EVERY;
        if !is_due || (!suspects && self.reviews.is_empty()) {
            return;
        }
        self.checked_at = now;
        let members = members(shared, &targets, moment);
        let peers = Peers {
            table: &self.table,
            members: &members,
            settings: &addresses.ejection(),
            has_affinity: self.has_affinity,
            in_flight,
            admission: shared.stance.load().throttle().unwrap_or(1.0),
            now,
        };
        follow_ejections(&mut self.reviews, &peers, &targets, moment);
        self.reviews.retain_mut(|review| {
            peers.measure_again(&|_| true, &mut review.outlier);
            let helps = peers.is_helped_by(&|_| true, &review.outlier);
            if !helps {
                review.end(shared, instant);
            }
            helps
        });
        for outlier in peers.outliers() {
            let target = targets.iter().find(|t| t.salt().bits() == outlier.key);
            let review = target.and_then(|target| eject(shared, target, outlier, moment));
            self.reviews.extend(review);
        }
    }

    /// Adds `attempts` to the table, and returns whether any had a fault.
    fn record<'a>(
        &mut self,
        shared: &SharedState,
        attempts: impl Iterator<Item = &'a Attempt>,
        moment: Moment,
    ) -> bool {
        let now = moment.now;
        let mut has_fault = false;
        for attempt in attempts {
            self.table.record(&HERE, attempt);
            if attempt.was_overdue && attempt.end == End::Served {
                shared
                    .addresses
                    .note_late_response(attempt.at.since(attempt.began), moment.since_start);
            }
            has_fault |= attempt.is_fault();
        }
        if has_fault {
            self.last_fault = Some(now);
        }
        if now.since(self.expired_at) >= EXPIRE_EVERY {
            self.expired_at = now;
            self.table.expire(now);
        }
        has_fault
    }
}

/// Drops the reviews of ejections that have ended, and starts those of addresses that requests have
/// ejected for consecutive failures.
fn follow_ejections(
    reviews: &mut Vec<Review>,
    peers: &Peers<'_>,
    targets: &[Arc<TargetAddress>],
    moment: Moment,
) {
    reviews.retain(|review| {
        let record = review.target.ejection_record();
        record.since == review.since && record.is_ejected(moment.since_start)
    });
    for target in targets {
        let record = target.ejection_record();
        let is_reviewed = |review: &Review| Arc::ptr_eq(&review.target, target);
        if record.is_ejected(moment.since_start)
            && peers.settings.heeds_siblings(target.ejection_reason())
            && !reviews.iter().any(is_reviewed)
        {
            reviews.push(Review {
                target: target.clone(),
                since: record.since,
                outlier: peers.measure(target.salt().bits()),
            });
        }
    }
}

/// Returns the addresses that are in use.
fn members(shared: &SharedState, targets: &[Arc<TargetAddress>], moment: Moment) -> Vec<Member> {
    let addresses = &shared.addresses;
    let in_use = targets.iter().filter(|target| {
        addresses.is_healthy(target)
            && !target.is_unchecked()
            && !addresses.is_ejected(target, moment.instant)
    });
    let member = |target: &Arc<TargetAddress>| Member {
        key: target.salt().bits(),
        is_new: target.is_new(moment.since_start),
        since: (target.returned_at()).map_or_else(Timestamp::default, |at| moment.timestamp_of(at)),
    };
    in_use.map(member).collect()
}

fn eject(
    shared: &SharedState,
    target: &Arc<TargetAddress>,
    outlier: Outlier,
    moment: Moment,
) -> Option<Review> {
    let is_needed = target.is_needed(moment.since_start) && !outlier.serves_nothing();
    if (is_needed && Exception::Needed.decides()) || !Mechanism::AgentEjection.is_on() {
        return None;
    }
    let why = (outlier.reason, outlier.serves_some());
    let lasts = shared.addresses.eject(target, why, moment.instant)?;
    Mechanism::AgentEjection.count();
    outlier.reason.mechanism().inspect(|one| one.count());
    let (backend, endpoint, address) = (&shared.name, &target.endpoint, target.address);
    let (seconds, reason) = (lasts.as_secs(), outlier.reason.as_str());
    let errors = outlier.to_string();
    if outlier.reason == EjectionReason::SlowerThanSiblings {
        tracing::warn!(%backend, %endpoint, ?address, seconds, reason, errors, "ejecting an endpoint that is much slower than the backend's other endpoints");
    } else {
        tracing::warn!(%backend, %endpoint, ?address, seconds, reason, errors, "ejecting an endpoint that has more errors than the backend's other endpoints");
    }
    Some(Review {
        target: target.clone(),
        since: target.ejection_record().since,
        outlier,
    })
}

impl Review {
    fn end(&self, shared: &SharedState, now: Instant) {
        let target = &self.target;
        let until = target.ejection_record().until;
        if !shared.addresses.end_ejection(target, now) {
            return;
        }
        if self.outlier.serves_some() {
            target.set_needed(until);
        }
        let (backend, endpoint, address) = (&shared.name, &target.endpoint, target.address);
        tracing::info!(%backend, %endpoint, ?address, "sending requests to an ejected endpoint again, because the backend's other endpoints do no better");
    }
}

impl SharedState {
    /// Counts a failed request or connection to `target`, and ejects the address after too many
    /// consecutive failures. This happens at once, because a dead address can fail many requests
    /// before the background task runs.
    pub fn count_failure(&self, target: &TargetAddress) {
        const REASON: EjectionReason = EjectionReason::FailuresInARow;
        let addresses = &self.addresses;
        let now = clock::instant();
        let is_spared = || {
            addresses.ejection().heeds_siblings(REASON)
                && target.is_needed(addresses.since_start(now))
                && !target.balance().misses().serves_nothing()
                && Exception::Needed.decides()
        };
        if addresses.failed(target, now)
            && !is_spared()
            && Mechanism::EjectInARow.decides()
            && let Some(lasts) = addresses.eject(target, (REASON, false), now)
        {
            let (backend, endpoint, address) = (&self.name, &target.endpoint, target.address);
            let (seconds, reason) = (lasts.as_secs(), REASON.as_str());
            tracing::warn!(%backend, %endpoint, ?address, seconds, reason, "ejecting an endpoint after too many consecutive failures");
        }
    }
}
