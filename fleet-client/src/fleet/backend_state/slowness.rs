//! Decides when an agent tries other regions before a slow backend. The control plane's
//! [instruction](breaker_core::controller::Avoidance) takes precedence over what the
//! agent has seen itself, because one agent of a large fleet sees few requests.

use std::time::Duration;

use breaker_core::{
    Timestamp,
    breaker::StateName,
    rules::{Exception, Mechanism},
};
use rampmeter_api::v1;

use super::{BackendState, Context};
use crate::{admit::counts::diversion::DiversionReason, fleet::control::Control};

/// The longest time for which one instruction of the control plane applies.
const LONGEST: Duration = Duration::from_secs(60);

/// The control plane's instruction to send a slow backend's reads to other regions.
#[derive(Debug, Clone, Copy)]
pub(super) struct MovedReads {
    /// The share of the reads that stays, from 0 to 1.
    staying: f32,
    with_writes: bool,
    until: Timestamp,
}

impl Control {
    /// Starts, renews or ends the moves of reads that the control plane has decided on.
    pub(crate) fn take_moved_reads(&mut self, messages: &[v1::MovedReads], now: Timestamp) {
        for message in messages {
            let Some(state) = self.backends.get_mut(message.backend.as_str()) else {
                continue;
            };
            let valid_for = message.valid_for.and_then(|time| time.try_into().ok());
            match valid_for {
                Some(valid_for) => {
                    state.moved_reads = Some(MovedReads {
                        staying: message.staying,
                        with_writes: message.with_writes,
                        until: now + LONGEST.min(valid_for),
                    });
                }
                None => state.end_moved_reads(now),
            }
            let name = state.backend.name.clone();
            self.refresh(&name, now);
        }
    }
}

impl BackendState {
    /// Drops the control plane's instruction if it is outdated, or if its decisions are not `fresh`.
    pub(super) fn expire_moved_reads(&mut self, fresh: bool, now: Timestamp) {
        if self
            .moved_reads
            .is_some_and(|moved| !fresh || now >= moved.until)
        {
            self.end_moved_reads(now);
        }
    }

    fn end_moved_reads(&mut self, now: Timestamp) {
        if self.moved_reads.take().is_some() {
            self.end_slowness(now);
        }
    }

    fn end_slowness(&mut self, now: Timestamp) {
        self.local.forget_slow_calls(now);
        self.backend.shared.avoid.end_slow(now);
    }

    /// Starts or stops trying other regions first. If the control plane throttles the backend
    /// (`is_throttled`), load is the cause and the throttle already moves the excess.
    pub(super) fn avoid_if_slow(&mut self, context: &Context<'_>, fresh: bool, is_throttled: bool) {
        let now = context.now;
        let avoid = &self.backend.shared.avoid;
        avoid.set_loses_writes(match self.moved_reads {
            Some(moved) => moved.with_writes,
            None => !fresh && self.queue().loses_writes() && Mechanism::MoveWrites.decides(),
        });
        avoid.set_staying(self.moved_reads.map_or(0.0, |moved| moved.staying));
        let mut has_begun = false;
        // An exception decides only if the backend would otherwise be avoided.
        let is_overruled_by = |exception: Exception| {
            exception.count_if(|| self.moved_reads.is_some() || self.local.is_slow(now));
            exception.is_on()
        };
        if self.local.state() != StateName::Closed && is_overruled_by(Exception::SlowButOpen) {
            // The local breaker needs trial requests, or it could never close.
            avoid.end_slow(now);
        } else if let Some(moved) = self.moved_reads {
            has_begun = avoid.slow(now, now.until(moved.until));
        } else if (context.alone && is_overruled_by(Exception::SlowWithoutStandby))
            || (self.queue().answers_surge() && is_overruled_by(Exception::SlowInSpike))
        {
            // In a traffic spike, only the control plane knows whether another region has room.
            avoid.end_slow(now);
        } else if avoid.holds(DiversionReason::Slow, now)
            && self.local.is_quick(now)
            && Exception::RegionQuickAgain.decides()
        {
            self.end_slowness(now);
            tracing::info!(backend = %self.backend.name, "backend is quick again; no longer trying other regions first");
        } else if !(is_throttled && is_overruled_by(Exception::SlowAndThrottled))
            && self.local.is_slow(now)
            && Mechanism::AvoidSlow.decides()
        {
            has_begun = avoid.slow(now, self.local.configured.open_duration);
        }
        if has_begun {
            let by_fleet = self.moved_reads.is_some();
            tracing::info!(backend = %self.backend.name, by_fleet, "backend is much slower than its baseline; trying other regions first");
        }
    }
}
