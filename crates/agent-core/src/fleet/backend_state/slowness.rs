//! Decides when an agent tries other regions before a slow backend. The control plane's
//! [instruction](fleet_rules::controller::Avoidance) takes precedence over what the
//! agent has seen itself, because one agent of a large fleet sees few requests.

use std::time::Duration;

use fleet_rules::{Timestamp, rules::Mechanism};
use rampmeter_api::v1;

use super::BackendState;
use crate::fleet::control::Control;

/// The longest time for which one instruction of the control plane applies.
const LONGEST: Duration = Duration::from_secs(60);

/// The control plane's instruction to send a slow backend's reads to other regions.
#[derive(Debug, Clone, Copy)]
pub(super) struct MovedReads {
    /// The share of the reads that stays, from 0 to 1.
    staying: f32,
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
        self.local.breaker.forget_slow_calls(now);
        self.backend.shared.avoid.end_slow(now);
    }

    /// Starts or stops trying other regions first.
    pub(super) fn avoid_if_slow(&mut self, now: Timestamp) {
        let avoid = &self.backend.shared.avoid;
        avoid.set_staying(self.moved_reads.map_or(0.0, |moved| moved.staying));
        let avoids = || {
            self.local
                .breaker
                .avoids(self.is_avoided, self.queue(), &self.blame.evidence(), now)
        };
        let has_begun = match self.moved_reads {
            Some(moved) => avoid.slow(now, now.until(moved.until)),
            None if !self.is_avoided && !self.local.is_slow(now) => false,
            None => match avoids() {
                Some(true) => {
                    Mechanism::AvoidSlow.decides()
                        && avoid.slow(now, self.local.configured.open_duration)
                }
                Some(false) => {
                    tracing::info!(backend = %self.backend.name, "no longer trying other regions first");
                    return self.end_slowness(now);
                }
                None => false,
            },
        };
        if has_begun {
            let by_fleet = self.moved_reads.is_some();
            tracing::info!(backend = %self.backend.name, by_fleet, "backend is much slower than its baseline; trying other regions first");
        }
    }
}
