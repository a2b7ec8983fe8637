//! Limits how often a request is resent after its connection has broken.
//!
//! The endpoint is usually at fault, but the request may also have crashed it, as an export that
//! exhausts the memory does. Each resend would then crash another endpoint. A request that breaks a
//! second connection therefore fails, and is reported to the operator.

use std::{rc::Rc, slice};

use fleet_rules::rules::Exception;

use crate::backend::{
    exchange::SendingPermit, failure::Failure, forward::Call, pool::Pool, retry_copy::RetryCopy,
};

/// The number of resends after broken connections, unless the service sets `retry.max_retries`.
pub(crate) const RESENDS: u32 = 1;

/// Returns the copy of a request that was written to a connection, if it may be sent again after this
/// failure. Otherwise the copy is dropped, so that no later step can resend, retry or move the request.
pub(super) fn copy_to_resend(
    copy: Option<Box<RetryCopy>>,
    why: &Failure,
    call: &Call<'_>,
    sending: &SendingPermit,
) -> Option<Box<RetryCopy>> {
    let trip = call.trip;
    let copy = copy.filter(|_| call.may_repeat || why.is_go_away());
    if !why.is_broken_connection() {
        return copy;
    }
    let breaks = trip.breaks.get() + 1;
    trip.breaks.set(breaks);
    let upstream = sending.with(|permit| trip.table.upstream(permit.backend()))?;
    if breaks <= upstream.retries.as_ref()?.after_breaks || !Exception::BrokenTwice.decides() {
        return copy;
    }
    let suspects = &upstream.state().suspects;
    if suspects.add(&trip.info.kind, trip.core.gate.now()) {
        tracing::warn!(backend = %upstream.name, breaks, "a request's connection broke \
             each time that it was sent, so it is not sent again; it may crash endpoints");
    }
    None
}

/// Returns whether a request whose reused connection broke should be resent to another endpoint. Its
/// own endpoint may break every connection, and there may be only one resend.
pub(super) fn prefers_other_endpoint(
    why: &Failure,
    pool: &Rc<Pool>,
    call: &Call<'_>,
    sending: &SendingPermit,
) -> bool {
    let upstream = sending.with(|permit| call.trip.table.upstream(permit.backend()));
    why.is_broken_connection()
        && call.may_resend
        && !call.trip.is_pinned()
        && upstream.is_some_and(|one| one.endpoints.has_other(slice::from_ref(pool), true))
}
