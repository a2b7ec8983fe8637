//! Decides whether a request is within the share that a throttle or a ramp admits.

use std::sync::atomic::Ordering::Relaxed;

use fleet_rules::{
    moves::{Interchangeable, ReadsFirst},
    rules::Exception,
};

use super::Admission;
use crate::admit::{backend::Shard, rejection::RejectionReason, rule::AdmissionRule};

impl Admission<'_> {
    /// Returns `None` if the request is within the `share` that the backend admits for `reason`.
    /// Otherwise returns its [position among the rejected requests](super::Refused::among).
    pub(super) fn beyond_share(
        &self,
        shard: &Shard,
        rule: &AdmissionRule,
        (share, reason): (f64, RejectionReason),
    ) -> Option<f64> {
        let shared = &shard.shared;
        let (mut admitted, mut weight) = (share, 1.0);
        if reason == RejectionReason::Throttle
            && self.service.interchangeable() == Interchangeable::ForRepeatable
            && self.service.write_gate.region() == Some(shared.index)
            && Exception::ReadsFirst.is_on()
        {
            let reads = f64::from(f32::from_bits(shared.read_share.load(Relaxed)));
            let shares = ReadsFirst::new(share, reads, self.room_beside(shard));
            Exception::ReadsFirst.count_if(|| !self.info.is_read() && shares.writes > share);
            if self.info.is_read() {
                // Only reads compete for the other regions' room.
                (admitted, weight) = (shares.reads, reads);
            } else {
                admitted = shares.writes;
            }
        }
        let rank = self.rank(shard, rule);
        (rank >= admitted).then(|| (weight * (rank - admitted) / (1.0 - share)).min(1.0))
    }

    /// Returns the share of this backend's demand for which other regions would admit reads now.
    fn room_beside(&self, shard: &Shard) -> f64 {
        let plan = self.routing.plan();
        let is_planned = plan.is_some_and(|(_, is_fresh)| is_fresh);
        let (mut own, mut room) = (1.0, 0.0);
        for (at, region) in self.service.regions.iter().enumerate() {
            let band = plan.map(|(bands, _)| bands.regions()[at]);
            if region.index == shard.shared.index {
                own = band.map_or(1.0, |band| band.share.max(f64::MIN_POSITIVE));
            } else if self.routing.course.uses(at)
                && region.shared.stance.load().share(self.now, is_planned) >= 1.0
                && !region.shared.is_at_limit()
            {
                room += band.map_or(1.0, |band| band.headroom);
            }
        }
        room / own
    }
}
