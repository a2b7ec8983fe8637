//! Holds or rejects a request that must use the write region, while that region takes no writes.

use fleet_rules::admission::retry_after;
use tokio::time::Instant;

use super::{Admission, CoreGate};
use crate::{
    admit::{
        backend::BackendIndex,
        counts::recorder::Tally,
        permit::Permit,
        rejection::{Denied, Rejected, RejectionReason},
        service::{RequestInfo, Service},
    },
    clock,
};

impl Admission<'_> {
    /// Denies a request that may use no region now.
    pub(super) fn without_region(&self) -> Denied {
        let service = self.service;
        let Some(backend) = service.write_region().or(service.regions.first()) else {
            return Denied::NoRegion;
        };
        let rejected = Rejected {
            reason: RejectionReason::WriteRegion,
            retry_after: retry_after::soon(self.gate.roll()),
            version: self.routing.version,
            backend: backend.name.clone(),
        };
        if self.is_held {
            return Denied::Full(rejected);
        }
        let shard = &backend.shards[self.gate.core()];
        self.count_demand(shard);
        shard.recorder.count(Tally::RefusedWriteRegion);
        Denied::Refused(rejected)
    }
}

impl CoreGate {
    /// Holds a write until its region takes writes again, and then admits it like a new request.
    pub(in crate::admit) async fn hold_write(
        &self,
        (service, info, deadline): (&Service, &RequestInfo, Option<Instant>),
        held: Rejected,
        make_room: &impl Fn(BackendIndex) -> bool,
    ) -> Result<Permit, Denied> {
        if !service.write_gate.opened(self.clock, deadline).await {
            if let Some(backend) = service.region(&held.backend) {
                let shard = &backend.shards[self.core];
                shard.recorder.count(Tally::RefusedWriteRegion);
            }
            service.shards[self.core].count_fate(Tally::Refused, info.priority);
            return Err(Denied::Refused(held));
        }
        let routing = service.way.load();
        let request = Admission {
            make_room,
            time_left: deadline.map(|at| at.saturating_duration_since(Instant::now())),
            ..self.admission_request(service, &routing, info, clock::instant())
        };
        request.admit()
    }
}
