//! Builds the trailers for a gRPC response that the backend did not finish. If the stream were
//! reset instead, clients would see a protocol error (`INTERNAL`) and would not retry.

use http::{HeaderMap, HeaderValue};

use crate::{
    backend::relay::Broken,
    request::agent_error::{GRPC_MESSAGE, GRPC_STATUS, OURS},
};

/// The gRPC status code that tells a client that it may retry the call.
const UNAVAILABLE: u16 = 14;

/// Returns `UNAVAILABLE` trailers for a gRPC response that the backend aborted or left stalled, so
/// that the client can retry the call. Returns `None` if the client is gone or has already been
/// given a result.
pub(crate) fn trailers(broken: &Broken) -> Option<HeaderMap> {
    let (detail, why) = match broken {
        Broken::Reset(_) => ("the backend aborted the response", "reason=reset"),
        Broken::Stalled(_) => ("the backend sent no data for too long", "reason=stalled"),
        Broken::Deadline | Broken::Evicted | Broken::Panicked => return None,
    };
    Some(HeaderMap::from_iter([
        (GRPC_STATUS, UNAVAILABLE.into()),
        (GRPC_MESSAGE, HeaderValue::from_static(detail)),
        (OURS, HeaderValue::from_static(why)),
    ]))
}
