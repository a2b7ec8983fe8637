//! The admission gate, which decides for every request which region gets it, if any.
//!
//! Nothing here waits or takes a lock, and the only allocation is the permit of an admitted
//! request. The decision comes from the service's [`RegionRouting`] and the backends' admission
//! rules, which the background task computes and swaps in atomically. Requests only read those,
//! update counters, and claim trial leases by compare-exchange.

mod admission;
mod readmit;
mod regions;
mod shares;
mod write_region;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use fleet_rules::{admission::retry_after, rules::Mechanism, shed::ShedKey, time::Timestamp};

pub(super) use self::admission::{Admission, Refused, refusal};
use crate::{
    admit::{
        backend::BackendIndex,
        counts::recorder::Tally,
        permit::Permit,
        rejection::{Denied, OverQuota},
        routing::RegionRouting,
        service::{RequestInfo, Service},
        snapshot::Snapshot,
    },
    chain::groups::{Group, GroupSecret},
    clock::{self, Clock},
    dice::{Dice, unit},
    extension::{Extension, ExtensionSlot},
};

/// The final period of a trial lease, in which even a request with a very short deadline may claim
/// the lease. A trial lease is permission to send one test request to a recovering backend.
///
/// Requests with short deadlines make poor trials, so other requests get the first chance. If such
/// a request succeeds, the trial counts as a success. If it misses its deadline, the lease is
/// returned without counting a failure.
const LEFT_OVER: Duration = Duration::from_millis(100);

/// The admission gate of one CPU core, which decides whether each request is admitted and to which
/// region. Clones are cheap and share the core's counters.
#[derive(Debug, Clone)]
pub struct CoreGate {
    core: usize,
    table: Arc<ArcSwap<Snapshot>>,
    clock: Clock,
    /// The Unix time in hours. The hour is mixed into the hash that ranks users for load shedding,
    /// so that the same users are not always rejected first.
    hour: Arc<AtomicU64>,
    group_secret: Arc<GroupSecret>,
    /// The random number generator that adds jitter to Retry-After.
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
            group_secret: Arc::new(GroupSecret::random()),
            dice: Arc::new(Dice::new()),
            extension,
        }
    }

    /// Makes the gate use the secret that the agent's other gates use.
    pub(crate) fn with_group_secret(self, group_secret: Arc<GroupSecret>) -> Self {
        Self {
            group_secret,
            ..self
        }
    }

    /// Returns the group that stands for `key` in `baggage` during this hour.
    pub(crate) fn group_of(&self, key: ShedKey) -> Group {
        self.group_secret.group(key, self.hour())
    }

    /// Registers the hooks through which a proxy adds its own settings and state to the backends.
    /// See [`Control::extend`](crate::fleet::control::Control::extend).
    pub fn extend(&self, extension: &'static dyn Extension) {
        self.extension.fill(extension, &self.table);
    }

    /// Returns the active configuration. A request loads the snapshot once and uses it until it
    /// finishes.
    pub fn snapshot(&self) -> Arc<Snapshot> {
        self.table.load_full()
    }

    /// Returns whether `known` is still the active configuration. This is cheaper than
    /// [`Self::snapshot`], whose reference counting slows down other cores.
    pub fn is_current(&self, known: &Arc<Snapshot>) -> bool {
        Arc::ptr_eq(&self.table.load(), known)
    }

    /// Returns this core's index, starting at 0.
    pub fn core(&self) -> usize {
        self.core
    }

    /// Returns the current time on the agent's clock.
    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Admits one request to a region of `service`.
    ///
    /// # Errors
    /// Fails if the request exceeds its quota or no region accepts it.
    pub fn admit(
        &self,
        service: &Service,
        info: &RequestInfo,
        make_room: MakeRoom<'_>,
    ) -> Result<Permit, Denied> {
        self.admit_at(service, info, clock::instant(), make_room)
    }

    /// Admits one request to a region of `service`, like [`admit`](Self::admit), but uses `started`
    /// as the current time instead of reading the clock.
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

    /// Admits a request that has already been charged to its quota. `time_left` is the time until
    /// the client's deadline, if known.
    pub fn admit_paid(
        &self,
        service: &Service,
        info: &RequestInfo,
        (started, time_left): (Instant, Option<Duration>),
        make_room: MakeRoom<'_>,
    ) -> Result<Permit, Denied> {
        let served = &service.shards[self.core];
        served.counts.count(Tally::wanted(info.priority));
        served.clients.count(info.priority, info.key);
        let routing = service.way.load();
        let request = Admission {
            make_room,
            time_left,
            ..self.admission_request(service, &routing, info, started)
        };
        request.admit()
    }

    pub(super) fn admission_request<'a>(
        &'a self,
        service: &'a Service,
        routing: &'a RegionRouting,
        info: &'a RequestInfo,
        started: Instant,
    ) -> Admission<'a> {
        self.admission_among(service, routing, info, started, false)
    }

    /// Prepares the admission of a request. `is_unreachable` says that the request could not connect
    /// to its region.
    #[inline]
    fn admission_among<'a>(
        &'a self,
        service: &'a Service,
        routing: &'a RegionRouting,
        info: &'a RequestInfo,
        started: Instant,
        is_unreachable: bool,
    ) -> Admission<'a> {
        let usable = service.usable_regions(self.core, routing, info, is_unreachable);
        Admission {
            gate: self,
            service,
            regions: usable.regions,
            course: usable.course,
            left: usable.left,
            is_held: usable.is_held,
            write: usable.write,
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

    /// Charges a request to its service's quota. If the quota is exhausted, counts the rejection
    /// and returns an error.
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
        if taken.is_err() && !Mechanism::Quota.decides() {
            return Ok(());
        }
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

    /// Returns a uniformly distributed random number in `[0, 1)`.
    pub(super) fn roll(&self) -> f64 {
        unit(self.dice.roll())
    }
}

/// A callback that tries to free a concurrency slot at the given backend by disconnecting a stalled
/// client, and returns whether it succeeded.
pub type MakeRoom<'a> = &'a dyn Fn(BackendIndex) -> bool;
