//! Resets the breaker of a backend that is known to be healthy or new. This happens after a failure
//! drill, after agents have resumed using the backend by themselves, or when the backend's
//! endpoints are replaced.

use std::time::Duration;

use super::Stepping;
use crate::{
    breaker::{BreakerEvent, Circuit, StateName},
    ids::PopId,
};

impl Stepping<'_> {
    /// Closes the breaker immediately, fleet-wide and at every POP, without a recovery ramp. All
    /// evidence and outstanding trial requests are discarded. The trip count is set to zero,
    /// including trips that predate the reason for the reset. An operator's override stays in
    /// place.
    pub(super) fn reset(&mut self) {
        let before: Vec<(Option<PopId>, StateName, bool)> = self
            .next
            .circuits()
            .map(|(pop, circuit)| {
                let ramps = matches!(circuit, Circuit::Closed { ramp: Some(_), .. });
                (pop.cloned(), circuit.state(), ramps)
            })
            .collect();
        self.next.pops.clear();
        self.next.throttle = None;
        self.next.fleet = Circuit::Closed {
            since: self.now,
            ramp: None,
            trips: 0,
            last_open: Duration::ZERO,
            served: Duration::ZERO,
            served_at: self.now,
        };
        self.changed = true;
        for (pop, state, ramps) in before {
            match state {
                StateName::Closed if ramps => self.happened(BreakerEvent::RampFinished { pop }),
                StateName::Closed => {}
                state => self.transition(pop.as_ref(), state, StateName::Closed, None, None),
            }
        }
    }
}
