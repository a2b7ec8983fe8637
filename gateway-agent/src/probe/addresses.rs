//! Tracks the health of each IP address of an endpoint whose host name resolves to several
//! addresses. The endpoint counts as healthy while at least one of its addresses is healthy.

use std::sync::Arc;

use agent_core::{addresses::TargetAddress, admit::backend::SharedState, clock};
use fleet_rules::probing::{Health, RiseFall, SOME_ADDRESSES_FAIL};

use super::ask::CANNOT_CONNECT;

/// One IP address of an endpoint, and the result of one health check of that address.
pub(super) type Probed = (Arc<TargetAddress>, Result<(), String>);

/// The health check state of all addresses of one host name.
pub(super) struct AddressHealth {
    shared: Arc<SharedState>,
    found: Vec<(Arc<TargetAddress>, Health)>,
}

impl AddressHealth {
    pub(super) fn new(shared: Arc<SharedState>) -> Self {
        Self {
            shared,
            found: Vec::new(),
        }
    }

    /// Stops tracking the health of an endpoint's address. If the address disappeared from DNS
    /// while unhealthy, it must pass a health check before it is used again.
    fn release(&self, target: &TargetAddress) {
        if target.is_failing() && target.may_return() {
            target.await_check();
        }
        self.shared.addresses.set_failing(target, false);
    }

    /// Applies one round of health check results. Returns an error message about the unhealthy
    /// addresses, or an empty string if there are none.
    pub(super) fn record(&mut self, round: &[Probed], limits: RiseFall) -> String {
        let addresses = &self.shared.addresses;
        let mut before = std::mem::take(&mut self.found);
        let mut failing = Vec::new();
        for (target, answer) in round {
            let known = before
                .iter()
                .position(|(known, _)| Arc::ptr_eq(known, target));
            let health = known
                .map_or(Health::new(true), |at| before.swap_remove(at).1)
                .after(answer.is_ok(), limits);
            self.found.push((target.clone(), health));
            match answer {
                Ok(()) => addresses.address_passed(target, clock::instant()),
                Err(_) => target.check_failed(),
            }
            let endpoint = &target.endpoint;
            let address = target
                .address
                .map(|address| address.ip().to_string())
                .unwrap_or_default();
            let why = answer.as_ref().err().map_or("recovers", String::as_str);
            if addresses.set_failing(target, !health.is_healthy()) {
                if health.is_healthy() {
                    tracing::info!(%endpoint, address, "an endpoint address is passing health checks again");
                } else {
                    tracing::warn!(%endpoint, address, why, "an endpoint address is failing health checks");
                }
            }
            if !health.is_healthy() && reaches_family_of(target, round) {
                failing.push(format!("{address}: {why}"));
            }
        }
        for (target, _) in before {
            self.release(&target);
        }
        let error = |first: &String| {
            format!(
                "{SOME_ADDRESSES_FAIL} ({} of {}), such as {first}",
                failing.len(),
                round.len()
            )
        };
        failing.first().map(error).unwrap_or_default()
    }
}

/// Returns whether any health check in this `round` connected to an address of the same family
/// (IPv4 or IPv6) as `target`. If none did, the problem may be local: on a host without IPv6, all
/// IPv6 addresses fail. Reporting such failures would make the whole fleet keep checking those
/// addresses.
fn reaches_family_of(target: &TargetAddress, round: &[Probed]) -> bool {
    let is_ipv6 = |one: &TargetAddress| one.address.map(|address| address.is_ipv6());
    let mut family = round
        .iter()
        .filter(|(other, _)| is_ipv6(other) == is_ipv6(target));
    family.any(|(_, answer)| {
        !answer
            .as_ref()
            .is_err_and(|why| why.starts_with(CANNOT_CONNECT))
    })
}

impl Drop for AddressHealth {
    fn drop(&mut self) {
        for (target, _) in &self.found {
            self.release(target);
        }
    }
}
