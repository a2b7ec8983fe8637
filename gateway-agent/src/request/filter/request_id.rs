//! The `request_id` filter, which gives each request an ID that the backend, the client and the
//! access log all see.

use http::{HeaderMap, HeaderName, HeaderValue};

use super::Notes;
use crate::request::{context::Context, field_lists::remove_connection_options};

pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// The maximum length, in bytes, of a request ID that is accepted from a trusted proxy.
const MAX_BYTES: usize = 128;

pub(super) fn on_request(context: &Context, headers: &mut HeaderMap, notes: &mut Notes) {
    remove_connection_options(headers);
    let is_usable =
        |id: &&HeaderValue| context.client.trusted && (1..=MAX_BYTES).contains(&id.len());
    let id = headers.get(REQUEST_ID).filter(is_usable).cloned();
    let Some(id) =
        id.or_else(|| HeaderValue::from_str(random_id(context).encode_lower(&mut [0; 36])).ok())
    else {
        return;
    };
    headers.insert(REQUEST_ID, id.clone());
    notes.more().request_id = Some(id);
}

/// Returns a random version 4 UUID. It is not cryptographically secure, so it must not be used as a
/// secret.
pub(super) fn random_id(context: &Context) -> uuid::fmt::Hyphenated {
    let dice = &context.core.dice;
    let bits = u128::from(dice.roll()) << 64 | u128::from(dice.roll());
    uuid::Builder::from_random_bytes(bits.to_le_bytes())
        .into_uuid()
        .hyphenated()
}
