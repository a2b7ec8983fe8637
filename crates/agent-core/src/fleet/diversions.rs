//! Counts the requests that this agent diverted from one region to another, until the counts are
//! reported to the control plane. These counts have their own report message.

use std::collections::BTreeMap;

use fleet_rules::Timestamp;
use rampmeter_api::v1;

use crate::{
    admit::{
        backend::BackendIndex,
        counts::diversion::{DiversionCounts, DiversionReason, Diverted},
        service::Service,
    },
    fleet::{control::Control, report::MAX_AGE},
};

/// The maximum number of entries in one report of requests diverted to other regions. The limit
/// keeps the report within 150 KiB. Services that do not fit come first in the next report.
const MAX_REPORTED: usize = 1000;

impl Control {
    /// Builds a report for the control plane of the requests that were diverted to other regions
    /// since the last such report. Returns `None` if no request was diverted.
    pub fn take_diversions(&mut self, now: Timestamp) -> Option<v1::DiversionsReport> {
        let mut report = v1::DiversionsReport::default();
        let used = self.services.values_mut();
        let mut used = Vec::from_iter(used.filter(|one| one.diversions.since.is_some()));
        used.sort_by_key(|one| one.diversions.since);
        for service_state in used {
            service_state.diversions.expire(&service_state.service, now);
            let Some(since) = service_state.diversions.since else {
                continue;
            };
            let taken = service_state.diversions.take(&service_state.service);
            if !taken.is_empty() {
                report.covers_ms = report.covers_ms.max(now.since(since).as_millis() as u32);
                report.diversions.extend(taken);
            }
            if report.diversions.len() >= MAX_REPORTED {
                break;
            }
        }
        (!report.diversions.is_empty()).then_some(report)
    }
}

/// Tracks how many of one service's requests were diverted to other regions since the last report
/// to the control plane.
#[derive(Debug, Default)]
pub(super) struct UnreportedDiversions {
    /// Each backend's cumulative counts of diverted requests as of the last report, from which the
    /// next report's increase is computed. Backends that never had a request diverted are omitted.
    read: BTreeMap<BackendIndex, DiversionCounts>,
    /// When the service had its first request after the last report of diverted requests. The next
    /// report covers the period from this time.
    since: Option<Timestamp>,
}

impl UnreportedDiversions {
    /// Starts tracking a service's diverted requests from the backends' current counts. Those
    /// counts may be above zero, because a backend keeps its counters when it is removed from the
    /// configuration and added again.
    pub(super) fn new(service: &Service) -> Self {
        let backends = service.regions.iter();
        let read = backends.map(|backend| (backend.index, DiversionCounts::of(backend)));
        Self {
            read: read.filter(|(_, counts)| !counts.is_zero()).collect(),
            since: None,
        }
    }

    /// Records that the service has had requests. The first call after a report starts the period
    /// that the next report of diverted requests covers.
    pub(super) fn note_requests(&mut self, service: &Service, now: Timestamp) {
        self.expire(service, now);
        self.since.get_or_insert(now);
    }

    /// Returns how many requests were diverted from each backend since the last call, with one
    /// entry per backend and reason.
    fn take(&mut self, service: &Service) -> Vec<v1::DiversionReport> {
        let before = std::mem::replace(self, Self::new(service)).read;
        let mut reports = Vec::new();
        for backend in &service.regions {
            let Some(counts) = self.read.get(&backend.index) else {
                continue;
            };
            let earlier = before.get(&backend.index).copied().unwrap_or_default();
            let news = counts.since(&earlier).by_cause();
            for (reason, diverted) in news.filter(|(_, count)| *count != Diverted::default()) {
                let mut report = v1::DiversionReport {
                    backend: backend.name.as_str().to_owned(),
                    ..Default::default()
                };
                report.set_reason(to_wire(reason));
                report.moved = diverted.moved;
                report.refused = diverted.refused;
                reports.push(report);
            }
        }
        reports
    }

    /// Drops counts that have gone unreported for too long, because the control plane would mistake
    /// them for recent ones.
    fn expire(&mut self, service: &Service, now: Timestamp) {
        if self.since.is_some_and(|since| now.since(since) > MAX_AGE) {
            *self = Self::new(service);
        }
    }
}

const fn to_wire(reason: DiversionReason) -> v1::DiversionReason {
    match reason {
        DiversionReason::RetryAfter => v1::DiversionReason::RetryAfter,
        DiversionReason::Resets => v1::DiversionReason::Resets,
        DiversionReason::Loaded => v1::DiversionReason::Loaded,
        DiversionReason::Slow => v1::DiversionReason::Slow,
        DiversionReason::Unhealthy => v1::DiversionReason::Unhealthy,
        DiversionReason::FailingUrl => v1::DiversionReason::FailingUrl,
        DiversionReason::LocalOpen => v1::DiversionReason::LocalOpen,
        DiversionReason::LocalRamp => v1::DiversionReason::LocalRamp,
        DiversionReason::Limit => v1::DiversionReason::Limit,
        DiversionReason::AfterRefusal => v1::DiversionReason::AfterRefusal,
        DiversionReason::AfterFailure => v1::DiversionReason::AfterFailure,
        DiversionReason::Decision => v1::DiversionReason::Decision,
        DiversionReason::BreakerOpen => v1::DiversionReason::BreakerOpen,
        DiversionReason::Ramp => v1::DiversionReason::Ramp,
        DiversionReason::Override => v1::DiversionReason::Override,
        DiversionReason::Throttle => v1::DiversionReason::Throttle,
        DiversionReason::LearnedLimit => v1::DiversionReason::LearnedLimit,
    }
}
