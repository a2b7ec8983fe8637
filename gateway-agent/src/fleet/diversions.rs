//! One service's diversions that the control plane has not heard of. They travel with the
//! service's report: a backend that is avoided gets no requests, and so has no report of its own.

use std::collections::BTreeMap;

use breaker_core::Timestamp;
use rampmeter_api::v1;

use crate::{
    admit::{
        backend::BackendIndex,
        diversion::{DiversionCounts, DiversionReason, Diverted},
        service::Service,
    },
    fleet::report::MAX_AGE,
};

/// Most entries in one service's report: 12 KiB at worst, and every reason in a dozen regions.
const MAX_REPORTED: usize = 128;

/// What the next report of a service has to say about diversions.
#[derive(Debug, Default)]
pub(super) struct UnreportedDiversions {
    /// The last readings, of backends that ever had a diversion.
    read: BTreeMap<BackendIndex, DiversionCounts>,
    /// When the service had its first request after those readings.
    since: Option<Timestamp>,
}

impl UnreportedDiversions {
    /// Begins now: backends keep their counts when they leave the configuration and return.
    pub(super) fn new(service: &Service) -> Self {
        let backends = service.regions.iter();
        let read = backends.map(|backend| (backend.index, DiversionCounts::of(backend)));
        Self {
            read: read.filter(|(_, counts)| !counts.is_zero()).collect(),
            since: None,
        }
    }

    /// The service had requests.
    pub(super) fn note_requests(&mut self, service: &Service, now: Timestamp) {
        self.expire(service, now);
        self.since.get_or_insert(now);
    }

    /// Takes the counts for a report.
    pub(super) fn take(&mut self, service: &Service, now: Timestamp) -> Vec<v1::DiversionReport> {
        self.expire(service, now);
        let before = std::mem::replace(self, Self::new(service)).read;
        let mut reports = Vec::new();
        for backend in &service.regions {
            let Some(counts) = self.read.get(&backend.index) else {
                continue;
            };
            let earlier = before.get(&backend.index).copied().unwrap_or_default();
            let news = counts.since(&earlier).by_reason();
            for (reason, diverted) in news.filter(|(_, count)| *count != Diverted::default()) {
                let mut report = v1::DiversionReport::default();
                report.region = backend.name.region().to_owned();
                report.set_reason(to_wire(reason));
                report.moved = diverted.moved;
                report.refused = diverted.refused;
                reports.push(report);
            }
        }
        reports.truncate(MAX_REPORTED);
        reports
    }

    /// Drops counts that have waited too long for a control plane: it would take them for recent.
    fn expire(&mut self, service: &Service, now: Timestamp) {
        if self.since.is_some_and(|since| now.since(since) > MAX_AGE) {
            *self = Self::new(service);
        }
    }
}

const fn to_wire(reason: DiversionReason) -> v1::DiversionReason {
    match reason {
        DiversionReason::RetryAfter => v1::DiversionReason::RetryAfter,
        DiversionReason::Slow => v1::DiversionReason::Slow,
        DiversionReason::Unhealthy => v1::DiversionReason::Unhealthy,
        DiversionReason::FailingUrl => v1::DiversionReason::FailingUrl,
        DiversionReason::LocalOpen => v1::DiversionReason::LocalOpen,
        DiversionReason::LocalRamp => v1::DiversionReason::LocalRamp,
        DiversionReason::Limit => v1::DiversionReason::Limit,
        DiversionReason::AfterRefusal => v1::DiversionReason::AfterRefusal,
        DiversionReason::AfterFailure => v1::DiversionReason::AfterFailure,
        DiversionReason::Decision => v1::DiversionReason::Decision,
    }
}
