//! Requests that hang in a region whose breaker has opened go to another region. They stay where
//! they are until that has admitted them.

use std::time::Duration;

use breaker_core::Timestamp;
use fleet_client::admit::{backend::BackendIndex, permit::Permit};

use crate::request::trip::Trip;

/// How long the region must have been shut. The fleet closes it again within this time if other
/// regions are too small.
const SHUT_FOR: Duration = Duration::from_secs(1);

/// What one waiting request has seen of its region.
#[derive(Debug, Default)]
pub(crate) enum ShutWatch {
    #[default]
    Admitting,
    ShutSince(Timestamp),
    /// Other regions had no room. Asking again and again would get it past their share.
    Stays,
}

impl ShutWatch {
    /// Looks at the region of `permit`. Returns whether it is time to leave. A trial never does,
    /// as it was sent to a shut region on purpose.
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
    /// A permit of another region than that of `permit`, and none of `refused`. Not of a shut
    /// one: the request would only be its trial.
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

    /// The same within the retry budget, for a request that a backend may be working on.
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
