//! Networking helpers that the programs share: DNS lookups, outgoing connections, an HTTP client,
//! and detection of clients on the same machine.
//!
//! This crate is internal to Rampmeter and is not an API. Other projects should depend on
//! `rampmeter-tower` or `rampmeter-api`.

mod connect;
#[cfg(feature = "dns")]
pub mod dns;
#[cfg(feature = "fetch")]
pub mod fetch;
pub mod last_good;
mod local;
mod lookup;
mod race;
#[cfg(feature = "tls")]
pub mod tls;

pub use self::{
    connect::{connect, connect_plain, connect_then, connect_verified, host_of},
    local::{is_forwarded, is_forwarded_for_this_machine, is_loopback_host, is_this_machine},
    lookup::{LookupError, lookup, resolve},
    race::{ATTEMPT_DELAY, alternate_families, race},
};
