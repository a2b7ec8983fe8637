//! The gate that every request passes: which region takes it now, if any?
//!
//! Nothing here waits or locks, and only an admitted request's permit is allocated. The answer
//! comes from the service's [`RegionRouting`] and the backends' [`AdmissionRule`]s, which the control side
//! computes and swaps in as a whole; requests only read them, count, and claim trial leases by
//! compare-exchange.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use breaker_core::{
    admission::retry_after, breaker::Version, shed::ShedKey, steering::Fault, time::Timestamp,
};

use crate::{
    admit::{
        backend::{Backend, BackendIndex, Shard},
        lease::Lease,
        permit::{Admitted, Permit},
        recorder::Tally,
        refusal::{Denied, OverQuota, Refusal, RefusalReason},
        routing::{RegionRouting, Strategy},
        rule::{AdmissionRule, Answer},
        service::{RequestInfo, Service, ServiceShard},
        shed_order::ByPriority,
        snapshot::Snapshot,
    },
    clock::{self, Clock},
    dice::{Dice, unit},
    extension::{Extension, ExtensionSlot},
};

/// A call whose deadline is too short gets a trial lease only this soon before it lapses, when
/// no other call wanted it. Its success still counts, and its deadline only returns the lease.
const LEFT_OVER: Duration = Duration::from_millis(100);

/// The gate of one core. Clones are cheap and share the core's counts.
#[derive(Debug, Clone)]
pub struct CoreGate {
    core: usize,
    table: Arc<ArcSwap<Snapshot>>,
    clock: Clock,
    /// Unix time in hours: shed keys change places with it.
    hour: Arc<AtomicU64>,
    /// Spreads Retry-After.
    dice: Arc<Dice>,
    extension: ExtensionSlot,
}

impl CoreGate {
    pub fn new(
        core: usize,
        table: Arc<ArcSwap<Snapshot>>,
        clock: Clock,
        hour: Arc<AtomicU64>,
        extension: ExtensionSlot,
    ) -> Self {
        Self {
            core,
            table,
            clock,
            hour,
            dice: Arc::new(Dice::new()),
            extension,
        }
    }

    /// See [`Control::extend`](crate::fleet::control::Control::extend).
    pub fn extend(&self, extension: &'static dyn Extension) {
        self.extension.fill(extension, &self.table);
    }

    /// The configuration in force. A request takes it once and routes by it to
    /// its end.
    pub fn snapshot(&self) -> Arc<Snapshot> {
        self.table.load_full()
    }

    /// Whether this is still the configuration in force. Cheaper than [`Self::snapshot`], whose
    /// reference count slows down other cores.
    pub fn is_current(&self, known: &Arc<Snapshot>) -> bool {
        Arc::ptr_eq(&self.table.load(), known)
    }

    /// Which core this is, from 0.
    pub fn core(&self) -> usize {
        self.core
    }

    /// The agent's clock.
    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Asks to send one request to a region of `service`.
    ///
    /// # Errors
    /// When none takes it.
    pub fn admit(
        &self,
        service: &Service,
        info: &RequestInfo,
        make_room: MakeRoom<'_>,
    ) -> Result<Permit, Denied> {
        self.admit_at(service, info, clock::instant(), make_room)
    }

    /// [`admit`](Self::admit), at this moment.
    pub fn admit_at(
        &self,
        service: &Service,
        info: &RequestInfo,
        started: Instant,
        make_room: MakeRoom<'_>,
    ) -> Result<Permit, Denied> {
        self.pay_quota(service, info, started)?;
        self.admit_paid(service, info, (started, None), make_room)
    }

    /// The same once its quota is paid, for a caller whose deadline leaves so much time.
    pub fn admit_paid(
        &self,
        service: &Service,
        info: &RequestInfo,
        (started, time_left): (Instant, Option<Duration>),
        make_room: MakeRoom<'_>,
    ) -> Result<Permit, Denied> {
        let served = &service.shards[self.core];
        served.counts.count(Tally::wanted(info.priority));
        served.callers.count(info.priority, info.key);
        let way = service.way.load();
        let request = Admission {
            make_room,
            time_left,
            ..self.asking(service, &way, info, started)
        };
        request.admit(service)
    }

    pub(super) fn asking<'a>(
        &'a self,
        service: &'a Service,
        way: &'a RegionRouting,
        info: &'a RequestInfo,
        started: Instant,
    ) -> Admission<'a> {
        Admission {
            gate: self,
            regions: &service.regions,
            served: &service.shards[self.core],
            way,
            info,
            started,
            now: self.clock.at(started),
            waited_for: None,
            is_drawn: false,
            time_left: None,
            make_room: &|_| false,
        }
    }

    /// Takes a request out of its service's quota, or counts its refusal.
    #[inline]
    pub fn pay_quota(
        &self,
        service: &Service,
        info: &RequestInfo,
        started: Instant,
    ) -> Result<(), Denied> {
        let Some(quota) = &service.quota else {
            return Ok(());
        };
        let taken = quota.take(info.caller, self.clock.nanos_at(started));
        taken.map_err(|wait| {
            service.shards[self.core].counts.count(Tally::OverQuota);
            Denied::OverQuota(OverQuota {
                retry_after: wait + retry_after::soon(self.roll()),
                rate: quota.settings().rate,
                service: service.name.clone(),
            })
        })
    }

    pub(super) fn hour(&self) -> u64 {
        self.hour.load(Relaxed)
    }

    /// Uniform in [0, 1).
    pub(super) fn roll(&self) -> f64 {
        unit(self.dice.roll())
    }
}

/// Evicts a stalled client at a backend that is full; returns whether it did.
pub type MakeRoom<'a> = &'a dyn Fn(BackendIndex) -> bool;

/// One request in the gate.
pub(super) struct Admission<'a> {
    pub(super) gate: &'a CoreGate,
    /// Its service's, in order.
    pub(super) regions: &'a [Arc<Backend>],
    pub(super) served: &'a Arc<ServiceShard>,
    pub(super) way: &'a RegionRouting,
    pub(super) info: &'a RequestInfo,
    pub(super) started: Instant,
    pub(super) now: Timestamp,
    /// It has waited in this backend's queue: it goes first there, and is not counted as demand again.
    pub(super) waited_for: Option<BackendIndex>,
    /// It may be sent there although this agent has less than one place.
    pub(super) is_drawn: bool,
    /// Until its caller's deadline.
    pub(super) time_left: Option<Duration>,
    pub(super) make_room: MakeRoom<'a>,
}

/// A backend that refused.
#[derive(Clone, Copy)]
pub(super) struct Refused {
    pub(super) reason: RefusalReason,
    /// The request's position among those refused for the same reason, [0, 1); `None`: all are
    /// refused.
    pub(super) among: Option<f64>,
    retry_after: Duration,
    version: Version,
}

impl Admission<'_> {
    /// Asks the regions that its service's routing has for it.
    pub(super) fn route(&self, service: &Service) -> Result<Permit, Denied> {
        match &self.way.course {
            Strategy::InOrder(order) => self.in_order(order),
            Strategy::Planned(bands) => self.planned(bands, service),
            Strategy::Stale { home, bands } => self.stale(*home, bands, service),
        }
    }

    /// Admits it to a region, or counts its refusal.
    fn admit(&self, service: &Service) -> Result<Permit, Denied> {
        self.route(service).inspect_err(|denied| match denied {
            // It is not refused yet.
            Denied::Full(_) => {}
            Denied::Shed(_) => {
                self.served.counts.count(Tally::Refused);
                self.served.counts.count(Tally::Shed);
            }
            Denied::OverQuota(_) | Denied::Refused(_) | Denied::NoRegion => {
                self.served.counts.count(Tally::Refused);
            }
        })
    }

    pub(super) fn count_demand(&self, shard: &Shard) {
        shard.recorder.count(Tally::Demand);
        if self.info.idempotent {
            shard.recorder.count(Tally::IdempotentDemand);
        }
    }

    /// Tries one backend. `planned`: a fresh plan sends the request there.
    pub(super) fn ask(&self, backend: &Backend, planned: bool) -> Result<Permit, Refused> {
        let shard = &backend.shards[self.gate.core];
        if self.waited_for.is_none() {
            self.count_demand(shard);
            shard.recorder.count(Tally::wanted(self.info.priority));
        }
        // Read before the stance: if the breaker opens in between, this request counts as a
        // straggler.
        let shuts = shard.shared.shuts.load(Relaxed);
        let stance = shard.shared.stance.load();
        let mut asked = self.take(shard, &stance, planned);
        if stance.shadow
            && asked
                .as_ref()
                .is_err_and(|(why, _)| *why != RefusalReason::Limit)
        {
            shard.recorder.count(Tally::Shadowed);
            self.served.counts.count(Tally::Shadowed);
            asked = self.pass(shard);
        }
        match asked {
            Ok(trial) => Ok(self.permit(shard, &stance, shuts, trial)),
            Err((reason, among)) => {
                let turned = self.turned(&stance, reason, among);
                if self.waited_for.is_none() && !turned.may_wait(backend) {
                    shard.recorder.count(Tally::of_refusal(reason));
                }
                Err(turned)
            }
        }
    }

    /// Takes a slot and, if needed, a trial lease; or returns why not.
    fn take(
        &self,
        shard: &Shard,
        stance: &AdmissionRule,
        planned: bool,
    ) -> Result<Option<Arc<Lease>>, (RefusalReason, Option<f64>)> {
        let answer = match shard.shared.places.replaces_throttle.load(Relaxed) {
            true => stance.answer_without_throttle(self.now, planned),
            false => stance.answer(self.now, planned),
        };
        match answer {
            Answer::Refuse(reason) => Err((reason, None)),
            Answer::Trial(leases, reason) => {
                let lease = self.claim(shard, leases, reason);
                lease.map(Some).map_err(|reason| (reason, None))
            }
            // It was within the share when it arrived.
            Answer::Share(..) if self.has_waited(shard) => self.pass(shard),
            Answer::Share(share, reason) => {
                let rank = self.rank(shard, stance);
                match rank < share {
                    true => self.pass(shard),
                    false => Err((reason, Some((rank - share) / (1.0 - share)))),
                }
            }
            Answer::Pass => self.pass(shard),
        }
    }

    fn pass(&self, shard: &Shard) -> Result<Option<Arc<Lease>>, (RefusalReason, Option<f64>)> {
        let is_full = match self.has_waited(shard) {
            true => !self.is_drawn || shard.shared.places.free() == 0,
            false => shard.shared.is_at_limit(),
        };
        if is_full {
            shard.shared.queue.note_wanted();
            return Err((RefusalReason::Throttle, None));
        }
        match self.enter(shard) {
            true => Ok(None),
            false => Err((RefusalReason::Limit, None)),
        }
    }

    fn has_waited(&self, shard: &Shard) -> bool {
        self.waited_for == Some(shard.shared.index)
    }

    fn enter(&self, shard: &Shard) -> bool {
        if shard.shared.addresses.is_empty() {
            return false;
        }
        // With a queue, it waits first; eviction comes after that.
        let waited = self.has_waited(shard);
        let may_evict = || waited || !shard.shared.queue.is_on();
        shard.enter(waited)
            || (may_evict() && (self.make_room)(shard.shared.index) && shard.enter(waited))
    }

    pub(super) fn claim(
        &self,
        shard: &Shard,
        leases: &[Arc<Lease>],
        reason: RefusalReason,
    ) -> Result<Arc<Lease>, RefusalReason> {
        let (now, idempotent) = (self.now, self.info.idempotent);
        // No client is evicted for a request that gets no lease.
        let mut free = leases.iter().filter(|lease| lease.is_for(now, idempotent));
        if !free.any(|lease| now + LEFT_OVER >= lease.claim_until || !self.is_hasty(shard)) {
            return Err(reason);
        }
        if !self.enter(shard) {
            return Err(RefusalReason::Limit);
        }
        let claimed = leases.iter().find(|lease| lease.claim(now, idempotent));
        if claimed.is_none() {
            shard.leave();
        }
        claimed.cloned().ok_or(reason)
    }

    /// Whether its deadline is below the usual latency, so that it would prove nothing.
    fn is_hasty(&self, shard: &Shard) -> bool {
        let too_short = |left| shard.is_too_short(&self.info.kind, left);
        self.time_left.and_then(too_short) == Some(true)
    }

    /// Its position in the service's demand.
    pub(super) fn position(&self, service: &Service) -> f64 {
        let place = self.place(service.salt, &self.served.places);
        self.way.mix.position(self.info.priority, place)
    }

    /// Its position in the backend's demand.
    pub(super) fn rank(&self, shard: &Shard, stance: &AdmissionRule) -> f64 {
        let place = self.place(shard.shared.salt, &shard.places);
        stance.mix.position(self.info.priority, place)
    }

    /// Its place within its priority.
    fn place(&self, salt: ShedKey, places: &ByPriority) -> f64 {
        let (priority, next) = (self.info.priority, || places.next(self.info.priority));
        let (key, hour) = (self.info.key, self.gate.hour());
        let place = key.map_or_else(next, |key| key.place(salt, hour));
        let heavy = self.served.callers.heavy();
        heavy.map_or(place, |heavy| heavy.place((priority, key), place, next))
    }

    pub(super) fn turned(
        &self,
        stance: &AdmissionRule,
        reason: RefusalReason,
        among: Option<f64>,
    ) -> Refused {
        Refused {
            reason,
            among,
            retry_after: stance.retry_after(reason, self.now, self.gate.roll()),
            version: stance.version,
        }
    }

    pub(super) fn permit(
        &self,
        shard: &Arc<Shard>,
        stance: &AdmissionRule,
        shuts: u32,
        trial: Option<Arc<Lease>>,
    ) -> Permit {
        shard.start_wait(self.now);
        shard.take_place(self.info.priority, self.now);
        shard.shared.moved.sent(self.info.kind.url, self.now);
        Permit(Box::new(Admitted {
            waits: true,
            place: Some(self.now).into(),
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
            version: stance.version,
            shuts,
            fault: self.fault(shard),
            moved_from: None,
            failed_at: Default::default(),
            finished: false,
            tentative: false,
            counted: false,
            info: *self.info,
        }))
    }

    /// What a drill does to it at this backend.
    fn fault(&self, shard: &Shard) -> Option<Fault> {
        let drill = self.way.drill.as_ref()?;
        let runs = drill.backend == shard.shared.index && self.now < drill.until;
        let hit = runs && self.served.drilled.next() < drill.share;
        if hit {
            self.served.counts.count(Tally::Drilled);
        }
        hit.then_some(drill.fault)
    }

    /// A backend's refusal, and whether the request may wait.
    pub(super) fn denied(&self, backend: &Backend, turned: Refused) -> Denied {
        match turned.may_wait(backend)
            || (backend.is_shut() && self.awaited_instead(backend, turned.reason).is_some())
        {
            true => Denied::Full(refusal(backend, turned)),
            false => Denied::Refused(refusal(backend, turned)),
        }
    }
}

impl Refused {
    /// Whether the backend only lacks room, and has a queue for that.
    fn may_wait(&self, backend: &Backend) -> bool {
        match self.reason {
            RefusalReason::Limit => backend.shared.queue.is_on(),
            RefusalReason::Throttle => self.among.is_none(),
            _ => false,
        }
    }
}

pub(super) fn refusal(backend: &Backend, turned: Refused) -> Refusal {
    Refusal {
        reason: turned.reason,
        retry_after: turned.retry_after,
        version: turned.version,
        backend: backend.name.clone(),
    }
}
