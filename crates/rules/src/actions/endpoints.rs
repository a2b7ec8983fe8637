//! Load balancing and outlier detection among a backend's endpoints. Each endpoint is compared with
//! its siblings, the other endpoints of the same backend. See docs/concepts/endpoints.md for the behaviour.
//!
//! Times are [`Duration`](std::time::Duration)s since a start that the calling code chooses, the
//! same for all endpoints of a backend. Requests are often less than a millisecond apart, which a
//! [`Timestamp`](crate::Timestamp) cannot represent. A `roll` is 64 random bits.

pub mod choice;
pub mod cost;
pub mod ejection;
pub mod fleet;
pub mod outliers;
pub mod peak_ewma;
pub mod resets;

use std::net::{IpAddr, SocketAddr};

use crate::shed::ShedKey;

/// The factor by which an endpoint's error rate must exceed another's to count as clearly worse.
pub(crate) const MORE_OFTEN: f64 = 2.0;

/// The factor by which an endpoint's latency must exceed another's to count as much slower.
const SLOWER: f64 = 3.0;

/// How a request to an endpoint ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// A successful response, whose headers arrived after the given time.
    Served(std::time::Duration),
    /// An error caused by the request or its client, such as 404.
    ClientError,
    /// The endpoint failed the request: no connection could be made, the connection was reset, a
    /// timeout expired, or the status was a 5xx other than 503.
    Failed,
    /// An overload response: 503, 429, or a gRPC equivalent.
    Refused,
    /// The request was cancelled before the response headers arrived, usually because the client
    /// disconnected.
    Abandoned,
}

impl Ending {
    /// Returns whether the endpoint failed or rejected the request.
    pub const fn is_error(self) -> bool {
        matches!(self, Self::Failed | Self::Refused)
    }
}

/// Returns a hash of an endpoint's address that is the same at every agent.
pub fn key_of(address: SocketAddr) -> ShedKey {
    let mut bytes = [0; 18];
    let ip = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    bytes[..16].copy_from_slice(&ip.octets());
    bytes[16..].copy_from_slice(&address.port().to_be_bytes());
    ShedKey::of(&bytes)
}

/// Returns whether at least half of the endpoints in `new` are not in `old`. The backend then
/// counts as replaced, because failures of the old endpoints say little about the new ones.
pub fn are_replaced<T: PartialEq>(old: &[T], new: &[T]) -> bool {
    old != new
        && 2 * new
            .iter()
            .filter(|endpoint| !old.contains(endpoint))
            .count()
            >= new.len()
}

#[cfg(test)]
mod tests;
