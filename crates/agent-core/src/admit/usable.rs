//! Applies [`Interchangeable::usable_regions`] to a request. The gate sees only the regions that are
//! returned here, so no move, retry or trial can reach another.

use std::sync::{Arc, LazyLock, atomic::Ordering::SeqCst};

use fleet_rules::moves::{Interchangeable, Usable};

use crate::admit::{
    backend::Backend,
    routing::{RegionRouting, Strategy},
    service::{RequestInfo, Service, WriteInFlight},
};

static ONLY_REGION: LazyLock<Strategy> = LazyLock::new(|| Strategy::InOrder([0].into()));

/// The regions that one request may use.
pub(in crate::admit) struct UsableRegions<'a> {
    /// The backends in this POP's order of preference. There are none while the write region takes
    /// no writes.
    pub(in crate::admit) regions: &'a [Arc<Backend>],
    /// How to choose among `regions`.
    pub(in crate::admit) course: &'a Strategy,
    /// The index of the write region, if the request may use others only because that one is down.
    pub(in crate::admit) left: Option<usize>,
    /// Whether there are no regions because writes are being held.
    pub(in crate::admit) is_held: bool,
    pub(in crate::admit) write: Option<WriteInFlight>,
}

/// A request that another service serves in a traffic split.
#[derive(Debug)]
pub struct Lent {
    _write: Option<WriteInFlight>,
}

impl Service {
    /// Returns the regions that a request may use. `is_unreachable` says that the request could not
    /// connect to its region.
    #[inline]
    pub(in crate::admit) fn usable_regions<'a>(
        &'a self,
        core: usize,
        routing: &'a RegionRouting,
        info: &RequestInfo,
        is_unreachable: bool,
    ) -> UsableRegions<'a> {
        let mut usable = UsableRegions {
            regions: &self.regions,
            course: &routing.course,
            left: None,
            is_held: false,
            write: None,
        };
        let setting = self.write_gate.interchangeable();
        if setting.usable_regions(info.is_read(), false) == Usable::All {
            return usable;
        }
        let is_write = !info.is_read();
        usable.write = is_write.then(|| WriteInFlight::begin(&self.shards[core]));
        usable.is_held = is_write && self.write_gate.closed_until().is_some();
        let at = self.write_region_index();
        let is_down = || is_unreachable || at.is_none_or(|at| self.is_down(at));
        if !is_write && setting.usable_regions(true, is_down()) == Usable::All {
            usable.left = at;
            return usable;
        }
        let at = at.filter(|at| !(usable.is_held || is_write && self.is_down_by_health(*at)));
        usable.regions = at.map_or(&[], |at| &self.regions[at..=at]);
        usable.course = match (&routing.in_write_region, usable.regions) {
            (Some((index, course)), [region]) if region.index == *index => course,
            _ => &ONLY_REGION,
        };
        usable
    }

    /// Returns a guard if a traffic split may give one of this service's requests to `target`. Versions
    /// of a service share its data, so the target must not take the request to a region of this
    /// service that the request may not use. A switch waits for the guard.
    pub fn lend(&self, core: usize, info: &RequestInfo, target: &Self) -> Option<Lent> {
        let routing = self.way.load();
        let usable = self.usable_regions(core, &routing, info, false);
        let region = target.home(info).map(|home| home.name.region());
        let has = |all: &[Arc<Backend>]| all.iter().any(|one| Some(one.name.region()) == region);
        let _write = usable.write;
        (has(usable.regions) || !has(&self.regions)).then_some(Lent { _write })
    }

    /// Returns the backend that gets this POP's writes, if the service has a write region.
    pub fn write_region(&self) -> Option<&Arc<Backend>> {
        self.write_region_index().map(|at| &self.regions[at])
    }

    fn write_region_index(&self) -> Option<usize> {
        let index = self.write_gate.region()?;
        self.regions.iter().position(|one| one.index == index)
    }

    /// Returns which requests may leave the write region without an operator's approval.
    pub fn interchangeable(&self) -> Interchangeable {
        self.write_gate.interchangeable()
    }

    /// Returns the backend that gets the request while all is well.
    pub fn home(&self, info: &RequestInfo) -> Option<&Arc<Backend>> {
        match self.interchangeable().usable_regions(info.is_read(), false) {
            Usable::All => self.regions.first(),
            Usable::WriteRegion => self.write_region(),
        }
    }

    pub(crate) fn home_of_reads(&self) -> Option<&Arc<Backend>> {
        self.home(&RequestInfo {
            idempotent: true,
            ..RequestInfo::default()
        })
    }

    /// Returns whether the request could use another region if its own were down.
    pub fn has_standby_for(&self, info: &RequestInfo) -> bool {
        self.regions.len() > 1
            && self.interchangeable().usable_regions(info.is_read(), true) == Usable::All
    }

    /// Returns whether this POP cannot use the write region.
    pub(crate) fn is_write_region_down(&self) -> bool {
        self.write_region_index().is_none_or(|at| self.is_down(at))
    }

    fn is_down(&self, at: usize) -> bool {
        self.regions[at].is_shut() || self.is_down_by_health(at)
    }

    fn is_down_by_health(&self, at: usize) -> bool {
        let is_healthy = |region: &Arc<Backend>| !region.shared.avoid.is_unhealthy();
        let region = &self.regions[at];
        !is_healthy(region)
            && !region.shared.stance.load().shadow
            && (self.interchangeable()).is_down_if_unhealthy(self.regions.iter().any(is_healthy))
    }

    /// Returns the number of writes that this agent is sending to a write region.
    pub(crate) fn writes_in_flight(&self) -> u32 {
        let shards = self.shards.iter();
        shards.map(|one| one.writes_in_flight.load(SeqCst)).sum()
    }
}
