//! Moves requests that hang in a region whose breaker has opened to another region. A request keeps
//! waiting in its current region until another one has admitted it.

use std::time::Duration;

use breaker_core::Timestamp;
use fleet_client::admit::{backend::BackendIndex, permit::Permit};

use crate::request::trip::Trip;

/// How long a region's breaker must have been open before hanging requests leave. If the other
/// regions lack capacity, the fleet closes the breaker again within this time.
const SHUT_FOR: Duration = Duration::from_secs(1);

/// What a waiting request has observed about its region's breaker.
#[derive(Debug, Default)]
pub(crate) enum ShutWatch {
    #[default]
    Admitting,
    ShutSince(Timestamp),
    /// The request has tried once to move, and no other region had spare capacity. It does not try
    /// again, because repeated tries would exceed those regions' admitted share.
    Stays,
}

impl ShutWatch {
    /// Checks the region of `permit`, and returns whether its breaker has been open long enough for
    /// the request to leave. A trial request never leaves, because it was sent to that region on
    /// purpose.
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
    /// Tries to admit the request to a region other than that of `permit` and those in `refused`.
    /// Regions with an open breaker are skipped, because the request would only serve as their
    /// trial request.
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

    /// Like `leave`, but charges the move to the retry budget, because the first backend may still
    /// be working on the request.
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
