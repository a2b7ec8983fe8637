//! What one core learns of an endpoint from its requests, and the ejections that follow.
//!
//! Each core counts for itself, so a good answer writes nothing that others read. An ejection
//! holds for all cores, and the one that made it reviews it.

use std::{
    cell::{Cell, RefCell},
    sync::Arc,
    time::{Duration, Instant},
};

use breaker_core::{
    endpoints::{
        Ending,
        comparison::{Comparison, Review, Totals},
        cost::{Cost, Misses},
        ejection::EjectionReason,
        peak_ewma::PeakEwma,
        resets::Resets,
    },
    shed::ShedKey,
};
use fleet_client::{addresses::TargetAddress, clock};

use super::Pool;

/// An endpoint's refusals keep refused requests away for this long: a standby gets no others.
const REFUSALS_COUNT_FOR: Duration = Duration::from_secs(3);

/// One endpoint's requests on one core.
#[derive(Debug, Default)]
pub(super) struct Record {
    latency: Cell<PeakEwma>,
    misses: Cell<Misses>,
    /// The number of the first request with an error, until a later one is answered.
    first_error: Cell<Option<u64>>,
    resets: Cell<Resets>,
    /// When it last refused a request.
    refused_at: Cell<Option<Instant>>,
    comparison: RefCell<Comparison>,
    /// Of the request that was just given this endpoint.
    next_caller: Cell<Caller>,
    /// Callers whose refusal the comparison has counted.
    refused_callers: Cell<u64>,
}

impl Record {
    /// Counts the request of this number. An endpoint that takes no new requests may still finish old
    /// ones, so their answers do not show that it serves.
    fn add(&self, number: u64, ending: Ending, all: Totals) {
        let mut comparison = self.comparison.borrow_mut();
        let first_error = self.first_error.get();
        match ending {
            Ending::Served(_) if first_error.is_some_and(|first| number < first) => {
                // Like a 4xx, it is neither an error nor a good answer.
                return comparison.add(Ending::ClientError, all);
            }
            Ending::Abandoned => {}
            _ if ending.is_error() => self.first_error.set(first_error.or(Some(number))),
            _ => self.first_error.set(None),
        }
        self.misses.update(|misses| misses.with(ending));
        comparison.add(ending, all);
    }

    /// An ejected endpoint comes back with a clean slate, or its old errors would excuse those of
    /// the sibling that restarts next.
    fn forget_errors(&self) {
        self.misses.take();
        self.comparison.take();
    }
}

/// A caller that affinity keeps at one endpoint, as one of 64 bits; the default is any other.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Caller(Option<u8>);

/// The requests of all of a backend's endpoints on one core.
#[derive(Debug, Default)]
pub(crate) struct Siblings {
    totals: Cell<Totals>,
    /// Requests that have begun.
    begun: Cell<u64>,
    /// At most one for each ejected address.
    reviews: RefCell<Vec<Ejected>>,
}

/// An ejection that this core made.
#[derive(Debug)]
struct Ejected {
    target: Arc<TargetAddress>,
    /// Tells it from a later one.
    since: Duration,
    /// Requests with a lower number began before it, and say nothing about its effect.
    first: u64,
    /// Requests from that one on that have ended.
    ended: u64,
    review: Review,
}

impl Siblings {
    /// The number of a request that begins.
    pub(super) fn begin(&self) -> u64 {
        self.begun.replace(self.begun.get() + 1)
    }
}

impl Pool {
    /// Its cost for this core. `now` is the time since the backend's start.
    pub(crate) fn cost(&self, now: Duration) -> Cost {
        let (latency, misses) = (self.record.latency.get(), self.record.misses.get());
        Cost::new(latency, misses, self.in_flight.get())
            .starting(self.target.slow_start_left(now))
            .needed(self.target.is_needed(now))
    }

    /// Whether it has refused its last two requests of this core, the second a moment ago.
    pub(crate) fn keeps_refusing(&self) -> bool {
        let is_recent = |at| clock::elapsed(at) < REFUSALS_COUNT_FOR;
        self.record.misses.get().keeps_refusing()
            && self.record.refused_at.get().is_some_and(is_recent)
    }

    /// Its broken connections on this core.
    pub(crate) fn resets(&self) -> &Cell<Resets> {
        &self.record.resets
    }

    /// The request that enters next was given this endpoint by affinity.
    pub(crate) fn picked_for(&self, key: ShedKey) {
        let bit = key.place(key, 0) * f64::from(u64::BITS);
        let caller = Caller(Some(bit as u8 % u64::BITS as u8));
        self.record.next_caller.set(caller);
    }

    pub(super) fn take_caller(&self) -> Caller {
        self.record.next_caller.take()
    }

    /// What a refusal of this caller says about the endpoint. Siblings never see a caller that
    /// keeps to one endpoint, so its refusals count once: they may be for its own limit.
    pub(super) fn refusal_of(&self, caller: Caller) -> Ending {
        let bit = caller.0.map_or(0, |bit| 1 << bit);
        let counted = match self.record.comparison.borrow().has_begun() {
            true => self.record.refused_callers.get(),
            false => 0,
        };
        self.record.refused_callers.set(counted | bit);
        match counted & bit {
            0 => Ending::Refused,
            _ => Ending::ClientError,
        }
    }

    pub(super) fn waited_at_least(&self, waited: Duration, at: Duration) {
        self.record.latency.update(|l| l.at_least(waited, at));
    }

    pub(super) fn answered(&self, waited: Duration, at: Duration) {
        self.record.latency.update(|l| l.with(waited, at));
    }

    /// Counts the request of this number, which has ended, and ejects the endpoint if it is clearly
    /// worse than its siblings.
    pub(super) fn ended(&self, number: u64, ending: Ending) {
        let (record, all) = (&self.record, self.siblings.totals.get());
        record.add(number, ending, all);
        let all = all.with(ending);
        self.siblings.totals.set(all);
        if !self.siblings.reviews.borrow().is_empty() {
            self.review(number, ending);
        }
        if !ending.is_error() {
            return;
        }
        let (addresses, now) = (&self.shared.addresses, clock::instant());
        if ending == Ending::Refused {
            record.refused_at.set(Some(now));
        }
        if addresses.ejected_for(&self.target, now).is_some() {
            // Sent before the ejection, or as a last resort.
            record.forget_errors();
            return;
        }
        let comparison = *record.comparison.borrow();
        if let Some(reason) = comparison.verdict(all, &addresses.ejection()) {
            self.eject(&self.target, reason, now);
        }
    }

    /// Counts a failure of its own address or of another of the same name, and ejects that after
    /// too many in a row.
    pub(super) fn count_failure(&self, target: &Arc<TargetAddress>) {
        let now = clock::instant();
        if self.shared.addresses.failed(target, now) {
            self.eject(target, EjectionReason::FailuresInARow, now);
        }
    }

    fn eject(&self, target: &Arc<TargetAddress>, reason: EjectionReason, now: Instant) {
        let addresses = &self.shared.addresses;
        let heeds_siblings = addresses.ejection().heeds_siblings(reason);
        let serves = self.is_of(target) && !self.record.misses.get().serves_nothing();
        if heeds_siblings && serves && target.is_needed(addresses.since_start(now)) {
            return;
        }
        let comparison = match self.is_of(target) {
            true => *self.record.comparison.borrow(),
            false => Comparison::default(),
        };
        let Some(lasts) = addresses.eject(target, (reason, comparison.serves_some()), now) else {
            return;
        };
        if self.is_of(target) {
            self.record.forget_errors();
        }
        if heeds_siblings {
            self.siblings.reviews.borrow_mut().push(Ejected {
                target: target.clone(),
                since: target.ejection_record().since,
                first: self.siblings.begun.get(),
                ended: 0,
                review: comparison.review(),
            });
        }
        let (backend, endpoint, address) = (&self.shared.name, &target.endpoint, target.address);
        let (seconds, in_a_row) = (lasts.as_secs(), reason == EjectionReason::FailuresInARow);
        let reason = reason.as_str();
        if in_a_row {
            tracing::warn!(%backend, %endpoint, ?address, seconds, reason, "an endpoint failed too often in a row and is left out");
        } else {
            let errors = comparison.describe(self.siblings.totals.get());
            tracing::warn!(%backend, %endpoint, ?address, seconds, reason, errors, "an endpoint has more errors than its siblings and is left out");
        }
    }

    /// Adds a request to the reviews of its siblings' ejections, and ends those that do not help.
    fn review(&self, number: u64, ending: Ending) {
        let (addresses, now) = (&self.shared.addresses, clock::instant());
        let time = addresses.since_start(now);
        self.siblings.reviews.borrow_mut().retain_mut(|ejected| {
            let Ejected { target, since, first, ended, review } = ejected;
            let record = target.ejection_record();
            if record.since != *since || !record.is_ejected(time) {
                return false;
            }
            *ended += u64::from(number >= *first);
            let in_flight = self.siblings.begun.get().saturating_sub(*first + *ended);
            let helps = self.is_of(target) || number < *first || review.add(ending, in_flight);
            if !helps && addresses.end_ejection(target, now) {
                if review.served_some() {
                    target.set_needed(record.until);
                }
                let (backend, endpoint) = (&self.shared.name, &target.endpoint);
                tracing::info!(%backend, %endpoint, address = ?target.address, "its siblings do no better: an endpoint is used again");
            }
            helps
        });
    }
}
