//! Updates a backend's throttle, and the stored share of its requests that each priority has. These
//! shares determine which requests the throttle rejects.

use super::Stepping;
use crate::{
    breaker::{BreakerEvent, StateName},
    policy::Mode,
    rules::Exception,
    throttle::{self, Load, Throttle},
};

impl Stepping<'_> {
    pub(super) fn update_throttle(&mut self, load: Option<&Load>) {
        let decides = match self.next.mode(self.policy) {
            Mode::Enforce | Mode::Shadow => true,
            Mode::ForcedOpen | Mode::ForcedClosed | Mode::Disabled => false,
        };
        let closed = self.next.fleet.state() == StateName::Closed;
        if !(decides && closed && self.policy.overload_throttle) {
            self.set_throttle(None, None);
        } else if let Some(load) = load
            && !(self.next.is_throttled_as_slow()
                && (load.overloads() == 0 || Exception::ThrottledForQueue.is_on()))
        {
            let next = throttle::next(self.next.throttle, load, self.now);
            self.set_throttle(next, Some(load));
        }
        if let Some(load) = load.filter(|_| decides) {
            self.set_mix(load);
        }
    }

    /// Removes the backend's throttle if overload responses caused it. A throttle caused by
    /// queueing at the backend is kept, because it would be set again immediately.
    pub(super) fn remove_throttle(&mut self) {
        if !self.next.is_throttled_as_slow() {
            self.set_throttle(None, None);
        }
    }

    /// Throttles a backend to the share `admission` of its demand. This is the counterpart of
    /// [`update_throttle`](Self::update_throttle) for a backend that queues excess requests instead
    /// of rejecting them.
    pub(super) fn throttle_for_slowness(&mut self, admission: f64, load: &Load) {
        let acts = matches!(self.next.mode(self.policy), Mode::Enforce | Mode::Shadow);
        let closed = self.next.fleet.state() == StateName::Closed;
        if acts && closed && self.policy.overload_throttle {
            let next = throttle::set(self.next.throttle, admission, self.now);
            self.next.slow = next.is_some();
            self.set_throttle(next, Some(load));
            self.set_mix(load);
        }
    }

    fn set_throttle(&mut self, next: Option<Throttle>, load: Option<&Load>) {
        let before = std::mem::replace(&mut self.next.throttle, next);
        self.changed |= before != next;
        match (before, next) {
            (before, Some(next)) if before.is_none_or(|before| before.told != next.told) => {
                let load = load.copied().unwrap_or_default();
                self.happened(BreakerEvent::ThrottleSet {
                    admission: next.admission,
                    accepted: load.per_second(load.accepted),
                    wanted: load.per_second(load.wanted),
                });
            }
            // Record an event for the end of the throttle only if the breaker is closed. If the
            // throttle ended because the breaker opened, the event for the opening is enough.
            (Some(before), None) if self.next.state(self.policy, None) == StateName::Closed => {
                let lasted = self.now.since(before.since);
                self.happened(BreakerEvent::ThrottleEnded(lasted));
            }
            _ => {}
        }
    }

    fn set_mix(&mut self, load: &Load) {
        let admission = self.next.admission(self.policy, None, self.now);
        if let Some(mix) = throttle::next_mix(self.next.mix, load.directed, admission) {
            self.next.mix = mix;
            self.changed = true;
        }
    }
}
