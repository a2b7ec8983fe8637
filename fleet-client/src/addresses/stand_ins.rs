//! Lets addresses that fail their health checks stand in while the healthy ones are full.
//!
//! A health check may fail for a reason that requests do not share, such as a stalled database.
//! Requests that find no room therefore earn trials of such addresses, and an address that serves
//! its trial counts as healthy while it is needed. Each trial that is not served doubles the number
//! of requests that the next one takes, so addresses that are really broken cost few requests.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use breaker_core::{
    Timestamp,
    admission::RejectionReason,
    effect::Goodput,
    endpoints::Ending,
    rules::Exception,
    traffic::{Subject, Table, Tally, WINDOW},
};

use super::{Addresses, TargetAddress};
use crate::{admit::backend::SharedState, clock};

/// The range of [`Shortage::backoff`] before any trial has been served: from one trial for four
/// requests without room, to one for about a thousand.
const BACKOFF: [u32; 2] = [2, 10];

/// How long a backend must have had room before a quarter of its stand-ins are removed. They hide
/// the shortage, so only removing some shows whether it is over.
const KEPT_FOR: Duration = Duration::from_secs(30);

/// The share of a stand-in's requests that may get a client error beyond the usual ones, by chance.
const TOLERANCE: f64 = 0.1;

/// A backend's lack of healthy addresses.
#[derive(Debug, Default)]
pub(super) struct Shortage {
    /// When the next stand-ins are removed, in milliseconds after [`Addresses::start`].
    until_ms: AtomicU64,
    /// The number of requests that have found no room since the last trial.
    without_room: AtomicU32,
    /// The next trial is due when `without_room` reaches two to the power of this number.
    backoff: AtomicU32,
}

/// The state of an address as a stand-in. The value is a [`Standing`].
#[derive(Debug, Default)]
pub(super) struct StandIn(AtomicU8);

#[derive(Clone, Copy)]
enum Standing {
    Out,
    OnTrial,
    LostOne,
    Serves,
}

impl StandIn {
    pub(super) fn serves(&self) -> bool {
        self.0.load(Relaxed) >= Standing::LostOne as u8
    }

    fn is(&self, standing: Standing) -> bool {
        self.0.load(Relaxed) == standing as u8
    }

    fn set(&self, standing: Standing) {
        self.0.store(standing as u8, Relaxed);
    }
}

impl Addresses {
    /// Records that neither this backend nor another region had room for so many `requests`.
    pub(crate) fn count_without_room(&self, requests: u32, now: Instant) {
        let is_failing = || self.targets.load().iter().any(|t| t.is_failing());
        if self.unhealthy.load().0.is_empty() && !is_failing() {
            return;
        }
        let shortage = &self.shortage;
        if self.has_had_room(now) {
            shortage.backoff.store(BACKOFF[0], Relaxed);
        }
        self.keep_stand_ins(now);
        shortage.without_room.fetch_add(requests, Relaxed);
    }

    fn keep_stand_ins(&self, now: Instant) {
        let until = self.since_start(now + KEPT_FOR).as_millis() as u64;
        self.shortage.until_ms.store(until, Relaxed);
    }

    fn has_had_room(&self, now: Instant) -> bool {
        self.since_start(now) >= Duration::from_millis(self.shortage.until_ms.load(Relaxed))
    }

    /// Returns whether the next request should test an unhealthy address. A repeatable request gets
    /// the first chance, because it can leave an address that hangs.
    pub fn wants_stand_in(&self, is_repeatable: bool) -> bool {
        let backoff = self.shortage.backoff.load(Relaxed) + u32::from(!is_repeatable);
        self.shortage.without_room.load(Relaxed) >= 1 << backoff && Exception::StandIns.decides()
    }

    /// Records that a request is about to test the unhealthy address `target`.
    pub fn try_stand_in(&self, target: &TargetAddress) {
        let shortage = &self.shortage;
        shortage.without_room.store(0, Relaxed);
        let backoff = (shortage.backoff.load(Relaxed) + 1).min(BACKOFF[1]);
        shortage.backoff.store(backoff, Relaxed);
        if target.stand_in.is(Standing::Out) {
            target.stand_in.set(Standing::OnTrial);
        }
    }

    /// Removes the stand-ins whose clients get errors such as 404 more often than other clients do. An
    /// address may fail its checks because it lacks its data, and a wrong response is worse than a wait.
    pub(super) fn review_stand_ins(&self, table: &Table, now: Timestamp, instant: Instant) {
        if self.has_had_room(instant) {
            return;
        }
        let goodput = |targets: &mut dyn Iterator<Item = &Arc<TargetAddress>>| {
            let entries = targets.filter_map(|one| table.get(Subject::Endpoint(one.salt().bits())));
            let mut sum = Tally::default();
            entries.for_each(|entry| sum += entry.since(now - WINDOW));
            Goodput::new(
                f64::from(sum.served) + f64::from(sum.client_errors),
                sum.served.into(),
            )
        };
        let targets = self.targets.load();
        let usual = goodput(&mut targets.iter().filter(|one| self.passes_checks(one)));
        for target in targets.iter().filter(|one| !one.stand_in.is(Standing::Out)) {
            if goodput(&mut [target].into_iter()).is_worse_than(usual, TOLERANCE) {
                target.stand_in.set(Standing::Out);
                self.shortage.backoff.store(BACKOFF[1], Relaxed);
                self.changed();
                tracing::info!(endpoint = %target.endpoint, "an unhealthy endpoint responds with client errors more often than the others, and gets no more requests");
            }
        }
    }

    /// Removes the stand-ins that pass their health checks again, and some that may not be needed.
    pub(crate) fn release_stand_ins(&self, now: Instant) {
        let targets = self.targets.load();
        let stand_ins = targets.iter().filter(|t| !t.stand_in.is(Standing::Out));
        let mut surplus = 0;
        if self.has_had_room(now) {
            self.shortage.without_room.store(0, Relaxed);
            surplus = stand_ins.clone().count().div_ceil(4);
        }
        if surplus > 0 {
            self.keep_stand_ins(now);
        }
        for (nth, target) in stand_ins.enumerate() {
            if nth < surplus || self.passes_checks(target) {
                target.stand_in.set(Standing::Out);
                self.changed();
            }
        }
    }
}

impl SharedState {
    /// Records that no region had room for a request, which this backend queued or rejected for
    /// `reason`. Only limits that more endpoints would raise count.
    pub fn count_without_room(&self, reason: RejectionReason) {
        let is_short = match reason {
            RejectionReason::Throttle => true,
            RejectionReason::Limit | RejectionReason::QueueTimeout => {
                self.endpoint_slots.backend_limit(&self.addresses) < u32::MAX
            }
            _ => false,
        };
        if is_short {
            self.addresses.count_without_room(1, clock::instant());
        }
    }

    /// Records how a request to `target` ended. A stand-in is removed when it loses its trial, or
    /// two requests in a row.
    #[inline]
    pub fn judge_stand_in(&self, target: &TargetAddress, ending: Ending) {
        let stand_in = &target.stand_in;
        if stand_in.is(Standing::Out) {
            return;
        }
        let served_before = stand_in.serves();
        stand_in.set(match ending {
            Ending::Served(_) => Standing::Serves,
            Ending::ClientError => return,
            _ if stand_in.is(Standing::Serves) => Standing::LostOne,
            _ => Standing::Out,
        });
        if stand_in.serves() == served_before {
            return;
        }
        self.addresses.changed();
        let (backend, endpoint, address) = (&self.name, &target.endpoint, target.address);
        if served_before {
            tracing::info!(%backend, %endpoint, ?address, "an unhealthy endpoint has stopped serving, and gets no more requests");
        } else {
            self.addresses.shortage.backoff.store(0, Relaxed);
            tracing::warn!(%backend, %endpoint, ?address, "using an endpoint that fails its health checks, because it serves requests and the healthy endpoints are full");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use breaker_core::ids::BackendName;
    use fleet_config::{Ejection, Endpoint, Scheme};

    use super::*;
    use crate::admit::{
        backend::{Backend, BackendIndex},
        counts::dirty_set::Mark,
    };

    const SERVED: Ending = Ending::Served(Duration::ZERO);

    fn with_unhealthy_address() -> (Arc<SharedState>, Arc<TargetAddress>) {
        let name = BackendName::parse("pay/r").expect("a name");
        let backend = Backend::new(name, BackendIndex(0), 1, Arc::default(), Mark::default());
        let endpoints = [1, 2, 3, 4, 5, 6, 7].map(|port| Endpoint {
            scheme: Scheme::Http,
            host: "127.0.0.1".to_owned(),
            port,
        });
        let addresses = &backend.shared.addresses;
        addresses.configure(&endpoints, Ejection::default(), false);
        let target = addresses.targets()[0].clone();
        addresses.set_failing(&target, true);
        (backend.shared, target)
    }

    #[test]
    fn a_broken_address_costs_few_requests() {
        for ending in [Ending::Failed, Ending::Abandoned, Ending::ClientError] {
            let (shared, target) = with_unhealthy_address();
            let mut trials = 0;
            for _ in 0..10_000 {
                shared.count_without_room(RejectionReason::Throttle);
                if shared.addresses.wants_stand_in(true) {
                    trials += 1;
                    shared.addresses.try_stand_in(&target);
                    shared.judge_stand_in(&target, ending);
                }
                assert!(!shared.addresses.is_healthy(&target));
            }
            assert_eq!(trials, 16);
        }
    }

    #[test]
    fn limits_that_more_endpoints_would_not_raise_earn_no_trial() {
        let (shared, _) = with_unhealthy_address();
        for _ in 0..100 {
            shared.count_without_room(RejectionReason::Limit);
            shared.count_without_room(RejectionReason::Open);
        }
        assert!(!shared.addresses.wants_stand_in(true));
    }

    #[test]
    fn a_stand_in_stays_until_it_loses_two_requests_in_a_row() {
        let (shared, target) = with_unhealthy_address();
        let after = |ending| {
            shared.judge_stand_in(&target, ending);
            shared.addresses.is_healthy(&target)
        };
        assert!(!after(SERVED), "that request was no trial");
        shared.addresses.try_stand_in(&target);
        let endings = [SERVED, Ending::Failed, SERVED, Ending::Abandoned];
        assert_eq!(endings.map(after), [true; 4]);
        assert_eq!([Ending::Failed, SERVED].map(after), [false; 2]);
    }

    #[test]
    fn stand_ins_are_removed_gradually_while_the_backend_has_room() {
        let (shared, _) = with_unhealthy_address();
        let addresses = &shared.addresses;
        for target in &addresses.targets()[..6] {
            addresses.set_failing(target, true);
            addresses.try_stand_in(target);
            shared.judge_stand_in(target, SERVED);
        }
        let at = |seconds| addresses.start + Duration::from_secs(seconds);
        let in_use_at = |seconds| {
            addresses.release_stand_ins(at(seconds));
            addresses.in_use()
        };
        addresses.count_without_room(1, at(0));
        assert_eq!([29, 30, 59, 60].map(in_use_at), [7, 5, 5, 4]);
        addresses.count_without_room(1, at(80));
        assert_eq!([90, 110, 140, 170].map(in_use_at), [4, 3, 2, 1]);
    }
}
