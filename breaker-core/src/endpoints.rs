//! Which of a backend's endpoints gets a request, and which are left out for failing. An endpoint
//! is judged against its siblings, the other endpoints of its backend. docs/endpoints.md is the
//! manual.
//!
//! A time is a [`Duration`](std::time::Duration) since an origin that the caller chooses, the
//! same for all endpoints of a backend: requests are often less than a millisecond apart, which
//! a [`Timestamp`](crate::Timestamp) cannot say. A `roll` is 64 random bits.

pub mod choice;
pub mod comparison;
pub mod cost;
pub mod ejection;
pub mod peak_ewma;
pub mod resets;

use std::net::{IpAddr, SocketAddr};

use crate::shed::ShedKey;

/// An endpoint fails clearly more often than another if it does so this many times as often.
const MORE_OFTEN: f64 = 2.0;

/// An endpoint is much slower than another if it takes this many times as long.
const SLOWER: f64 = 3.0;

/// How a request to an endpoint ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ending {
    /// A good answer, whose header came after this time.
    Served(std::time::Duration),
    /// An error that is about the request or its caller, such as 404.
    ClientError,
    /// No connection, a reset, a time-out, or a 5xx other than 503.
    Failed,
    /// 503, 429, or their like in gRPC.
    Refused,
    /// Given up before the header came, mostly because the caller left.
    Abandoned,
}

impl Ending {
    /// Whether the endpoint failed or refused.
    pub const fn is_error(self) -> bool {
        matches!(self, Self::Failed | Self::Refused)
    }

    /// Whether the caller got no answer to its request.
    const fn is_lost(self) -> bool {
        self.is_error() || matches!(self, Self::Abandoned)
    }
}

/// Identifies an endpoint's address, equally at every agent.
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

/// Whether at least half of a backend's endpoints are new, so that evidence about the old ones says little.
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
