//! Decides whether a failed request may be retried, and in which region, because retries must pass
//! admission control too.

use fleet_rules::{admission::retry_after, plan::bands::AssignedRegion};

use crate::{
    admit::{
        backend::BackendIndex,
        gate::{Admission, CoreGate},
        permit::Permit,
        rejection::{Rejected, RejectionReason},
        routing::Strategy,
        rule::Treatment,
        service::{RequestInfo, Service},
    },
    clock, dice,
};

impl CoreGate {
    /// Admits the retry of a failed request to another region, skipping `failed` and the regions in
    /// `refused`. The request is not counted in the service's demand or charged to its quota a
    /// second time. `is_unreachable` says that the request could not connect to `failed`.
    pub fn readmit(
        &self,
        service: &Service,
        info: &RequestInfo,
        (failed, is_unreachable): (BackendIndex, bool),
        refused: &[BackendIndex],
    ) -> Option<Permit> {
        let routing = service.way.load();
        let is_write_region = service
            .write_region()
            .is_some_and(|one| one.index == failed);
        let is_down = is_unreachable && is_write_region;
        let request = self.admission_among(service, &routing, info, clock::instant(), is_down);
        match request.regions.iter().position(|one| one.index == failed) {
            Some(at) => request.elsewhere(at, refused, service),
            // The write region has moved or recovered since the request was admitted. The old region
            // may have applied a write, so only a read follows.
            None => {
                let region = request.regions.first().filter(|_| info.is_read());
                request
                    .ask(region.filter(|one| !refused.contains(&one.index))?, false)
                    .ok()
            }
        }
    }

    /// Returns whether a failed request may be retried at the same backend. The retry needs no new
    /// concurrency slot or permission to send a trial, because the request still holds what it was
    /// given. The retry is denied only if the backend's admission rule would now reject the
    /// request.
    pub fn may_go_on(&self, service: &Service, permit: &Permit) -> bool {
        let routing = service.way.load();
        let request = self.admission_request(service, &routing, &permit.info, clock::instant());
        let rule = permit.shard.shared.stance.load();
        let planned = matches!(request.course, Strategy::Planned(_));
        // A switch waits for the writes in flight, so they may finish during its hold.
        let is_awaited = request.is_held && service.write_gate.region() == Some(permit.backend());
        match rule.treatment(request.now, planned) {
            _ if !(permit.info.is_read() || is_awaited || request.may_use(permit.backend())) => {
                false
            }
            _ if rule.shadow || permit.is_trial() => true,
            Treatment::Pass => true,
            Treatment::Share(share, reason) => request
                .beyond_share(&permit.shard, &rule, (share, reason))
                .is_none(),
            Treatment::Trial(..) | Treatment::Refuse(_) => false,
        }
    }

    /// Checks whether an operator has forced the backend's breaker open, or the backend has lost the
    /// writes, after this request was admitted. If so, returns the rejection for the request, which is
    /// still waiting for the backend.
    pub fn forced_open(&self, service: &Service, permit: &Permit) -> Option<Rejected> {
        let rule = permit.shard.shared.stance.load();
        let now = self.now();
        let gate = &service.write_gate;
        let has_writes = gate.closed_until().is_none() && gate.region() == Some(permit.backend());
        let (reason, retry_after) = match rule.treatment(now, false) {
            Treatment::Refuse(reason @ RejectionReason::Override) => {
                (reason, rule.retry_after(reason, now, dice::uniform()))
            }
            _ if permit.write.is_some() && !has_writes => (
                RejectionReason::WriteRegion,
                retry_after::soon(dice::uniform()),
            ),
            _ => return None,
        };
        let backend = service
            .regions
            .iter()
            .find(|backend| backend.index == permit.backend())?;
        Some(Rejected {
            reason,
            retry_after,
            version: rule.version,
            backend: backend.name.clone(),
        })
    }
}

impl Admission<'_> {
    /// Admits a retry to a region other than the one that failed. The new region must have no known
    /// problems and, if there is a failover plan, spare capacity in that plan. Among standby
    /// regions, the less loaded ones are preferred.
    fn elsewhere(
        &self,
        failed: usize,
        refused: &[BackendIndex],
        service: &Service,
    ) -> Option<Permit> {
        let is_out = |at: usize| {
            at == failed || refused.contains(&self.regions[at].index) || self.avoids(at)
        };
        let may_move = self.may_leave(&self.regions[failed]);
        let (bands, planned) = match self.course {
            Strategy::InOrder(_) if !may_move => return None,
            Strategy::InOrder(order) => {
                let others = order.iter().filter(|at| !is_out(**at));
                let best = others.clone().min_by_key(|at| self.is_busier(**at))?;
                let mut others = std::iter::once(best).chain(others.filter(|at| *at != best));
                return others.find_map(|at| self.ask(&self.regions[*at], false).ok());
            }
            Strategy::Planned(bands) => (bands, true),
            Strategy::Stale { bands, .. } => (bands, false),
        };
        let position = self.position(service);
        // If the failover plan sends no traffic to the failed region, that region's breaker is
        // open, and the request only went there to test for recovery. Retry such a request in the
        // region where the plan would normally have sent it.
        let was_trial = bands.regions()[failed].share <= 0.0;
        let home = bands.position(position).map(|placed| placed.region);
        if let Some(home) = home.filter(|home| may_move && was_trial && !is_out(*home))
            && let Ok(permit) = self.ask(&self.regions[home], planned)
        {
            return Some(permit);
        }
        let placed = AssignedRegion {
            region: failed,
            within: position,
        };
        let refused_by = |at: usize| {
            if is_out(at) {
                1.0
            } else {
                self.refused_share(at, planned)
            }
        };
        let other = self
            .alternate(bands, placed, refused_by)
            .filter(|_| may_move)?;
        self.ask(&self.regions[other], planned).ok()
    }
}
