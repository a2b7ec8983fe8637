//! Keeps one core's statistics about an endpoint, and ejects (temporarily stops using) endpoints
//! that perform badly.
//!
//! Each core counts separately, so a successful response writes no shared memory. An ejection
//! applies to all cores. The core that started it then checks whether it improved the backend's
//! results, and cancels it if not.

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

/// How long an endpoint stays marked as overloaded after it has repeatedly rejected requests. While
/// it is marked, requests that other endpoints rejected are not retried there. The mark must
/// expire, because a standby endpoint receives only retries, and so would never get a request that
/// clears it.
const REFUSALS_COUNT_FOR: Duration = Duration::from_secs(3);

/// One core's statistics about the requests to one endpoint.
#[derive(Debug, Default)]
pub(super) struct Record {
    latency: Cell<PeakEwma>,
    misses: Cell<Misses>,
    /// The sequence number of the first request in the endpoint's current series of errors, so that
    /// successes of older requests are not taken as a sign of recovery. Cleared when a newer
    /// request gets a response that is not an error.
    first_error: Cell<Option<u64>>,
    resets: Cell<Resets>,
    /// The time at which the endpoint last rejected a request as overloaded. Retries avoid an
    /// endpoint that keeps rejecting requests only while this time is recent.
    refused_at: Cell<Option<Instant>>,
    comparison: RefCell<Comparison>,
    /// Identifies the client for which session affinity has just picked this endpoint. The value is
    /// passed on to that client's request when it starts.
    next_caller: Cell<Caller>,
    /// A mask with one bit for each client that session affinity keeps at this endpoint. The bit is
    /// set once a rejection of that client's request has counted against the endpoint, so that each
    /// client counts only once.
    refused_callers: Cell<u64>,
}

impl Record {
    /// Records how the request with sequence number `number` ended. An endpoint that fails new
    /// requests may still finish older ones, so successes that began before the first error do not
    /// show that it is healthy.
    fn add(&self, number: u64, ending: Ending, all: Totals) {
        let mut comparison = self.comparison.borrow_mut();
        let first_error = self.first_error.get();
        match ending {
            Ending::Served(_) if first_error.is_some_and(|first| number < first) => {
                // This request succeeded, but it started before the endpoint's current series of
                // errors. Count it like a 4xx: neither an error nor a success.
                return comparison.add(Ending::ClientError, all);
            }
            Ending::Abandoned => {}
            _ if ending.is_error() => self.first_error.set(first_error.or(Some(number))),
            _ => self.first_error.set(None),
        }
        self.misses.update(|misses| misses.with(ending));
        comparison.add(ending, all);
    }

    /// Clears the error statistics of an endpoint that has been ejected (temporarily taken out of
    /// use). If the old errors still counted after the endpoint's return, the next endpoint to fail
    /// would not stand out in comparison.
    fn forget_errors(&self) {
        self.misses.take();
        self.comparison.take();
    }
}

/// Identifies a client that session affinity keeps at one endpoint. The client is hashed to a
/// number from 0 to 63, which is its position in a bit set. The default value stands for any client
/// without affinity.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Caller(Option<u8>);

/// One core's combined request statistics for all endpoints of a backend. Each endpoint is compared
/// with them to find one that performs worse than the rest.
#[derive(Debug, Default)]
pub(crate) struct Siblings {
    totals: Cell<Totals>,
    /// The number of requests that this core has started to the backend, which is also the sequence
    /// number of the next request.
    begun: Cell<u64>,
    /// The endpoint ejections that this core is monitoring, to cancel any that do not improve the
    /// backend's results. There is at most one per address.
    reviews: RefCell<Vec<Ejected>>,
}

/// An endpoint address that this core has ejected (temporarily taken out of use). The core monitors
/// the ejection, and cancels it if the backend's results do not improve.
#[derive(Debug)]
struct Ejected {
    target: Arc<TargetAddress>,
    /// The start time of the ejection, which distinguishes it from a later ejection of the same
    /// address.
    since: Duration,
    /// The sequence number of the first request that started after the endpoint was ejected.
    /// Earlier requests are ignored when checking whether the ejection helped.
    first: u64,
    /// The number of requests that started after the endpoint was ejected and have since ended.
    /// Used to work out how many such requests are still in flight.
    ended: u64,
    review: Review,
}

impl Siblings {
    /// Counts a new request to the backend and returns its sequence number, which records the order
    /// in which this core started its requests.
    pub(super) fn begin(&self) -> u64 {
        self.begun.replace(self.begun.get() + 1)
    }
}

impl Pool {
    /// Returns the endpoint's load-balancing cost on this core. `now` is the time since the backend
    /// was created.
    pub(crate) fn cost(&self, now: Duration) -> Cost {
        let latency = self.record.latency.get();
        let misses = self.record.misses.get();
        let mut slow_start = self.target.slow_start_left(now);
        // A cold endpoint serves clients better than the queue of an overloaded backend does.
        if !slow_start.is_zero() && self.shared.has_learned_limit() {
            slow_start = Duration::ZERO;
        }
        Cost::new(latency, misses, self.in_flight.get())
            .starting(slow_start)
            .needed(self.target.is_needed(now))
    }

    /// Returns whether the endpoint has rejected its last two requests from this core, and the
    /// second rejection was less than `REFUSALS_COUNT_FOR` ago. Requests that other endpoints
    /// rejected are not retried at such an endpoint.
    pub(crate) fn keeps_refusing(&self) -> bool {
        let is_recent = |at| clock::elapsed(at) < REFUSALS_COUNT_FOR;
        self.record.misses.get().keeps_refusing()
            && self.record.refused_at.get().is_some_and(is_recent)
    }

    /// Returns this core's record of broken connections to the endpoint.
    pub(crate) fn resets(&self) -> &Cell<Resets> {
        &self.record.resets
    }

    /// Notes that session affinity chose this endpoint for the next request, whose client is
    /// identified by `key`. If the endpoint keeps rejecting that client, only the first rejection
    /// then counts against the endpoint.
    pub(crate) fn picked_for(&self, key: ShedKey) {
        let bit = key.place(key, 0) * f64::from(u64::BITS);
        let caller = Caller(Some(bit as u8 % u64::BITS as u8));
        self.record.next_caller.set(caller);
    }

    pub(super) fn take_caller(&self) -> Caller {
        self.record.next_caller.take()
    }

    /// Decides whether a rejected request from `caller` counts against the endpoint. For a client
    /// with session affinity, only the first rejection counts. Such a client may simply be
    /// exceeding its own rate limit. All of its requests go to this one endpoint, which would then
    /// look worse than the others.
    pub(super) fn refusal_of(&self, caller: Caller) -> Ending {
        let bit = caller.0.map_or(0, |bit| 1 << bit);
        let counted = if self.record.comparison.borrow().has_begun() {
            self.record.refused_callers.get()
        } else {
            0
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

    /// Records how the request with sequence number `number` ended, and ejects the endpoint if it
    /// is clearly worse than the backend's other endpoints.
    pub(super) fn ended(&self, number: u64, ending: Ending) {
        let record = &self.record;
        let all = self.siblings.totals.get();
        record.add(number, ending, all);
        let all = all.with(ending);
        self.siblings.totals.set(all);
        if !self.siblings.reviews.borrow().is_empty() {
            self.review(number, ending);
        }
        if !ending.is_error() {
            return;
        }
        let addresses = &self.shared.addresses;
        let now = clock::instant();
        if ending == Ending::Refused {
            record.refused_at.set(Some(now));
        }
        if addresses.ejected_for(&self.target, now).is_some() {
            // The endpoint is already ejected, so ignore the error. The request was either sent
            // before the ejection, or sent here because no other endpoint was available.
            record.forget_errors();
            return;
        }
        let comparison = *record.comparison.borrow();
        if let Some(reason) = comparison.verdict(all, &addresses.ejection()) {
            self.eject(&self.target, reason, now);
        }
    }

    /// Counts a failure of the address `target`, and ejects (temporarily stops using) the address
    /// after too many consecutive failures. `target` is this pool's address or another address of
    /// the same host name.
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
        let comparison = if self.is_of(target) {
            *self.record.comparison.borrow()
        } else {
            Comparison::default()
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
        let backend = &self.shared.name;
        let endpoint = &target.endpoint;
        let address = target.address;
        let seconds = lasts.as_secs();
        let in_a_row = reason == EjectionReason::FailuresInARow;
        let reason = reason.as_str();
        if in_a_row {
            tracing::warn!(%backend, %endpoint, ?address, seconds, reason, "ejecting an endpoint after too many consecutive failures");
        } else {
            let errors = comparison.describe(self.siblings.totals.get());
            tracing::warn!(%backend, %endpoint, ?address, seconds, reason, errors, "ejecting an endpoint that has more errors than the backend's other endpoints");
        }
    }

    /// Uses the outcome of a request to this endpoint to check whether ejecting other endpoints has
    /// improved the backend's results. An ejected endpoint is put back into use if its ejection has
    /// not helped.
    fn review(&self, number: u64, ending: Ending) {
        let addresses = &self.shared.addresses;
        let now = clock::instant();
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
                let backend = &self.shared.name;
                let endpoint = &target.endpoint;
                tracing::info!(%backend, %endpoint, address = ?target.address, "sending requests to an ejected endpoint again, because the backend's other \
                     endpoints do no better");
            }
            helps
        });
    }
}
