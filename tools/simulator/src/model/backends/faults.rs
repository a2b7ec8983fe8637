//! Applies a scenario's faults to the requests that reach an endpoint.

use fastrand::Rng;

use super::{Backends, Reply};
use crate::scenario::{
    Instance,
    calls::{Call, Caller},
    partial::Symptom,
    trouble::{Fault, PAUSES_EVERY, Who},
};

/// The requests per second that a region's own rate limiter allows each abusive client.
const ALLOWED: u32 = 2;

impl Backends {
    /// Returns the error response for a request, if an active fault makes the request fail.
    pub(super) fn failure(&self, call: &Call, instance: Instance, now: f64) -> Option<Reply> {
        let scenario = &self.stage.scenario;
        let state = &mut *self.state.borrow_mut();
        let nth = &mut state.arrivals[call.number];
        *nth = nth.wrapping_add(1);
        // Seed by request and attempt, so that the same attempt has the same random outcome behind
        // every gateway.
        let attempt = (call.number as u64) << 8 | u64::from(*nth);
        let mut luck = Rng::with_seed(scenario.seed.rotate_left(40) ^ attempt).fork();
        let mut troubles = scenario.troubles_in(instance.region, now);
        troubles.find_map(|(trouble, _)| match trouble.fault {
            Fault::Errors { share, status } if luck.f64() < share => Some(Reply::failure(status)),
            Fault::BadEndpoint { share, status }
                if instance.endpoint == 0 && luck.f64() < share =>
            {
                Some(Reply::failure(status))
            }
            Fault::Crash if instance.endpoint == 0 => Some(Reply::Reset),
            Fault::BadUrl { status } if call.kind.is_search() => Some(Reply::failure(status)),
            Fault::Mistakes { status, .. } if call.caller == Caller::Mistaken => {
                Some(Reply::failure(status))
            }
            Fault::Scan { .. } if call.caller == Caller::Scanner => Some(Reply::failure(500)),
            Fault::Abuse { retry_after, .. } if call.caller == Caller::Abuser => {
                let (second, count) = state
                    .limiter
                    .entry((instance.region, call.user))
                    .or_default();
                *count = if *second == now as u32 { *count + 1 } else { 1 };
                *second = now as u32;
                (*count > ALLOWED).then_some(Reply::Status(429, retry_after))
            }
            Fault::Unready { share } if instance.endpoint == 0 && luck.f64() < share => {
                Some(Reply::failure(404))
            }
            _ => None,
        })
    }

    /// Returns what a partial fault does to a request that reaches an endpoint at `now`.
    pub(super) fn symptom(&self, call: &Call, instance: Instance, now: f64) -> Option<Symptom> {
        let scenario = &self.stage.scenario;
        let attempt = (call.number as u64) << 8 | scenario.index(instance) as u64;
        let luck = Rng::with_seed(scenario.seed.rotate_left(48) ^ attempt)
            .fork()
            .f64();
        let mut troubles = scenario.troubles_in(instance.region, now);
        troubles.find_map(|(trouble, _)| match trouble.fault {
            Fault::Partial(partial) if partial.affects(instance.endpoint, call, luck) => {
                Some(partial.symptom)
            }
            _ => None,
        })
    }

    /// Returns the seconds for which an endpoint will remain hung or paused.
    pub(super) fn pause(&self, instance: Instance, now: f64) -> f64 {
        let scenario = &self.stage.scenario;
        let left = scenario
            .troubles_in(instance.region, now)
            .map(|(trouble, age)| match trouble.fault {
                Fault::Hang => trouble.lasts - age,
                Fault::Pauses { who: Who::One, .. } if instance.endpoint > 0 => 0.0,
                Fault::Pauses { pause, who } => {
                    let turn = if who == Who::Turn {
                        instance.endpoint
                    } else {
                        0
                    };
                    let offset = PAUSES_EVERY * turn as f64 / scenario.endpoints as f64;
                    pause - (age - offset).rem_euclid(PAUSES_EVERY)
                }
                _ => 0.0,
            });
        left.fold(0.0, f64::max)
    }

    /// Returns a 404 for a read that asks for a write which only another region has.
    pub(super) fn missing_write(&self, call: &Call, instance: Instance) -> Option<Reply> {
        let region = *self.state.borrow().last_writes.get(&call.user)?;
        (call.reads_back && region != instance.region).then_some(Reply::failure(404))
    }

    /// Records which region has a user's last write.
    pub(super) fn store(&self, call: &Call, instance: Instance) {
        if !call.kind.method.is_safe() {
            self.state
                .borrow_mut()
                .last_writes
                .insert(call.user, instance.region);
        }
    }
}
