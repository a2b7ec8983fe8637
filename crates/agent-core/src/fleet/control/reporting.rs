//! Decides which reports and trial results are due, and sends them to the control plane.

use std::time::Duration;

use fleet_rules::{Timestamp, breaker::TrialOutcome};
use rampmeter_api::v1;

use super::Control;
use crate::fleet::{
    backend_state::BackendState,
    link::{Due, Sources},
};

/// The maximum number of trial request results that are buffered while the agent is disconnected
/// from the control plane. Dropping older results is harmless, because the leases that permitted
/// those trials have expired: a backend has only one or two leases at a time.
const MAX_RESULTS: usize = 256;

impl Control {
    /// Handles the control plane's request for an immediate report on the given backends.
    pub fn report_now(&mut self, ask: &v1::ReportNow, now: Timestamp) {
        for name in &ask.backends {
            if let Some(backend_state) = self.backends.get_mut(name.as_str()) {
                backend_state.drain(now);
                backend_state.pending.asked(now);
                self.agenda
                    .backends
                    .awake
                    .insert(backend_state.backend.name.clone());
            }
        }
        self.flush(false, now);
    }

    /// Buffers the result of a trial request for the next flush.
    pub(in crate::fleet) fn result(
        &mut self,
        backend: &str,
        lease_id: &str,
        outcome: TrialOutcome,
        slow: bool,
    ) {
        tracing::debug!(backend, lease_id, ?outcome, slow, "trial request finished");
        if self.results.len() == MAX_RESULTS {
            self.results.pop_front();
        }
        self.results.push_back(v1::TrialResult {
            backend: backend.to_owned(),
            lease_id: lease_id.to_owned(),
            outcome: v1::TrialOutcome::from(outcome).into(),
            slow,
        });
    }

    /// Sends buffered trial results and due reports to the control plane, until the outgoing
    /// message queue is full. With `is_steady`, the awake backends and services include all that have counts,
    /// and the steady-state report is sent too.
    pub(in crate::fleet) fn flush(&mut self, is_steady: bool, now: Timestamp) {
        let Some(link) = &mut self.link else {
            return;
        };
        while let Some(result) = self.results.front() {
            if !link.trial_result(result) {
                return;
            }
            self.results.pop_front();
        }
        let backends = &mut self.backends;
        let services = &mut self.services;
        let awake = self.agenda.backends.awake.iter();
        let awake = Vec::from_iter(awake.filter_map(|name| backends.get(name)));
        let awake = || awake.iter();
        let awake_services = self.agenda.services.awake.iter();
        let awake_services = Vec::from_iter(awake_services.filter_map(|name| services.get(name)));
        let awake_services = || awake_services.iter();
        let hot = link.hot;
        let has_urgent_rows =
            |backend_state: &BackendState| backend_state.unreported.is_urgent(now, hot);
        let has_urgent_outcomes = awake().any(|backend_state| backend_state.pending.is_urgent())
            || awake_services().any(|service_state| service_state.is_urgent());
        let urgent = has_urgent_outcomes && self.pace.allow(now);
        // Rows that are sent alone have their own budget, so that they never delay a failure's report.
        let hurries_rows = if has_urgent_outcomes {
            urgent
        } else {
            awake().any(|state| has_urgent_rows(state)) && self.row_pace.allow(now)
        };
        // Backends and services without problems all report at the same moment, so that their
        // reports fit into one message.
        let calm = if is_steady {
            Duration::ZERO
        } else {
            Duration::MAX
        };
        let calm_of = |backend_state: &BackendState| {
            let service = services.get(backend_state.backend.name.service());
            if service.is_some_and(|service_state| service_state.is_moving()) {
                hot
            } else {
                calm
            }
        };
        let due = awake().filter(|backend_state| {
            (urgent && backend_state.pending.is_urgent())
                || backend_state.is_due(now, calm_of(backend_state), hot)
        });
        let due = due.map(|backend_state| Due::Backend(backend_state.backend.name.clone()));
        let due_services = awake_services().filter(|service_state| {
            (urgent && service_state.is_urgent()) || service_state.is_due(now, calm, hot)
        });
        let due_services =
            due_services.map(|service_state| Due::Service(service_state.service.name.clone()));
        let due: Vec<_> = due.chain(due_services).collect();
        if is_steady && !due.is_empty() {
            link.steady_schedule.told(now, link.calm);
        }
        let with_rows = awake().filter(|backend_state| {
            (hurries_rows && has_urgent_rows(backend_state))
                || backend_state.unreported.owes_answer(now)
                || backend_state.unreported.is_left_over(now, hot)
        });
        let with_rows =
            Vec::from_iter(with_rows.map(|backend_state| backend_state.backend.name.clone()));
        let mut sources = Sources {
            backends,
            services,
            stage: &self.stage,
        };
        let reported = link.report(due, &mut sources, now);
        let rows = link.attempts(&with_rows, &mut sources, now);
        for sent in [
            reported,
            rows,
            link.probes(&mut self.probing, &self.stage, now),
        ] {
            self.status.report_bytes += sent.bytes;
            self.status.reports += sent.reports;
        }
    }

    /// Returns whether this agent has sent the control plane a report within the last `span`.
    pub(crate) fn reported_within(&self, span: Duration, now: Timestamp) -> bool {
        let link = self.link.as_ref();
        link.is_some_and(|link| now.since(link.told) < span)
    }
}
