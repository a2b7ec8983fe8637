//! Leaves a [`Sample`] for the background task whenever an attempt or a request ends, or becomes
//! overdue.

use std::time::{Duration, Instant};

use fleet_rules::{
    OutcomeClass, Seen, Timestamp,
    shed::ShedKey,
    traffic::{Attempt, End, Method},
};

use crate::{
    addresses::TargetAddress,
    admit::{outliers::prefixes::Prefixes, permit::Permit, samples::Sample},
    clock,
};

/// An attempt that has begun, and whose end has not been sampled yet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sending {
    endpoint: u64,
    began: Timestamp,
    /// The response's status code, or 0 while there is no response.
    status: u16,
    was_overdue: bool,
    /// The hash of the affinity key, or else of the client.
    client: u64,
}

/// What the backend's statistics made of a request's outcome.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Counted {
    pub(crate) seen: Seen,
    /// Whether the last attempt's response was slow.
    pub(crate) slow: bool,
}

impl Permit {
    /// Records that an attempt at the endpoint `to` begins. `route` is the key of the request's
    /// route, or 0 if there are no routes.
    pub fn sending(&mut self, to: &TargetAddress, route: u64, method: Method, now: Instant) {
        self.route = (route, method, self.route.2);
        self.sending.set(Some(Sending {
            endpoint: to.salt().bits(),
            began: self.admitted + now.saturating_duration_since(self.started),
            status: 0,
            was_overdue: false,
            client: self.info.client,
        }));
    }

    /// Records the prefixes of the request's path, as the client sent it.
    pub fn on_path(&mut self, prefixes: Prefixes) {
        self.route.2 = prefixes;
    }

    /// Records the status code of the current attempt's response.
    pub fn responded(&mut self, status: u16) {
        if let Some(sending) = self.sending.get_mut() {
            sending.status = status;
        }
    }

    /// Records that session affinity has chosen the current attempt's endpoint for `client`.
    pub fn sent_for(&mut self, client: ShedKey) {
        if let Some(sending) = self.sending.get_mut() {
            sending.client = client.bits();
        }
    }

    /// Returns the hash of the endpoint at which an attempt is in flight.
    pub(crate) fn endpoint(&self) -> Option<u64> {
        Some(self.sending.get()?.endpoint)
    }

    /// Returns the key of the request's route and its method, once an attempt has begun.
    pub(crate) fn route(&self) -> (u64, Method) {
        (self.route.0, self.route.1)
    }

    /// Samples a request whose response has become overdue. Its attempt is sampled as overdue only once.
    pub(crate) fn sample_overdue(&self, seen: Seen) {
        let sending = self.sending.get();
        self.sending.set(sending.map(|sending| Sending {
            was_overdue: true,
            ..sending
        }));
        let new = sending.filter(|sending| !sending.was_overdue);
        if new.is_some() || seen != Seen::default() {
            let counted = Counted { seen, slow: false };
            self.sample(new.map(|sending| (sending, End::Overdue)), counted, false);
            self.hurry_samples();
        }
    }

    /// Samples the end of the current attempt, if there is one, and what the backend counted.
    pub(crate) fn sample_end(&self, class: OutcomeClass, counted: Counted) {
        let ended = self.sending.take().map(|sending| {
            let end = match (class, sending.status) {
                (OutcomeClass::Failure(kind), _) => End::Failed(kind),
                (OutcomeClass::Overload, _) => End::Refused,
                (OutcomeClass::ClientGone, status) if status == 0 || status >= 500 => {
                    End::Abandoned
                }
                (OutcomeClass::ClientGone, _) if self.latency.is_none() => End::Abandoned,
                (_, 400..) => End::ClientError,
                _ => End::Served,
            };
            (sending, end)
        });
        if ended.is_some() || counted.seen != Seen::default() {
            self.sample(
                ended,
                counted,
                class.is_response() && counted.seen.counts.slow == 0,
            );
        }
    }

    fn sample(
        &self,
        attempt: Option<(Sending, End)>,
        Counted { seen, slow }: Counted,
        has_response: bool,
    ) {
        let elapsed = clock::elapsed(self.started);
        let at = self.admitted + elapsed;
        let latency = |so_far: Duration| {
            let waited = self.latency.unwrap_or(so_far);
            (!self.untimed).then(|| waited.saturating_sub(self.connecting))
        };
        let (route, method) = self.route();
        let attempt = attempt.map(|(sending, end)| Attempt {
            endpoint: sending.endpoint,
            route,
            method,
            status: sending.status,
            end,
            began: sending.began,
            at,
            latency: latency(at.since(sending.began)).filter(|_| !self.is_long_poll()),
            slow,
            was_overdue: sending.was_overdue,
            url: self.info.kind.url,
            client: sending.client,
        });
        let counts = seen.counts;
        let is_served = counts.requests > counts.failures + counts.overloads;
        let is_half_full = self.shard.samples.add(Sample {
            attempt,
            class: self.info.kind,
            client: self.info.client,
            route,
            method,
            prefixes: self.route.2,
            seen,
            failed_at: self.failed_at,
            has_response,
            took: latency(elapsed)
                .filter(|_| is_served && self.fault.is_none() && !self.asks_to_wait()),
            at,
            weight: 1,
        });
        let is_error = |attempt: Attempt| matches!(attempt.end, End::Failed(_) | End::Refused);
        if is_half_full || attempt.is_some_and(is_error) {
            self.hurry_samples();
        }
    }

    fn hurry_samples(&self) {
        self.shard.samples.urge();
        self.shard.shared.wake.notify_one();
    }
}
