//! Checks one request against a backend's admission rule and concurrency limits, and produces a
//! permit or a rejection.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use fleet_rules::{
    breaker::Version,
    rules::{Exception, Mechanism},
    shed::ShedKey,
    steering::Fault,
    time::Timestamp,
};

use super::{CoreGate, LEFT_OVER, MakeRoom};
use crate::admit::{
    backend::{Backend, BackendIndex, Shard},
    counts::{diversion::DiversionReason, recorder::Tally},
    latency::long_polls::Handling,
    lease::Lease,
    permit::{Admitted, Permit},
    rejection::{Denied, Rejected, RejectionReason},
    routing::{RegionRouting, Strategy},
    rule::{AdmissionRule, Treatment},
    service::{RequestInfo, Service, ServiceShard, WriteInFlight},
    shed_order::ByPriority,
};

/// Everything that is needed to decide whether one request is admitted, and to which region.
pub(in crate::admit) struct Admission<'a> {
    pub(in crate::admit) gate: &'a CoreGate,
    pub(in crate::admit) service: &'a Service,
    /// The backends that the request may use. This field and the next four are those of
    /// [`UsableRegions`](crate::admit::usable::UsableRegions).
    pub(in crate::admit) regions: &'a [Arc<Backend>],
    pub(in crate::admit) course: &'a Strategy,
    pub(in crate::admit) left: Option<usize>,
    pub(in crate::admit) is_held: bool,
    pub(in crate::admit) write: Option<WriteInFlight>,
    pub(in crate::admit) served: &'a Arc<ServiceShard>,
    pub(in crate::admit) routing: &'a RegionRouting,
    pub(in crate::admit) info: &'a RequestInfo,
    pub(in crate::admit) started: Instant,
    pub(in crate::admit) now: Timestamp,
    /// The backend in whose queue the request has waited, if any. At that backend, the request
    /// takes precedence over new arrivals, and is not counted as demand a second time.
    pub(in crate::admit) waited_for: Option<BackendIndex>,
    /// Whether the queued request may take a free concurrency slot. If this agent's share of the
    /// concurrency limit is less than one request, only a randomly drawn fraction of requests may
    /// do so.
    pub(in crate::admit) is_drawn: bool,
    /// The time remaining until the client's deadline, if known.
    pub(in crate::admit) time_left: Option<Duration>,
    pub(in crate::admit) make_room: MakeRoom<'a>,
}

/// The details of why one backend did not admit a request.
#[derive(Clone, Copy)]
pub(in crate::admit) struct Refused {
    pub(in crate::admit) reason: RejectionReason,
    /// A number in `[0, 1)` that is used to choose an alternative region for the rejected request.
    /// It is the request's relative position within the share of traffic that the backend rejects.
    /// `None` means that the backend rejects all requests.
    pub(in crate::admit) among: Option<f64>,
    retry_after: Duration,
    version: Version,
}

impl Admission<'_> {
    /// Tries to admit the request to a region, choosing by the failover plan if there is one and by
    /// the POP's order of preference if not.
    pub(in crate::admit) fn route(&self) -> Result<Permit, Denied> {
        let service = self.service;
        if self.regions.is_empty() {
            return Err(self.without_region());
        }
        // The strategies test only the regions that the POP prefers, and a write region need not be one.
        if let Some(at) = self.left.filter(|at| *at > 0)
            && let Some(trial) = self.claim_trial_among(&self.regions[at..=at])
        {
            return Ok(trial);
        }
        match self.course {
            Strategy::InOrder(order) => self.in_order(order),
            Strategy::Planned(bands) => self.planned(bands, service),
            Strategy::Stale { home, bands } => self.stale(*home, bands, service),
        }
    }

    /// Admits the request to a region, or counts its rejection for the service.
    pub(super) fn admit(&self) -> Result<Permit, Denied> {
        self.route().inspect_err(|denied| match denied {
            // The request may still wait in the queue, so it does not count as rejected yet.
            Denied::Full(_) => {}
            Denied::Shed(_) => {
                self.served.count_fate(Tally::Refused, self.info.priority);
                self.served.counts.count(Tally::Shed);
            }
            Denied::OverQuota(_) | Denied::Refused(_) | Denied::NoRegion => {
                self.served.count_fate(Tally::Refused, self.info.priority);
            }
        })
    }

    /// Returns whether the request may use the backend `index`.
    pub(in crate::admit) fn may_use(&self, index: BackendIndex) -> bool {
        self.regions.iter().any(|region| region.index == index)
    }

    pub(in crate::admit) fn count_demand(&self, shard: &Shard) {
        shard.recorder.count(Tally::Demand);
        if self.info.is_read() {
            shard.recorder.count(Tally::IdempotentDemand);
        }
    }

    /// Tries to admit the request to one backend. `planned` means that an up-to-date failover plan
    /// sends the request there.
    pub(in crate::admit) fn ask(
        &self,
        backend: &Backend,
        planned: bool,
    ) -> Result<Permit, Refused> {
        let shard = &backend.shards[self.gate.core];
        if self.waited_for.is_none() {
            self.count_demand(shard);
            shard.recorder.count(Tally::wanted(self.info.priority));
        }
        // Read the count of breaker openings (`shuts`) before the admission rule. If the breaker
        // opens between the two reads, the request then counts as sent before the opening, and its
        // outcome is ignored.
        let shuts = shard.shared.shuts.load(Relaxed);
        let rule = shard.shared.stance.load();
        let mut asked = self.take(shard, &rule, planned);
        if rule.shadow
            && asked
                .as_ref()
                .is_err_and(|(why, _)| *why != RejectionReason::Limit)
        {
            shard.recorder.count(Tally::Shadowed);
            self.served.counts.count(Tally::Shadowed);
            asked = self.pass(shard);
        }
        match asked {
            Ok(trial) => Ok(self.permit(shard, &rule, shuts, trial)),
            Err((reason, among)) => {
                let refused = self.refused(&rule, reason, among);
                if self.waited_for.is_none() && !refused.may_wait(backend) {
                    shard.recorder.count(Tally::of_refusal(reason));
                }
                Err(refused)
            }
        }
    }

    /// Applies the backend's admission rule to the request, and takes a concurrency slot. If the
    /// breaker is half-open, also claims a lease, which is permission to send one trial request. On
    /// failure, returns the rejection reason.
    pub(super) fn take(
        &self,
        shard: &Shard,
        rule: &AdmissionRule,
        planned: bool,
    ) -> Result<Option<Arc<Lease>>, (RejectionReason, Option<f64>)> {
        let treatment = if shard.shared.learned_slots.replaces_throttle.load(Relaxed)
            && Exception::ReplacedByLimit.decides()
        {
            rule.treatment_without_throttle(self.now, planned)
        } else {
            rule.treatment(self.now, planned)
        };
        if !matches!(treatment, Treatment::Refuse(_) | Treatment::Trial(..)) {
            self.apply_cap(shard)?;
        }
        match treatment {
            Treatment::Refuse(reason) => Err((reason, None)),
            Treatment::Trial(leases, reason) => {
                let lease = self.claim(shard, leases, reason);
                lease.map(Some).map_err(|reason| (reason, None))
            }
            // The backend admits only a share of requests. A request that waited in the queue was
            // within that share when it arrived, so do not check it again.
            Treatment::Share(..) if self.has_waited(shard) => self.pass(shard),
            Treatment::Share(share, reason) => {
                match self.beyond_share(shard, rule, (share, reason)) {
                    None => self.pass(shard),
                    among => Err((reason, among)),
                }
            }
            Treatment::Pass => self.pass(shard),
        }
    }

    /// Rejects the request if its client or route is capped and has no slot for it.
    fn apply_cap(&self, shard: &Shard) -> Result<(), (RejectionReason, Option<f64>)> {
        let cap = &shard.shared.cap;
        let Some(share) = cap.share_for(self.info) else {
            return Ok(());
        };
        cap.arrivals.fetch_add(1, Relaxed);
        if self.gate.roll() < share {
            Ok(())
        } else {
            Err((RejectionReason::Throttle, Some(self.gate.roll())))
        }
    }

    fn pass(&self, shard: &Shard) -> Result<Option<Arc<Lease>>, (RejectionReason, Option<f64>)> {
        let is_full = if self.has_waited(shard) {
            !self.is_drawn || shard.shared.learned_slots.free() == 0
        } else {
            shard.shared.is_at_limit()
        };
        if is_full && shard.shared.handling(&self.info.kind).takes_slot() {
            shard.shared.queue.note_wanted();
            return Err((RejectionReason::Throttle, None));
        }
        if self.enter(shard) {
            Ok(None)
        } else {
            Err((RejectionReason::Limit, None))
        }
    }

    fn has_waited(&self, shard: &Shard) -> bool {
        self.waited_for == Some(shard.shared.index)
    }

    fn enter(&self, shard: &Shard) -> bool {
        if shard.shared.addresses.is_empty() {
            return false;
        }
        // Decide whether this request may disconnect a stalled client to take over that client's
        // concurrency slot. If queueing is enabled, the request must have waited in the queue
        // first.
        let waited = self.has_waited(shard);
        let may_evict = || waited || !shard.shared.queue.is_on();
        shard.enter(waited)
            || (may_evict() && (self.make_room)(shard.shared.index) && shard.enter(waited))
    }

    pub(in crate::admit) fn claim(
        &self,
        shard: &Shard,
        leases: &[Arc<Lease>],
        reason: RejectionReason,
    ) -> Result<Arc<Lease>, RejectionReason> {
        let now = self.now;
        let is_read = self.info.is_read();
        // Before taking a concurrency slot, check that a lease (permission to send a trial request)
        // is available, so that no stalled client is disconnected for a request that cannot be
        // sent.
        let mut free = leases.iter().filter(|lease| lease.is_for(now, is_read));
        if !free.any(|lease| now + LEFT_OVER >= lease.claim_until || !self.is_hasty(shard)) {
            return Err(reason);
        }
        if !self.enter(shard) {
            return Err(RejectionReason::Limit);
        }
        let claimed = leases.iter().find(|lease| lease.claim(now, is_read));
        if claimed.is_none() {
            shard.leave();
        }
        claimed.cloned().ok_or(reason)
    }

    /// Returns whether the request is useless for testing whether the backend has recovered,
    /// because it is a long poll, its client will give up before a normal response, or no request
    /// like it has succeeded.
    fn is_hasty(&self, shard: &Shard) -> bool {
        let too_short = |left| shard.is_too_short(&self.info.kind, left);
        self.time_left.and_then(too_short) == Some(true)
            || shard.shared.handling(&self.info.kind) != Handling::Ordinary
            || shard.shared.served.load().lock().is_odd(&self.info.kind)
    }

    /// Returns the request's position, from 0 to 1, among all of the service's requests. When load
    /// is shed, requests with the highest positions are rejected first.
    pub(in crate::admit) fn position(&self, service: &Service) -> f64 {
        let position = self.hash_position(service.salt, &self.served.shed_positions);
        self.routing.mix.position(self.info.priority, position)
    }

    /// Returns the number from 0 to 1 that decides whether this backend admits the request while
    /// shedding load. If the backend admits a share of 0.7, for example, requests with a number
    /// below 0.7 are admitted.
    pub(in crate::admit) fn rank(&self, shard: &Shard, rule: &AdmissionRule) -> f64 {
        let position = self.hash_position(shard.shared.salt, &shard.shed_positions);
        rule.mix.position(self.info.priority, position)
    }

    /// Returns the request's hash position, from 0 to 1, among the requests of the same priority.
    /// Requests with a higher position are rejected first when load is shed.
    fn hash_position(&self, salt: ShedKey, shed_positions: &ByPriority) -> f64 {
        let priority = self.info.priority;
        let next = || shed_positions.next(self.info.priority);
        let key = self.info.key;
        let hour = self.gate.hour();
        let position = key.map_or_else(next, |key| key.position(salt, hour));
        let heavy = self
            .served
            .clients
            .heavy()
            .filter(|_| Mechanism::HeavyClients.is_on());
        heavy.map_or(position, |heavy| {
            heavy.position((priority, key), position, next)
        })
    }

    pub(in crate::admit) fn refused(
        &self,
        rule: &AdmissionRule,
        reason: RejectionReason,
        among: Option<f64>,
    ) -> Refused {
        Refused {
            reason,
            among,
            retry_after: rule.retry_after(reason, self.now, self.gate.roll()),
            version: rule.version,
        }
    }

    pub(in crate::admit) fn permit(
        &self,
        shard: &Arc<Shard>,
        rule: &AdmissionRule,
        shuts: u32,
        trial: Option<Arc<Lease>>,
    ) -> Permit {
        let is_capped = shard.shared.cap.share_for(self.info).is_some();
        let handling = match shard.shared.handling(&self.info.kind) {
            Handling::LongPoll | Handling::TrackedPoll if is_capped => Handling::ExcessPoll,
            handling => handling,
        };
        let waits = handling == Handling::Ordinary;
        let takes_slot = handling.takes_slot();
        if waits {
            shard.start_wait(self.now);
        }
        if takes_slot {
            shard.take_learned_slot(self.info.priority, self.now);
        }
        for kind in self.info.kind.kinds() {
            shard.shared.moved.sent(kind, self.now);
        }
        let permit = Permit(Box::new(Admitted {
            waits: waits.into(),
            handling,
            waiting_poll: shard.shared.long_polls.begin(handling, self.info.priority),
            slot_taken_at: takes_slot.then_some(self.now).into(),
            tracked: None.into(),
            endpoint_slot: None.into(),
            queued: Duration::ZERO,
            shard: shard.clone(),
            served: self.served.clone(),
            started: self.started,
            admitted: self.now,
            waited: Default::default(),
            untimed: false,
            has_header: false,
            latency: None,
            connecting: Duration::ZERO,
            delay: Duration::ZERO,
            trial,
            version: rule.version,
            shuts,
            fault: self.fault(shard),
            moved_from: None,
            failed_at: Default::default(),
            sending: Default::default(),
            route: Default::default(),
            finished: false,
            tentative: false,
            counted: false,
            write: (self.write.as_ref()).map(|_| WriteInFlight::begin(self.served)),
            info: *self.info,
        }));
        if is_capped {
            permit.track();
        }
        permit
    }

    /// Returns the fault (a deliberate failure or delay) that a running failover drill injects into
    /// this request at this backend, if any.
    fn fault(&self, shard: &Shard) -> Option<Fault> {
        let drill = self.routing.drill.as_ref()?;
        let runs = drill.backend == shard.shared.index && self.now < drill.until;
        let hit = runs && self.served.drilled.next() < drill.share;
        if hit {
            self.served.counts.count(Tally::Drilled);
        }
        hit.then_some(drill.fault)
    }

    /// Converts a backend's rejection into `Denied::Full` if the request may queue, and otherwise
    /// into `Denied::Refused`.
    pub(in crate::admit) fn denied(&self, backend: &Backend, refused: Refused) -> Denied {
        if refused.may_wait(backend) || (backend.is_shut() && self.awaited_instead().is_some()) {
            Denied::Full(refusal(backend, refused))
        } else {
            Denied::Refused(refusal(backend, refused))
        }
    }
}

impl Refused {
    /// Returns the reason under which the request is counted if it moves or is rejected.
    pub(super) fn cause(&self, backend: &Backend) -> DiversionReason {
        DiversionReason::of_refusal(self.reason, self.may_wait(backend), &backend.shared)
    }

    /// Returns whether the request was rejected only by a concurrency limit for which queueing is
    /// enabled.
    fn may_wait(&self, backend: &Backend) -> bool {
        match self.reason {
            RejectionReason::Limit => backend.shared.queue.is_on(),
            RejectionReason::Throttle => self.among.is_none(),
            _ => false,
        }
    }
}

pub(in crate::admit) fn refusal(backend: &Backend, refused: Refused) -> Rejected {
    Rejected {
        reason: refused.reason,
        retry_after: refused.retry_after,
        version: refused.version,
        backend: backend.name.clone(),
    }
}
