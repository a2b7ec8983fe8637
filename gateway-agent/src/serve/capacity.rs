//! Calculates how many connections the file descriptor limit allows, and the most memory that the
//! agent can use for them. The agent logs both at startup, so that operators can size the host.

use std::fmt;

use fleet_config::HostLimits;

use crate::{
    admin::port,
    config::host::Host,
    limits::{
        H2_BATCH_BYTES, H2_CONNECTION_WINDOW, H2_SEND_BUFFER, MAX_BUFFER_BYTES,
        REQUESTS_PER_CONNECTION, header_buffer_bytes, response_buffer_bytes,
    },
    probe::prober,
};

/// The number of file descriptors that are not available for proxied connections. They cover the
/// admin port and health checks, plus 64 for the control plane stream, files and DNS lookups.
const RESERVE: u64 = 64 + (port::MAX_CONNECTIONS + prober::AT_A_TIME) as u64;

/// The number of file descriptors that each core's tokio runtime uses.
const PER_CORE: u64 = 4;

/// The file descriptors that each core uses per listening address: the socket itself, and a copy
/// kept for handing over to a new agent.
const PER_LISTENER: u64 = 2;

/// Returns the number of client connections that the file descriptor limit allows, assuming one
/// backend connection per client connection.
pub(crate) fn connections(descriptors: Option<u64>, cores: usize, listeners: usize) -> usize {
    let own = RESERVE + cores as u64 * (PER_CORE + PER_LISTENER * listeners as u64);
    let left = descriptors.unwrap_or(u64::MAX).saturating_sub(own);
    usize::try_from(left / 2).unwrap_or(usize::MAX).max(1)
}

/// Upper bounds, in bytes, on the memory that an agent uses for clients and backends. The agent's
/// other memory, for its code and configuration tables, is a few tens of MiB and depends only on
/// the fleet file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Memory {
    pub(crate) connections: u64,
    /// The bytes per client connection, for its read buffer and HTTP/2 flow-control window.
    pub(crate) per_connection: u64,
    pub(crate) requests: u64,
    /// The bytes per request: two copies of the headers (one for retries), unsent response data,
    /// and the buffers of the backend connection.
    pub(crate) per_request: u64,
    pub(crate) cache: u64,
}

impl Memory {
    pub(crate) fn of(host: &Host, connections: usize) -> Self {
        let HostLimits {
            max_connections, ..
        } = host.limits;
        let connections = (max_connections as usize).min(connections) as u64;
        let buffer = header_buffer_bytes(&host.limits).max(MAX_BUFFER_BYTES) as u64;
        let headers = header_buffer_bytes(&host.limits) as u64;
        let response = response_buffer_bytes(&host.config.upstream);
        let upstream = 2 * response.max(MAX_BUFFER_BYTES) as u64;
        Self {
            connections,
            per_connection: buffer + u64::from(H2_CONNECTION_WINDOW) + H2_BATCH_BYTES as u64,
            requests: connections * u64::from(REQUESTS_PER_CONNECTION),
            per_request: 2 * headers + response as u64 + H2_SEND_BUFFER as u64 + upstream,
            cache: host.config.cache_bytes.0,
        }
    }

    pub(crate) fn total(self) -> u64 {
        let connections = self.connections.saturating_mul(self.per_connection);
        let requests = self.requests.saturating_mul(self.per_request);
        connections
            .saturating_add(requests)
            .saturating_add(self.cache)
    }
}

impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "at most {} MiB: {} connections x {} KiB + {} requests x {} KiB + cache {} MiB",
            self.total() >> 20,
            self.connections,
            self.per_connection >> 10,
            self.requests,
            self.per_request >> 10,
            self.cache >> 20
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_a_reserve_of_descriptors() {
        for (descriptors, cores, expected) in [
            (Some(1024), 2, (1024 - 256 - 12) / 2),
            (Some(256), 2, 1),
            (Some(1 << 20), 8, ((1 << 20) - 256 - 48) / 2),
        ] {
            assert_eq!(connections(descriptors, cores, 1), expected);
            let left = descriptors.expect("some") - 2 * expected as u64;
            assert!(left >= RESERVE || expected == 1);
        }
        assert!(connections(None, 64, 100) > 1_000_000_000);
    }

    #[test]
    fn the_most_memory_is_printed_with_its_parts() {
        let memory = Memory::of(&Host::default(), 1_000);
        assert_eq!(
            memory.to_string(),
            "at most 4959 MiB: 1000 connections x 4208 KiB + 2000 requests x 402 KiB + cache 64 MiB"
        );
    }
}
