//! Moves a repeatable request that is still waiting for its response, when its endpoint fails its
//! health checks or the circuit breaker of its region opens. The request keeps waiting where it is
//! until it has somewhere else to go.

use std::{rc::Rc, time::Duration};

use breaker_core::Timestamp;
use fleet_client::admit::{
    backend::BackendIndex, counts::diversion::DiversionReason, permit::Permit,
};

use crate::{backend::pool::Pool, request::trip::Trip};

/// How long a region's breaker must have been open before requests that hang there are moved to
/// another region. The delay avoids pointless moves: if the other regions lack capacity, the fleet
/// closes the breaker again within this time.
const SHUT_FOR: Duration = Duration::from_secs(1);

/// Tracks how long a region's breaker has been open while a request waits for a response from that
/// region, in order to decide when to move the request elsewhere.
#[derive(Debug, Default)]
pub(crate) enum ShutWatch {
    #[default]
    Admitting,
    ShutSince(Timestamp),
    /// The request tried to move, but no other region had spare capacity, so it stays where it is.
    /// It gets only one try, because repeated tries would let more requests into those regions than
    /// they are meant to admit.
    Stays,
}

impl ShutWatch {
    /// Returns whether the breaker of the region that issued `permit` has been open long enough for
    /// the request to move to another region. Always false for a trial request, which was sent on
    /// purpose to test whether that region has recovered.
    pub(crate) fn has_lasted(&mut self, permit: &Permit, now: Timestamp) -> bool {
        let shared = &permit.shard.shared;
        // A region without a healthy endpoint is treated like one whose breaker is open.
        let is_dead = || shared.avoid.holds(DiversionReason::Unhealthy, now);
        let is_shut = !permit.is_trial() && (shared.stance.load().is_shut() || is_dead());
        match *self {
            _ if !is_shut => *self = Self::Admitting,
            Self::Admitting => *self = Self::ShutSince(now),
            Self::ShutSince(since) => return now.since(since) >= SHUT_FOR,
            Self::Stays => {}
        }
        false
    }
}

impl Trip<'_> {
    /// Picks a healthy endpoint of the same backend for a request that hangs at `pool`. Returns
    /// `None` if that endpoint is healthy itself. The move is charged to the retry budget.
    pub(crate) fn leave_endpoint(&self, permit: &Permit, pool: &Pool) -> Option<Rc<Pool>> {
        let addresses = &permit.shard.shared.addresses;
        if addresses.is_healthy(pool.target()) {
            return None;
        }
        let upstream = self.table.upstream(permit.backend())?;
        let other = upstream.endpoints.pick(self.core.dice.roll())?;
        let moves = addresses.is_healthy(other.target())
            && self.core.gate.may_go_on(self.service(), permit)
            && upstream.retries.as_ref()?.take(self.core.second());
        moves.then_some(other)
    }

    /// Tries to get a permit from another region for a request that is hanging in the region of
    /// `permit`. Skips the regions in `refused`. Also skips regions whose breaker is open, because
    /// they could accept the request only as a trial to test their recovery.
    pub(crate) fn leave(
        &self,
        permit: &Permit,
        refused: &[BackendIndex],
        watch: &mut ShutWatch,
    ) -> Option<Permit> {
        let regions = self.service().regions.iter();
        let out = regions.filter(|b| {
            b.index == permit.backend()
                || refused.contains(&b.index)
                || b.shared.stance.load().is_shut()
        });
        let out: Vec<_> = out.map(|backend| backend.index).collect();
        if out.len() == self.service().regions.len() {
            return None;
        }
        *watch = ShutWatch::Stays;
        let gate = &self.core.gate;
        gate.readmit(self.service(), &self.info, permit.backend(), &out)
    }

    /// Tries to get a permit from another region for a hanging request, as `leave` does. The move
    /// is charged to the retry budget, because the first backend may still be working on the
    /// request.
    pub(crate) fn leave_paid(
        &self,
        permit: &Permit,
        refused: &[BackendIndex],
        watch: &mut ShutWatch,
    ) -> Option<Permit> {
        let retries = self.table.upstream(permit.backend())?.retries.as_ref()?;
        let second = self.core.second();
        if !retries.take(second) {
            return None;
        }
        let other = self.leave(permit, refused, watch);
        if other.is_none() {
            retries.give_back(second);
        }
        other
    }
}
