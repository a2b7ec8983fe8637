//! Decides whether a backend keeps using the addresses of a DNS name that no longer exists.
//!
//! The record may have been deleted by mistake, but the addresses may also be reassigned to another
//! service. An address is therefore kept only if the backend has nothing else, and if it provably
//! still belongs to the same server. TLS proves that with a certificate. Without TLS, the proof is
//! that the agent has had a connection to the address without interruption.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Instant,
};

use fleet_config::{Endpoint, Scheme};

use super::{Addresses, TargetAddress};

/// The state of one address while its name is missing from DNS.
#[derive(Debug, Default)]
pub(super) struct Deletion {
    is_deleted: AtomicBool,
    /// Whether a connection has failed, or the last one has closed, since the name was deleted.
    was_interrupted: AtomicBool,
}

impl Deletion {
    pub(super) fn interrupt(&self) {
        self.was_interrupted.store(true, Relaxed);
    }
}

impl TargetAddress {
    fn is_same_server(&self) -> bool {
        self.endpoint.scheme == Scheme::Https || !self.deletion.was_interrupted.load(Relaxed)
    }
}

impl Addresses {
    /// Records whether DNS reports that the name of `endpoint` does not exist.
    pub fn set_deleted(&self, endpoint: &Endpoint, is_deleted: bool) {
        for target in self
            .targets()
            .iter()
            .filter(|one| one.endpoint == *endpoint)
        {
            let deletion = &target.deletion;
            if !deletion.is_deleted.swap(is_deleted, Relaxed) {
                deletion.was_interrupted.store(false, Relaxed);
            }
            if target.connections.load(Relaxed) == 0 {
                deletion.interrupt();
            }
        }
    }

    /// Drops those addresses of a deleted name that are not needed or not safe. Returns whether any
    /// address is left.
    pub fn keep_if_safe(&self, endpoint: &Endpoint, now: Instant) -> bool {
        let targets = self.undrained();
        let resolved = || targets.iter().filter(|one| one.address.is_some());
        let is_needed = resolved().all(|one| one.deletion.is_deleted.load(Relaxed));
        let safe =
            resolved().filter(|one| is_needed && one.endpoint == *endpoint && one.is_same_server());
        let safe = Vec::from_iter(safe.filter_map(|one| one.address));
        let keeps_some = !safe.is_empty();
        if keeps_some {
            self.resolved(endpoint, safe, now);
        } else if self.has_address_of(endpoint) {
            self.forget(endpoint);
        }
        keeps_some
    }

    /// Returns whether `endpoint` has a resolved address.
    pub fn has_address_of(&self, endpoint: &Endpoint) -> bool {
        self.targets
            .load()
            .iter()
            .any(|one| one.endpoint == *endpoint && one.address.is_some())
    }

    /// Returns whether the backend has endpoints, but no address for any of them.
    pub(crate) fn is_unresolved(&self) -> bool {
        !self.is_empty() && self.targets.load().iter().all(|one| one.address.is_none())
    }

    /// Returns an endpoint that is still in use although its name no longer exists.
    pub(crate) fn deleted_name(&self) -> Option<String> {
        self.those(|one| one.address.is_some() && one.deletion.is_deleted.load(Relaxed))
            .pop()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::instant;

    /// Returns a backend with the given hosts, and its first endpoint, which is resolved.
    fn backend(scheme: Scheme, hosts: &[&str]) -> (Addresses, Endpoint) {
        let endpoints = Vec::from_iter(hosts.iter().map(|host| Endpoint {
            scheme,
            host: (*host).to_owned(),
            port: 80,
        }));
        let addresses = Addresses::default();
        addresses.configure(&endpoints, Default::default(), false);
        addresses.resolved(&endpoints[0], vec![([127, 0, 0, 2], 80).into()], instant());
        (addresses, endpoints[0].clone())
    }

    #[test]
    fn a_plain_address_is_kept_only_while_it_stays_connected() {
        let (addresses, name) = backend(Scheme::Http, &["app.test"]);
        let connect = || addresses.targets()[0].count(0, 8, 8);
        let first = connect();
        addresses.set_deleted(&name, true);
        assert!(addresses.keep_if_safe(&name, instant()));
        assert_eq!(addresses.deleted_name(), Some(name.to_string()));

        drop(first);
        let _perhaps_to_another_server = connect();
        addresses.set_deleted(&name, true);
        assert!(!addresses.keep_if_safe(&name, instant()));
        assert!(addresses.is_unresolved());
    }

    #[test]
    fn a_tls_address_is_kept_only_if_the_backend_has_no_other() {
        for (hosts, is_kept) in [
            (&["app.test"][..], true),
            (&["app.test", "127.0.0.3"], false),
        ] {
            let (addresses, name) = backend(Scheme::Https, hosts);
            addresses.set_deleted(&name, true);
            assert_eq!(addresses.keep_if_safe(&name, instant()), is_kept);
            assert_eq!(addresses.has_address_of(&name), is_kept);
        }
    }
}
