//! The gate that every request passes: which region takes it now, if any?
//!
//! Nothing here waits or locks, and only an admitted request's permit is allocated. The answer
//! comes from the service's [`RegionRouting`] and the backends' admission rules, which the control side
//! computes and swaps in as a whole; requests only read them, count, and claim trial leases by
//! compare-exchange.

mod admission;
mod readmit;
mod regions;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use breaker_core::{admission::retry_after, time::Timestamp};

pub(super) use self::admission::{Admission, Refused, refusal};
use crate::{
    admit::{
        backend::BackendIndex,
        counts::recorder::Tally,
        permit::Permit,
        refusal::{Denied, OverQuota},
        routing::RegionRouting,
        service::{RequestInfo, Service},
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
        let routing = service.way.load();
        let request = Admission {
            make_room,
            time_left,
            ..self.asking(service, &routing, info, started)
        };
        request.admit(service)
    }

    pub(super) fn asking<'a>(
        &'a self,
        service: &'a Service,
        routing: &'a RegionRouting,
        info: &'a RequestInfo,
        started: Instant,
    ) -> Admission<'a> {
        Admission {
            gate: self,
            regions: &service.regions,
            served: &service.shards[self.core],
            routing,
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
