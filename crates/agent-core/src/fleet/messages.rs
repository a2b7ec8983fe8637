//! Applies messages from the control plane: decisions, trial leases and quota grants.

use std::time::Duration;

use fleet_rules::{BackendName, Timestamp, breaker::TrialOutcome};
use rampmeter_api::{
    convert::{
        decision::{self, MAX_AHEAD},
        duration_up_to,
        steering::from_service_decision,
    },
    v1,
};

use crate::{
    admit::quota::Grant,
    clock::{nanos, unix_ms},
    config::persist::Saved,
    fleet::{apply::Offer, control::Control},
};

/// The longest validity that the agent accepts for the control plane's permission to send a trial
/// request. It is the maximum total timeout of a request plus one second.
const MAX_LEASE: Duration = Duration::from_secs(3601);

/// The longest validity that the agent accepts when the control plane grants it a share of a quota.
/// A longer grant is ignored as invalid.
const MAX_GRANT: Duration = Duration::from_secs(60);

impl Control {
    /// Records which fleet the connected control plane belongs to. If the fleet has changed, the
    /// previous fleet's decisions are dropped, even if their versions are higher. Older control
    /// planes send an empty `fleet`, which counts as no change.
    pub fn enter(&mut self, fleet: &str, now: Timestamp) {
        if fleet.is_empty() || fleet == self.fleet {
            return;
        }
        let before = std::mem::replace(&mut self.fleet, fleet.to_owned());
        self.group_secret.derive_from(fleet);
        self.unsaved.decisions = true;
        // Keep only the decisions received on the current stream, because the others came from the
        // previous fleet.
        let dropped = self.decisions.keep_confirmed() + self.steerings.keep_confirmed();
        if dropped == 0 {
            return;
        }
        let [fleet, before] = [fleet, &before].map(|id| format!("{id:.8}"));
        match before.as_str() {
            "" => tracing::info!(
                fleet,
                "dropping saved decisions because they do not say which fleet they came from; \
                 using the current fleet's decisions instead"
            ),
            before => tracing::warn!(
                fleet,
                before,
                dropped,
                "this agent was connected to a different fleet before; dropping that fleet's \
                 decisions"
            ),
        }
        self.refresh_all(now);
    }

    /// Applies decisions from the control plane. Returns how many were new.
    pub fn apply(&mut self, message: &v1::Decisions, now: Timestamp) -> usize {
        self.take_store_status(message.store_unavailable, now);
        let mut applied = 0;
        for wire in &message.decisions {
            match decision::from_decision(wire, now) {
                Err(error) => {
                    tracing::warn!(
                        backend = wire.backend,
                        "ignoring an invalid backend decision from the control plane: {error}"
                    );
                }
                Ok(decision) => {
                    let name = decision.backend.clone();
                    let offer = self.decisions.offer(name.clone(), decision, now, unix_ms());
                    if offer == Offer::Applied {
                        applied += 1;
                        self.decided(&name, now);
                    }
                    self.refresh(&name, now);
                }
            }
        }
        applied += self.apply_services(&message.services, now);
        if message.complete {
            let named = |name: &str| message.decisions.iter().any(|wire| wire.backend == name);
            let backends = &self.backends;
            self.decisions
                .retain(|name| backends.contains_key(name) || named(name.as_str()));
            let named = |name: &str| message.services.iter().any(|wire| wire.service == name);
            let services = &self.services;
            self.steerings
                .retain(|name| services.contains_key(name) || named(name.as_str()));
            self.note_all_decisions(now);
        }
        for removed in &message.removed {
            self.decisions.remove(removed);
            if let Ok(name) = BackendName::parse(removed) {
                self.refresh(&name, now);
            }
        }
        self.take_health(&message.health);
        self.unsaved.decisions |= applied > 0 || !message.removed.is_empty();
        applied
    }

    /// Applies the control plane's decisions on how each service is routed among its regions.
    /// Returns how many decisions were new.
    fn apply_services(&mut self, services: &[v1::ServiceDecision], now: Timestamp) -> usize {
        let mut applied = 0;
        for wire in services {
            match from_service_decision(wire, now) {
                Err(error) => {
                    tracing::warn!(
                        service = wire.service,
                        "ignoring an invalid service decision from the control plane: {error}"
                    );
                }
                Ok((name, steering)) => {
                    let offer = self.steerings.offer(name.clone(), steering, now, unix_ms());
                    applied += usize::from(offer == Offer::Applied);
                    self.steer(&name, now);
                }
            }
        }
        applied
    }

    /// Loads the decisions that were saved before a restart. Their age is computed from this host's
    /// clock, so they may already be stale.
    pub fn restore(&mut self, saved: &Saved<v1::Decisions>, unix_ms: u64, now: Timestamp) {
        let age = Duration::from_millis(unix_ms.saturating_sub(saved.unix_ms));
        let confirmed = now - age.min(MAX_AHEAD);
        self.fleet.clone_from(&saved.message.fleet);
        self.group_secret.derive_from(&self.fleet);
        for wire in &saved.message.decisions {
            match decision::from_decision(wire, confirmed) {
                Ok(decision) => {
                    let name = decision.backend.clone();
                    self.decisions
                        .restore(name, decision, confirmed, saved.unix_ms);
                }
                Err(error) => {
                    tracing::warn!(
                        backend = wire.backend,
                        "ignoring an invalid backend decision in the state directory: {error}"
                    );
                }
            }
        }
        for wire in &saved.message.services {
            match from_service_decision(wire, confirmed) {
                Ok((name, steering)) => {
                    self.steerings
                        .restore(name, steering, confirmed, saved.unix_ms);
                }
                Err(error) => {
                    tracing::warn!(
                        service = wire.service,
                        "ignoring an invalid service decision in the state directory: {error}"
                    );
                }
            }
        }
    }

    /// Handles the control plane's permission (a lease) to send one trial request to a backend. If
    /// this agent cannot use the lease, it gives the lease back immediately.
    pub fn grant(&mut self, grant: &v1::TrialGrant, now: Timestamp) {
        let backend_state = self
            .backends
            .get_mut(grant.backend.as_str())
            .filter(|of| !self.stage.isolates(of.backend.name.service()));
        let expires_in = duration_up_to("expires_in", grant.expires_in.as_ref(), MAX_LEASE);
        let held = self.decisions.get(grant.backend.as_str());
        let usable = match (backend_state, expires_in, held) {
            (Some(backend_state), Ok(expires_in), Some(held)) => backend_state.grant(
                &grant.lease_id,
                expires_in,
                &held.decision,
                &self.identity.pop,
                now,
            ),
            _ => false,
        };
        tracing::debug!(
            backend = grant.backend,
            lease = grant.lease_id,
            usable,
            "received a trial lease"
        );
        match BackendName::parse(&grant.backend) {
            Ok(name) if usable => self.refresh(&name, now),
            _ => self.result(
                &grant.backend,
                &grant.lease_id,
                TrialOutcome::Returned,
                false,
            ),
        }
    }

    /// Applies the request rates that the control plane has granted to this agent as its shares of
    /// fleet-wide quotas.
    pub fn lend(&mut self, grant: &v1::QuotaGrant, now: Timestamp) {
        for quota in &grant.quotas {
            let left = duration_up_to("expires_in", quota.expires_in.as_ref(), MAX_GRANT);
            let rates = [quota.rate, quota.rate_alone];
            let sane = rates.iter().all(|rate| rate.is_finite() && *rate >= 0.0);
            match (self.services.get(quota.service.as_str()), left) {
                (Some(service_state), Ok(left)) if sane => service_state.lend(&Grant {
                    key_hash: quota.key_hash,
                    rate: quota.rate,
                    until: nanos(now + left),
                    alone: quota.rate_alone,
                }),
                // Ignore a quota grant for an unknown service, because the configuration may not
                // have arrived yet or the service may have been removed.
                (None, _) => {}
                _ => tracing::warn!(
                    ?quota,
                    "ignoring an invalid quota grant from the control plane"
                ),
            }
        }
    }

    /// Passes the control plane's newer decision on to the named backend's state. If the decision
    /// ends a round of trial requests, unused permissions from that round are handed back.
    fn decided(&mut self, name: &BackendName, now: Timestamp) {
        let held = self.decisions.get(name.as_str()).map(|held| &held.decision);
        if let (Some(backend_state), Some(decision)) = (self.backends.get_mut(name), held) {
            backend_state.decided(decision, &self.identity.pop, now);
        }
    }
}
