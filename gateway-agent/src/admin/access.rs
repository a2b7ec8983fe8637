//! Decides who may read the pages of the admin port without a token or a certificate.

use std::net::IpAddr;

use http::HeaderMap;

/// The access rules of the admin port. By default, other machines get only the health checks.
#[derive(Debug, Clone, Copy, Default)]
pub struct AdminAccess {
    /// Whether clients on this machine need a credential too.
    pub requires_tls: bool,
    /// Whether anyone may read the metrics.
    pub has_public_metrics: bool,
}

impl AdminAccess {
    /// Returns whether anyone may read the page at `path`.
    pub(super) fn is_public(self, path: &str) -> bool {
        match path {
            "/healthz" | "/readyz" => true,
            "/metrics" | "/metrics/all" => self.has_public_metrics,
            _ => false,
        }
    }

    /// Returns whether a plain-text request from the address `from` may read every page.
    pub(super) fn trusts(self, from: IpAddr, headers: &HeaderMap) -> bool {
        !self.requires_tls && network::is_this_machine(from) && !network::is_forwarded(headers)
    }
}
