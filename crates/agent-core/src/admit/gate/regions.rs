//! Picks the region for a request, and an alternative if that region rejects the request or is
//! being avoided. The choice is only among the regions that `admit::usable` allows.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use fleet_rules::{
    admission::retry_after,
    plan::bands::{AssignedRegion, Bands},
    rules::Mechanism,
};

use crate::admit::{
    backend::Backend,
    counts::{diversion::DiversionReason, recorder::Tally},
    gate::{Admission, Refused},
    permit::Permit,
    rejection::{Denied, Shed},
    rule::Treatment,
    service::Service,
};

impl Admission<'_> {
    /// Admits the request to the first region in `order` that accepts it. Heavily loaded standby
    /// regions are moved towards the end of the order, and regions with known problems come last.
    ///
    /// If all regions reject the request, the rejection from `order[0]` is returned, because that
    /// is where this POP's traffic will go once the regions recover.
    pub(in crate::admit) fn in_order(&self, order: &[usize]) -> Result<Permit, Denied> {
        let Some(&home) = order.first() else {
            return Err(Denied::NoRegion);
        };
        if let Some(trial) = self.trial_at_standby(home, order[1..].iter().copied()) {
            return Ok(trial);
        }
        let mut reason = self.reason_to_skip(home);
        // Regions are tried in three passes: normal (0), heavily loaded (1) and avoided (2). Assign
        // each region to a pass up front, stored in two bits per region, because a region's state
        // may change during the loop.
        let turns = order.iter().enumerate().fold(0_u128, |bits, (nth, at)| {
            let turn = match (nth, reason) {
                (0, None) => 0,
                (0, Some(DiversionReason::Loaded)) => 1,
                _ if self.avoids(*at) => 2,
                _ => u128::from(self.is_busier(*at)),
            };
            bits | turn << (nth % 64 * 2)
        });
        let home = &self.regions[home];
        let mut of_home = None;
        for turn in 0..3 {
            let now = |(nth, _): &(usize, &usize)| (turns >> (nth % 64 * 2)) & 3 == turn;
            for (nth, region) in order.iter().enumerate().filter(now) {
                match (self.ask(&self.regions[*region], false), reason) {
                    (Ok(permit), Some(reason)) if nth > 0 => {
                        return Ok(self.moved(home, reason, permit));
                    }
                    (Ok(permit), _) => return Ok(permit),
                    (Err(refused), _) if nth == 0 => {
                        of_home = Some(refused);
                        reason = self.reason_to_leave(home, refused).or(reason);
                        if reason.is_none() {
                            return Err(self.refuse(home, refused));
                        }
                    }
                    (Err(_), _) => {}
                }
            }
        }
        Err(of_home.map_or(Denied::NoRegion, |refused| self.refuse(home, refused)))
    }

    /// Returns why the request should try other regions before the one at index `at`, or `None` if
    /// there is no reason.
    #[inline]
    fn reason_to_skip(&self, at: usize) -> Option<DiversionReason> {
        let shard = &self.regions[at].shards[self.gate.core()];
        let stays = || shard.shared.avoid.stays_if_slow(self.gate.roll());
        let is_allowed = |reason: &DiversionReason| {
            self.may_leave(&self.regions[at]) && !(*reason == DiversionReason::Slow && stays())
        };
        let avoided = || shard.avoided_for(self.info, self.now).find(is_allowed);
        let loaded = || self.is_busier(at).then_some(DiversionReason::Loaded);
        self.avoids(at)
            .then(avoided)
            .flatten()
            .or_else(|| loaded().filter(is_allowed))
    }

    /// Returns the reason for moving a request that `from` has rejected, or `None` if it stays.
    fn reason_to_leave(&self, from: &Backend, refused: Refused) -> Option<DiversionReason> {
        let reason = refused.cause(from);
        let is_overflow = matches!(
            reason,
            DiversionReason::LearnedLimit | DiversionReason::Throttle
        );
        (self.may_leave(from) && (!is_overflow || Mechanism::Overflow.decides())).then_some(reason)
    }

    /// Returns whether the request may go from `from` to another region. SHADOW mode moves nothing.
    pub(in crate::admit) fn may_leave(&self, from: &Backend) -> bool {
        self.regions.len() > 1 && !from.shared.stance.load().shadow
    }

    /// Counts a request that was meant for the backend `from`, but was admitted in another region.
    fn moved(&self, from: &Backend, reason: DiversionReason, mut permit: Permit) -> Permit {
        from.shards[self.gate.core()].count_moved(reason, &mut permit);
        permit
    }

    /// Denies a request that no region accepts, and counts the rejection unless the request may
    /// still wait in the queue.
    fn refuse(&self, backend: &Backend, refused: Refused) -> Denied {
        let denied = self.denied(backend, refused);
        if self.waited_for.is_none() && !matches!(denied, Denied::Full(_)) {
            backend.shards[self.gate.core()].count_refused(refused.cause(backend));
        }
        denied
    }

    /// Returns whether the region at index `at` has known problems, in which case other regions are
    /// tried first.
    pub(in crate::admit) fn avoids(&self, at: usize) -> bool {
        self.regions[at].shards[self.gate.core()].is_avoided(self.info, self.now)
    }

    /// Returns whether the region at index `at` is a standby that is too busy to be tried in its
    /// normal turn. Every region except this POP's first choice is a standby. A standby is too busy
    /// in two cases:
    ///
    /// * It is at its concurrency limit.
    /// * It is under high load, and another standby has both spare capacity and fewer requests in
    ///   flight.
    pub(in crate::admit) fn is_busier(&self, at: usize) -> bool {
        let region = &self.regions[at];
        let mut standbys = self.regions.iter().skip(1);
        let taken = |of: &Backend| {
            f64::from(of.shared.learned_slots.in_flight())
                + of.shared.learned_slots.rejections(self.now)
        };
        let is_idler = |other: &Arc<Backend>| {
            taken(other) < taken(region) && !other.shared.is_at_limit() && !other.is_shut()
        };
        at > 0
            && (region.shared.is_at_limit() || (self.is_loaded(region) && standbys.any(is_idler)))
            && Mechanism::BusyStandby.decides()
    }

    fn is_loaded(&self, region: &Backend) -> bool {
        region.shared.avoid.is_loaded() || region.shared.learned_slots.rejections(self.now) > 0.0
    }

    /// Picks an alternative to the request's planned region, among the regions to which the
    /// failover plan leaves spare capacity (see [`Bands::alternate`]). A heavily loaded standby
    /// region is chosen only if no other region qualifies.
    pub(in crate::admit) fn alternate(
        &self,
        bands: &Bands,
        placed: AssignedRegion,
        refused: impl Fn(usize) -> f64,
    ) -> Option<usize> {
        let first = bands.alternate(placed, &refused)?;
        if !self.is_busier(first) {
            return Some(first);
        }
        let refused = |at| {
            if at != placed.region && self.is_busier(at) {
                1.0
            } else {
                refused(at)
            }
        };
        bands.alternate(placed, refused).or(Some(first))
    }

    /// Routes a request according to an up-to-date failover plan. The request goes to the first of
    /// these that accepts it:
    ///
    /// 1. A region that this POP prefers to the planned one, if that region is HALF_OPEN and
    ///    waiting for a trial request.
    /// 2. The planned region.
    /// 3. Another region with spare capacity.
    pub(in crate::admit) fn planned(
        &self,
        bands: &Bands,
        service: &Service,
    ) -> Result<Permit, Denied> {
        let Some(placed) = bands.position(self.position(service)) else {
            return self.shed(bands, service);
        };
        if let Some(trial) = self.claim_trial_among(&self.regions[..placed.region]) {
            return Ok(trial);
        }
        self.ask_placed(bands, placed, true)
    }

    /// Routes a request when the failover plan (`bands`) is out of date. The request goes to the
    /// region at index `home` if possible. Other regions get no more traffic than the outdated plan
    /// allowed them.
    pub(in crate::admit) fn stale(
        &self,
        home: usize,
        bands: &Bands,
        service: &Service,
    ) -> Result<Permit, Denied> {
        let placed = AssignedRegion {
            region: home,
            within: self.position(service),
        };
        self.ask_placed(bands, placed, false)
    }

    fn ask_placed(
        &self,
        bands: &Bands,
        placed: AssignedRegion,
        planned: bool,
    ) -> Result<Permit, Denied> {
        let backend = &self.regions[placed.region];
        if let Some(reason) = self.reason_to_skip(placed.region)
            && let Some(permit) = self.ask_instead(bands, placed, planned)
        {
            return Ok(self.moved(backend, reason, permit));
        }
        if let Some(trial) =
            self.trial_at_standby(placed.region, placed.region + 1..self.regions.len())
        {
            return Ok(trial);
        }
        let refused = match self.ask(backend, planned) {
            Ok(permit) => return Ok(permit),
            Err(refused) => refused,
        };
        let Some(reason) = self.reason_to_leave(backend, refused) else {
            return Err(self.refuse(backend, refused));
        };
        let placed = AssignedRegion {
            within: refused.among.unwrap_or(placed.within),
            ..placed
        };
        let refused_by = |at: usize| {
            if at == placed.region && refused.among.is_none() {
                1.0
            } else {
                self.refused_share(at, planned)
            }
        };
        let other = self.alternate(bands, placed, refused_by);
        match other.map(|at| self.ask(&self.regions[at], planned)) {
            Some(Ok(permit)) => Ok(self.moved(backend, reason, permit)),
            Some(Err(_)) => Err(self.refuse(backend, refused)),
            // Before rejecting the request, offer it to the less preferred regions as a trial that
            // tests their recovery. A region with a half-open breaker gets no other traffic, so
            // without such trials its breaker could never close.
            None => {
                let trial = self.claim_trial_among(&self.regions[placed.region + 1..]);
                let trial = trial.map(|trial| self.moved(backend, reason, trial));
                trial.ok_or_else(|| self.refuse(backend, refused))
            }
        }
    }

    /// Returns the share of requests that the region at index `at` currently rejects.
    pub(in crate::admit) fn refused_share(&self, at: usize, planned: bool) -> f64 {
        let rule = self.regions[at].shared.stance.load();
        1.0 - rule.share(self.now, planned)
    }

    /// Tries to admit the request to an alternative region that has no known problems, and that has
    /// spare capacity according to the failover plan.
    fn ask_instead(&self, bands: &Bands, placed: AssignedRegion, planned: bool) -> Option<Permit> {
        let refused_by = |at: usize| {
            if at == placed.region || self.avoids(at) {
                1.0
            } else {
                self.refused_share(at, planned)
            }
        };
        let other = self.alternate(bands, placed, refused_by)?;
        let is_better = self.avoids(placed.region) || !self.is_busier(other);
        is_better.then(|| self.ask(&self.regions[other], planned).ok())?
    }

    /// Handles a request for which the failover plan has no capacity. The request is rejected,
    /// unless a half-open region can use it as a trial request.
    fn shed(&self, bands: &Bands, service: &Service) -> Result<Permit, Denied> {
        let Some(home) = self.regions.first() else {
            return Err(Denied::NoRegion);
        };
        let rule = home.shared.stance.load();
        // SHADOW mode ignores the plan, but not an operator's drain.
        let mut regions = self.regions.iter();
        if rule.shadow
            && let Some(first) =
                regions.find(|one| self.regions.len() == 1 || !one.shared.departure.is_drained())
        {
            self.served.counts.count(Tally::Shadowed);
            let asked = self.ask(first, true);
            return asked.map_err(|refused| self.refuse(first, refused));
        }
        if let Some(trial) = self.claim_trial_among(self.regions) {
            return Ok(trial);
        }
        let shed = bands.shed();
        match rule.treatment(self.now, true) {
            // No region admits any requests, so report why this POP's first-choice region rejects
            // them.
            Treatment::Refuse(reason) | Treatment::Trial(_, reason) if shed >= 1.0 => {
                let shard = &home.shards[self.gate.core()];
                if self.waited_for.is_none() {
                    shard.recorder.count(Tally::of_refusal(reason));
                }
                Err(self.denied(home, self.refused(&rule, reason, None)))
            }
            _ if !Mechanism::PlanShedding.decides() => self
                .ask(home, true)
                .map_err(|refused| self.refuse(home, refused)),
            _ => Err(Denied::Shed(Shed {
                retry_after: retry_after::without_room(shed, self.gate.roll()),
                version: self.routing.version,
                service: service.name.clone(),
            })),
        }
    }

    /// Sends the request as a trial to a half-open standby, if the region at index `at` fails many
    /// requests. That region's breaker stays closed until a standby can take over.
    #[inline]
    fn trial_at_standby(&self, at: usize, standbys: impl Iterator<Item = usize>) -> Option<Permit> {
        let from = &self.regions[at];
        let reason = DiversionReason::AfterFailure;
        let may_move = from.shared.avoid.needs_standby.load(Relaxed)
            && !from.shared.needs_approval.load(Relaxed)
            && self.may_leave(from)
            && Mechanism::StandbyTrial.is_on();
        may_move.then_some(())?;
        let trial = standbys
            .filter(|at| !self.regions[*at].shared.departure.is_drained())
            .find_map(|at| self.claim_trial_among(&self.regions[at..=at]))?;
        Mechanism::StandbyTrial.count();
        Some(self.moved(from, reason, trial))
    }

    /// Tries to send the request to one of the given regions whose breaker is HALF_OPEN, as a trial
    /// that tests whether the region has recovered.
    pub(super) fn claim_trial_among(&self, regions: &[Arc<Backend>]) -> Option<Permit> {
        regions.iter().find_map(|backend| {
            let shard = &backend.shards[self.gate.core()];
            self.count_demand(shard);
            let shuts = shard.shared.shuts.load(Relaxed);
            let rule = shard.shared.stance.load();
            match rule.treatment(self.now, true) {
                Treatment::Trial(leases, reason) if !rule.shadow => {
                    let lease = self.claim(shard, leases, reason).ok()?;
                    Some(self.permit(shard, &rule, shuts, Some(lease)))
                }
                _ => None,
            }
        })
    }
}
