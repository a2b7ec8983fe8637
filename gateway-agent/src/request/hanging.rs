//! Moves a request that is still waiting for its response to another region, when the circuit
//! breaker of its current region opens. The request keeps waiting in its current region until
//! another region has admitted it.

use std::time::Duration;

use breaker_core::Timestamp;
use fleet_client::admit::{backend::BackendIndex, permit::Permit};

use crate::request::trip::Trip;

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
        let is_shut = !permit.is_trial() && permit.shard.shared.stance.load().is_shut();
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
        let out =
            regions.filter(|b| refused.contains(&b.index) || b.shared.stance.load().is_shut());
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
