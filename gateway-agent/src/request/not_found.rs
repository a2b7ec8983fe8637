//! Asks a read's own region if the region that it moved to responds with 404.
//!
//! Reads leave a slow or full region while the writes stay, so the standby may lack what a client has
//! just written. Only the region that gets the writes can say that something does not exist.

use breaker_core::rules::Mechanism;
use bytes::Bytes;
use fleet_client::{
    admit::{counts::responses::Delivery, permit::Permit},
    clock,
};
use http::StatusCode;
use http_body::Body as _;

use crate::{
    request::{
        attempts::forward_admitted, body::BoxedResponse, client_request::ClientRequest,
        rejection::Rejection, trip::Trip,
    },
    serve::client_body::ClientBody,
    telemetry::request_record::RequestRecord,
};

/// Returns whether the request has left a region that still gets the writes, and can be copied.
#[inline]
pub(super) fn may_miss_writes(trip: &Trip<'_>, permit: &Permit, asked: &ClientRequest) -> bool {
    let moved = permit.moved_from;
    moved.is_some_and(|moved| trip.service().keeps_writes_despite(moved))
        && asked.body.is_end_stream()
}

/// Forwards a moved read. After a 404, the read is admitted again like a write, so that it waits for
/// its own region.
pub(super) async fn forward(
    trip: &Trip<'_>,
    permit: Permit,
    asked: Box<ClientRequest>,
    record: &mut RequestRecord,
) -> Result<BoxedResponse, Rejection> {
    let mut copy = ClientRequest::of_parts(asked.parts.clone(), ClientBody::whole(Bytes::new()));
    copy.path.clone_from(&asked.path);
    copy.caller = asked.caller.clone();
    match forward_admitted(trip, permit, asked, record).await? {
        response if response.status() == StatusCode::NOT_FOUND && Mechanism::NotFound.decides() => {
            drop(response);
        }
        response => return Ok(response),
    }
    let mut staying = Trip::new(trip, &copy, trip.deadline);
    staying.info.idempotent = false;
    staying.delivery.set(Delivery::Retried);
    let permit = match staying.admit(clock::instant()) {
        Ok(permit) => permit,
        Err(denied) => staying.wait_or_refuse(denied, &copy).await?,
    };
    forward_admitted(&staying, permit, copy, record).await
}
