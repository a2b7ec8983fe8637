//! Records the outcome of each call that the layer sends to a backend, exactly once. If a `Call` is
//! dropped without an outcome, the application is assumed to have cancelled it.

use std::{error::Error, io, sync::Arc, time::Instant};

use agent_core::{
    admit::{latency::overdue::NOTICED, permit::Permit},
    classify::{self, Verdict},
    clock,
};
use fleet_rules::{FailureKind, OutcomeClass, endpoints::ejection::EjectionReason};
use http::{HeaderMap, StatusCode};

use crate::{refusal::causes, region::NoClient, route::Endpoint};

#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) permit: Permit,
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) grpc: bool,
    pub(crate) sent: Instant,
    /// When a body of unknown length first delivered data.
    pub(crate) delivers_since: Option<Instant>,
}

impl Call {
    /// Records that the response headers have arrived. Returns `Some(self)` if the call's outcome
    /// depends on the body or trailers, and `None` if nothing remains to be recorded.
    pub(crate) fn answered(mut self, status: StatusCode, headers: &HeaderMap) -> Option<Self> {
        let now = clock::instant();
        let grpc = self.grpc;
        let waited = now.saturating_duration_since(self.sent);
        if grpc && is_deadline(headers) && !self.permit.is_late(waited) {
            return None;
        }
        self.permit.responded(status.as_u16());
        if !classify::is_served(grpc, status, headers, waited) {
            self.permit.answered_error(waited);
        }
        self.permit.answered(waited);
        if !classify::is_over_quota(grpc, status, headers) {
            self.permit.end_stall(now);
        }
        if self.endpoint.has_other_region {
            self.endpoint
                .backend
                .note_answer(grpc, status, headers, || self.permit.admitted + waited);
        }
        match self.endpoint.backend.shared.classify(grpc, status, headers) {
            Some(verdict) => self.finish(verdict),
            None => return Some(self),
        }
        None
    }

    /// Records the outcome of a call whose response body ended normally.
    pub(crate) fn ended(self, status: StatusCode, trailers: Option<&HeaderMap>) {
        let verdict = classify::at_end(self.grpc, status, trailers);
        self.finish(verdict);
    }

    /// Records that the wrapped client returned an error for this call. The error does not count
    /// against the backend if the application caused the error or set too short a timeout.
    pub(crate) fn failed(mut self, error: &(dyn Error + 'static)) {
        let waited = clock::elapsed(self.sent);
        match failure(error) {
            None => {}
            Some(FailureKind::Timeout) if !self.permit.is_late(waited) => {}
            Some(kind) => {
                self.permit.waited_for(waited);
                self.finish(Verdict::failure(kind));
            }
        }
    }

    pub(crate) fn finish(mut self, verdict: Verdict) {
        let Endpoint {
            backend, address, ..
        } = &*self.endpoint;
        let addresses = &backend.shared.addresses;
        // A stream that has delivered messages for a while has been served, however it ends.
        let has_delivered = |since| clock::elapsed(since) >= NOTICED;
        let class = if self.delivers_since.is_some_and(has_delivered) {
            self.permit.count_for_backend(OutcomeClass::Success);
            OutcomeClass::Success
        } else {
            verdict.class
        };
        self.permit.attempted(address, class);
        match class {
            OutcomeClass::Success => addresses.succeeded(address),
            OutcomeClass::Failure(_) if addresses.failed(address, clock::instant()) => {
                addresses.eject(
                    address,
                    (EjectionReason::FailuresInARow, false),
                    clock::instant(),
                );
            }
            OutcomeClass::Failure(_) | OutcomeClass::Overload | OutcomeClass::ClientGone => {}
        }
        self.permit.finish(verdict.class, verdict.retry_after);
    }
}

/// Returns whether the response has the gRPC status DEADLINE_EXCEEDED.
fn is_deadline(headers: &HeaderMap) -> bool {
    headers.get("grpc-status").is_some_and(|code| code == "4")
}

/// Returns the kind of backend failure that an error from the wrapped client represents. Returns
/// `None` if the backend is not at fault, because the application made a mistake or hit one of its
/// own limits.
fn failure(error: &(dyn Error + 'static)) -> Option<FailureKind> {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
    for cause in causes(error) {
        let is_unsent = cause.is::<NoClient>() || cause.is::<tower::load_shed::error::Overloaded>();
        if is_unsent || cause.downcast_ref().is_some_and(hyper::Error::is_user) {
            return None;
        }
        let is_timeout = cause.is::<tower::timeout::error::Elapsed>()
            || cause.is::<tokio::time::error::Elapsed>()
            || cause.is::<tonic::TimeoutExpired>();
        match cause.downcast_ref().map(io::Error::kind) {
            Some(ConnectionRefused | HostUnreachable | NetworkUnreachable | TimedOut) => {
                return Some(FailureKind::Connect);
            }
            _ if is_timeout => return Some(FailureKind::Timeout),
            _ => {}
        }
    }
    Some(FailureKind::Reset)
}
