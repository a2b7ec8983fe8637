//! Manages the leases that the control plane grants to this agent. Each lease permits one trial
//! request, which tests whether a backend has recovered.

use std::{sync::Arc, time::Duration};

use fleet_rules::{Circuit, Mode, PopId, Timestamp, breaker::TrialOutcome};
use rampmeter_api::convert::decision::Decision;

use super::BackendState;
use crate::admit::{lease::Lease, rule::ruling};

/// How long after a read the service is assumed to have reads. During that time, reads are preferred
/// as trial requests.
const READS_LATELY: Duration = Duration::from_secs(2);

/// From this share of reads on, a trial soon finds one, so it need not risk a write.
const MOSTLY_READS: f64 = 0.5;

impl BackendState {
    /// Accepts the control plane's permission (a lease) to send one trial request to this backend.
    /// A lease is usable only while the breaker is enforced and is open or half-open. Returns
    /// `false` if the lease is unusable and was ignored.
    pub fn grant(
        &mut self,
        id: &str,
        expires_in: Duration,
        decision: &Decision,
        pop: &PopId,
        now: Timestamp,
    ) -> bool {
        let waiting = match ruling(decision, pop, now) {
            Circuit::Open { .. } | Circuit::HalfOpen { .. } => {
                decision.mode(self.local.configured.mode, now) == Mode::Enforce
            }
            Circuit::Closed { .. } => false,
        };
        let known = self.leases.iter().any(|lease| lease.id == id);
        if waiting && !known {
            let has_reads = self.has_reads(now);
            let mut lease = Lease::new(id.to_owned(), now, expires_in, self.total, has_reads);
            // A failed write cannot be resent, whereas a standby would have served it.
            if has_reads && self.read_share() >= MOSTLY_READS && !self.local.breaker.is_alone() {
                lease.any_from = lease.claim_until;
            }
            self.leases.push(Arc::new(lease));
        }
        waiting
    }

    pub(super) fn has_reads(&self, now: Timestamp) -> bool {
        let at = self.read_at;
        at.is_some_and(|at| now.since(at) < READS_LATELY)
    }

    /// Handles a newer decision from the control plane. Unless the breaker is now half-open, no
    /// more trial requests are wanted, so unused permissions to send one (leases) are handed back.
    pub fn decided(&mut self, decision: &Decision, pop: &PopId, now: Timestamp) {
        match ruling(decision, pop, now) {
            Circuit::HalfOpen { .. } => {}
            Circuit::Open { .. } | Circuit::Closed { .. } => {
                self.give_back(|_| true);
            }
        }
    }

    pub(super) fn give_back(&self, which: impl Fn(&Lease) -> bool) {
        for lease in self.leases.iter().filter(|lease| which(lease)) {
            lease.give_back();
        }
    }

    pub(super) fn ended_leases(&mut self, now: Timestamp) -> Vec<(Arc<Lease>, TrialOutcome)> {
        self.give_back(|lease| now >= lease.claim_until);
        let ended = self
            .leases
            .extract_if(.., |lease| lease.outcome().is_some());
        ended
            .filter_map(|lease| lease.outcome().map(|outcome| (lease, outcome)))
            .collect()
    }
}
