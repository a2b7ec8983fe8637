//! Decides whether a backend keeps using an address that DNS no longer confirms.
//!
//! The record may have been deleted by mistake, but the address may also have been reassigned to
//! another service. It is therefore used only with proof that it still reaches the same server.
//! With TLS, the certificate is the proof. Without TLS, the proof is an open connection that DNS
//! confirmed. Neither a new connection nor a health check proves anything, because any server can
//! accept them. The exception is a connection that replaces one whose server still responds, which
//! [inherits](Established::inherit_from) the proof.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use fleet_config::{Endpoint, Scheme};

use super::{Addresses, TargetAddress};

/// How long DNS may keep listing an address after its server has ended, because of caches and slow
/// registries. DNS confirms a connection only if it still lists the address this much later.
const DNS_LAG: Duration = Duration::from_mins(10);

/// The reason why a name's addresses need proof.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Doubt {
    /// DNS has failed for so long that its last response has expired.
    Expired,
    /// DNS has just begun to report that the name does not exist.
    Missing,
    /// DNS keeps reporting that the name does not exist. Even proven addresses are then dropped,
    /// unless the backend has no others.
    Deleted,
}

/// What is known about the server at one address. Only lookups and connection attempts use it, so a
/// request on an open connection takes no lock.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    doubt: Option<Doubt>,
    /// When DNS last listed the address. This is `None` for a saved address.
    confirmed: Option<Instant>,
    /// When a connection attempt last failed.
    failed: Option<Instant>,
    /// When each open connection was established, by serial number and over all cores. Each
    /// connection counts only for itself, because one core may still hold a dead connection while
    /// another already reaches the next server.
    open: BTreeMap<u64, Instant>,
    last_serial: u64,
}

impl Evidence {
    /// Records a failed connection attempt. The open connections then prove nothing, because their
    /// server may have given up its port while it finishes them.
    pub(super) fn connection_failed(&mut self, now: Instant) {
        self.failed = Some(now);
        self.open.clear();
    }

    fn has_confirmed_connection(&self) -> bool {
        let Some((oldest, confirmed)) = self.open.values().min().zip(self.confirmed) else {
            return false;
        };
        // DNS servers sometimes deny a name for a moment, which must not stop a service that has
        // shown no sign of having ended.
        let is_unbroken = self.failed.is_none_or(|at| at + DNS_LAG <= confirmed);
        let may_be_a_glitch = self.doubt == Some(Doubt::Missing) && is_unbroken;
        *oldest + DNS_LAG <= confirmed || (may_be_a_glitch && *oldest <= confirmed)
    }
}

/// A guard that records an established connection to an address until it is dropped.
#[derive(Debug)]
pub struct Established {
    target: Arc<TargetAddress>,
    serial: u64,
}

impl Established {
    /// Makes this connection count as being as old as `old`. Call this only if the server of `old`
    /// has responded since this connection was established, so that the address cannot have changed
    /// hands in between. Nothing is inherited from another address, or across a failed attempt.
    pub fn inherit_from(&self, old: &Self) {
        if !Arc::ptr_eq(&self.target, &old.target) {
            return;
        }
        let open = &mut self.target.evidence.lock().open;
        if let Some(since) = open.get(&old.serial).copied()
            && let Some(own) = open.get_mut(&self.serial)
        {
            *own = since.min(*own);
        }
    }
}

impl Drop for Established {
    fn drop(&mut self) {
        self.target.evidence.lock().open.remove(&self.serial);
    }
}

impl TargetAddress {
    /// Records that a connection to this address has been established.
    pub fn established(self: &Arc<Self>, now: Instant) -> Established {
        let mut evidence = self.evidence.lock();
        evidence.last_serial += 1;
        let serial = evidence.last_serial;
        evidence.open.insert(serial, now);
        Established {
            target: self.clone(),
            serial,
        }
    }

    /// Returns whether a new connection to this address is allowed. The proof for an unconfirmed
    /// address can end at any moment, so every connection attempt must ask.
    pub fn may_connect(&self) -> bool {
        let evidence = self.evidence.lock();
        evidence.doubt.is_none()
            || self.endpoint.scheme == Scheme::Https
            || evidence.has_confirmed_connection()
    }

    fn is_missing_from_dns(&self) -> bool {
        let doubt = self.evidence.lock().doubt;
        matches!(doubt, Some(Doubt::Missing | Doubt::Deleted))
    }
}

impl Addresses {
    /// Sets the addresses that DNS has just returned for `endpoint`.
    pub fn confirm(&self, endpoint: &Endpoint, addresses: Vec<SocketAddr>, now: Instant) {
        self.resolved(endpoint, addresses, now);
        for target in self.targets_of(endpoint) {
            let mut evidence = target.evidence.lock();
            evidence.doubt = None;
            evidence.confirmed = Some(now);
        }
    }

    /// Drops the addresses of `endpoint` that may no longer be used, and returns them.
    pub fn doubt(&self, endpoint: &Endpoint, doubt: Doubt, now: Instant) -> Vec<SocketAddr> {
        let targets = self.targets_of(endpoint);
        if !self.has_address_of(endpoint) {
            // Requests to an unresolved name look it up themselves, and may have reached a cache
            // that still had the record. Close their connections.
            let is_connected = |one: &Arc<TargetAddress>| !one.evidence.lock().open.is_empty();
            if targets.iter().any(is_connected) {
                self.forget(endpoint);
            }
            return Vec::new();
        }
        for target in &targets {
            target.evidence.lock().doubt = Some(doubt);
        }
        let is_other =
            |one: &Arc<TargetAddress>| one.address.is_some() && !one.is_missing_from_dns();
        let is_needed = doubt != Doubt::Deleted || !self.undrained().iter().any(is_other);
        let (mut kept, mut dropped) = (Vec::new(), Vec::new());
        for target in &targets {
            if is_needed && target.may_connect() {
                kept.extend(target.address);
            } else {
                dropped.extend(target.address);
            }
        }
        if kept.is_empty() {
            self.forget(endpoint);
        } else {
            self.resolved(endpoint, kept, now);
        }
        dropped
    }

    fn targets_of(&self, endpoint: &Endpoint) -> Vec<Arc<TargetAddress>> {
        let targets = self.targets.load();
        let own = targets.iter().filter(|one| one.endpoint == *endpoint);
        own.cloned().collect()
    }

    /// Returns whether `endpoint` has a resolved address.
    pub fn has_address_of(&self, endpoint: &Endpoint) -> bool {
        self.targets
            .load()
            .iter()
            .any(|one| one.endpoint == *endpoint && one.address.is_some())
    }

    /// Returns whether `endpoint` has an address that came from DNS, rather than a saved one.
    pub fn was_confirmed(&self, endpoint: &Endpoint) -> bool {
        let targets = self.targets_of(endpoint);
        targets
            .iter()
            .any(|one| one.evidence.lock().confirmed.is_some())
    }

    /// Returns whether the backend has endpoints, but no address for any of them.
    pub(crate) fn is_unresolved(&self) -> bool {
        !self.is_empty() && self.targets.load().iter().all(|one| one.address.is_none())
    }

    /// Returns an endpoint that is still in use although its name no longer exists.
    pub(crate) fn deleted_name(&self) -> Option<String> {
        self.those(TargetAddress::is_missing_from_dns).pop()
    }

    /// Returns the endpoints without TLS to which a connection attempt has failed `within` the
    /// given time before `now`.
    pub(crate) fn failed_plain_endpoints(&self, within: Duration, now: Instant) -> Vec<Endpoint> {
        let targets = self.targets.load();
        let failed = targets.iter().filter(|one| {
            let failed = one.evidence.lock().failed;
            one.endpoint.scheme == Scheme::Http && failed.is_some_and(|at| now < at + within)
        });
        failed.map(|one| one.endpoint.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::instant;

    const SECOND: Duration = Duration::from_secs(1);

    /// A backend whose first endpoint is a name with one address, and a time that the test sets.
    struct Backend {
        addresses: Addresses,
        name: Endpoint,
        now: Instant,
    }

    impl Backend {
        fn new(scheme: Scheme, hosts: &[&str]) -> Self {
            let endpoints = Vec::from_iter(hosts.iter().map(|host| Endpoint {
                scheme,
                host: (*host).to_owned(),
                port: 80,
            }));
            let addresses = Addresses::default();
            addresses.configure(&endpoints, Default::default(), false);
            let (name, now) = (endpoints[0].clone(), instant());
            addresses.resolved(&name, vec![([127, 0, 0, 2], 80).into()], now);
            Self {
                addresses,
                name,
                now,
            }
        }

        fn plain() -> Self {
            Self::new(Scheme::Http, &["pay.test"])
        }

        fn target(&self) -> Arc<TargetAddress> {
            self.addresses.targets()[0].clone()
        }

        fn connect(&self) -> Established {
            self.target().established(self.now)
        }

        fn confirm_after(&mut self, time: Duration) {
            self.now += time;
            let addresses = Vec::from_iter(self.target().address);
            self.addresses.confirm(&self.name, addresses, self.now);
        }

        fn survives(&self, doubt: Doubt) -> bool {
            let dropped = self.addresses.doubt(&self.name, doubt, self.now);
            assert_eq!(
                self.addresses.has_address_of(&self.name),
                dropped.is_empty()
            );
            dropped.is_empty()
        }
    }

    #[test]
    fn a_plain_address_is_kept_only_while_a_confirmed_connection_is_open() {
        let mut backend = Backend::plain();
        let confirmed = backend.connect();
        backend.confirm_after(DNS_LAG);
        let _of_another_core = backend.connect();
        assert!(backend.survives(Doubt::Deleted) && backend.target().may_connect());
        let reported = backend.addresses.deleted_name();
        assert_eq!(reported, Some(backend.name.to_string()));

        drop(confirmed);
        assert!(!backend.target().may_connect(), "even before a lookup");
        backend.now += 2 * DNS_LAG;
        assert!(!backend.survives(Doubt::Deleted));
        assert!(backend.addresses.is_unresolved());
    }

    #[test]
    fn a_replacement_inherits_the_proof() {
        let mut backend = Backend::plain();
        let old = backend.connect();
        backend.confirm_after(DNS_LAG / 2);
        let _of_another_core = backend.connect();
        let new = backend.connect();
        new.inherit_from(&old);
        drop(old);
        backend.confirm_after(DNS_LAG / 2);
        assert!(backend.survives(Doubt::Deleted));
        drop(new);
        assert!(!backend.survives(Doubt::Deleted));
    }

    #[test]
    fn no_proof_is_inherited_from_another_address_or_across_a_failed_attempt() {
        for is_another_address in [true, false] {
            let mut backend = Backend::plain();
            let other = Backend::plain();
            let (own, foreign) = (backend.connect(), other.connect());
            backend.confirm_after(DNS_LAG);
            if !is_another_address {
                backend.addresses.refused(&backend.target());
            }
            let new = backend.connect();
            new.inherit_from(if is_another_address { &foreign } else { &own });
            drop(own);
            assert!(!backend.survives(Doubt::Deleted));
        }
    }

    #[test]
    fn a_dns_cache_does_not_confirm_the_next_server_at_an_address() {
        for notices_the_gap in [true, false] {
            let mut backend = Backend::plain();
            let to_the_first_server = backend.connect();
            backend.confirm_after(DNS_LAG);
            drop(to_the_first_server);
            if notices_the_gap {
                let target = backend.target();
                target.evidence.lock().connection_failed(backend.now);
            }
            let _to_the_next_server = backend.connect();
            backend.confirm_after(300 * SECOND);
            assert_eq!(backend.survives(Doubt::Missing), !notices_the_gap);
            assert!(notices_the_gap || !backend.survives(Doubt::Deleted));
        }
    }

    #[test]
    fn a_brief_denial_stops_nothing_while_an_earlier_connection_is_open() {
        let mut backend = Backend::plain();
        let earlier = backend.connect();
        backend.confirm_after(SECOND);
        assert!(backend.survives(Doubt::Missing));
        backend.now += SECOND;
        let _later = backend.connect();
        drop(earlier);
        assert!(!backend.survives(Doubt::Missing));
    }

    #[test]
    fn a_connection_proves_nothing_after_the_port_was_closed() {
        let mut backend = Backend::plain();
        let _still_finishing = backend.connect();
        backend.confirm_after(DNS_LAG);
        backend.addresses.refused(&backend.target());
        assert!(!backend.survives(Doubt::Missing));
    }

    #[test]
    fn neither_connections_nor_health_checks_prove_a_saved_address() {
        for doubt in [Doubt::Missing, Doubt::Expired] {
            let mut backend = Backend::plain();
            let _connection = backend.connect();
            backend.now += 2 * DNS_LAG;
            let target = backend.target();
            backend.addresses.address_passed(&target, backend.now);
            assert!(!backend.survives(doubt));
        }
    }

    #[test]
    fn a_name_that_returns_needs_no_proof() {
        let mut backend = Backend::plain();
        let connection = backend.connect();
        backend.confirm_after(DNS_LAG);
        assert!(backend.survives(Doubt::Missing));
        drop(connection);
        backend.confirm_after(SECOND);
        assert!(backend.target().may_connect());
        assert_eq!(backend.addresses.deleted_name(), None);
    }

    #[test]
    fn a_missing_name_loses_the_connections_that_requests_resolved_themselves() {
        let backend = Backend::plain();
        backend.addresses.forget(&backend.name);
        let unresolved = backend.target();
        let is_replaced = || {
            backend
                .addresses
                .doubt(&backend.name, Doubt::Missing, backend.now);
            !Arc::ptr_eq(&unresolved, &backend.target())
        };
        assert!(!is_replaced(), "it keeps its ejection state");
        let _connection = backend.connect();
        assert!(is_replaced());
    }

    #[test]
    fn the_tls_address_of_a_deleted_name_is_kept_only_if_the_backend_has_no_other() {
        for (hosts, is_kept) in [
            (&["pay.test"][..], true),
            (&["pay.test", "127.0.0.3"], false),
        ] {
            let backend = Backend::new(Scheme::Https, hosts);
            assert!(backend.survives(Doubt::Expired) && backend.survives(Doubt::Missing));
            assert_eq!(backend.survives(Doubt::Deleted), is_kept);
        }
    }

    #[test]
    fn only_recent_failures_without_tls_put_an_endpoint_in_doubt() {
        for (scheme, later, count) in [
            (Scheme::Http, 0, 1),
            (Scheme::Http, 60, 0),
            (Scheme::Https, 0, 0),
        ] {
            let backend = Backend::new(scheme, &["pay.test", "127.0.0.3"]);
            backend.addresses.refused(&backend.target());
            let now = instant() + later * SECOND;
            let failed = backend.addresses.failed_plain_endpoints(30 * SECOND, now);
            assert_eq!(failed.len(), count);
        }
    }
}
