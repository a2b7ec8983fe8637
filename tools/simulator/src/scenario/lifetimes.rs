//! Says when a scenario stops and starts its endpoints. An endpoint that is down refuses connections,
//! and one that has just started is cold.

use std::ops::Range;

use fastrand::Rng;

use super::{
    Instance, Scenario,
    trouble::{Fault, Trouble},
};

/// The seconds for which an endpoint is down when it restarts.
const RESTART_TAKES: f64 = 2.0;

/// A period in which an endpoint does not run. A replacement is an empty period.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Downtime {
    pub(crate) period: Range<f64>,
    /// Whether the endpoint loses its requests, instead of finishing them.
    pub(crate) is_crash: bool,
}

impl Scenario {
    /// Returns the scheduled downtimes of an endpoint.
    pub(crate) fn downtimes(&self, instance: Instance) -> impl Iterator<Item = Downtime> {
        let troubles = self
            .troubles
            .iter()
            .filter(move |one| one.reaches(instance.region));
        troubles.filter_map(move |trouble| self.downtime(trouble, instance))
    }

    /// Returns whether endpoints may stop or crash, and then refuse connections.
    pub(crate) fn has_downtimes(&self) -> bool {
        let mut faults = self.troubles.iter().map(|trouble| &trouble.fault);
        self.holds > 0
            || faults.any(|fault| {
                matches!(
                    fault,
                    Fault::Down { .. }
                        | Fault::ScaleDown { .. }
                        | Fault::Poison { .. }
                        | Fault::Restarts { .. }
                )
            })
    }

    /// Returns the number of times that an endpoint has been replaced, each time with a new address.
    pub(crate) fn generation(&self, instance: Instance, now: f64) -> usize {
        let is_replacement = |one: &Downtime| one.period.is_empty() && one.period.start <= now;
        self.downtimes(instance).filter(is_replacement).count()
    }

    /// Returns the latest time up to `now` at which the scenario started an endpoint.
    pub(crate) fn started_at(&self, instance: Instance, now: f64) -> f64 {
        let added = self
            .troubles
            .iter()
            .filter_map(|trouble| match trouble.fault {
                Fault::ScaleOut { from } if instance.endpoint >= from => {
                    Some(self.start_of(trouble))
                }
                _ => None,
            });
        let starts = self
            .downtimes(instance)
            .map(|one| one.period.end)
            .chain(added);
        starts
            .filter(|at| *at <= now)
            .fold(f64::NEG_INFINITY, f64::max)
    }

    /// Returns a number from 0 to 1 that is the same for an endpoint's `nth` event behind every gateway.
    pub(crate) fn luck_of(&self, instance: Instance, nth: u32) -> f64 {
        let event = (self.index(instance) as u64) << 32 | u64::from(nth);
        Rng::with_seed(self.seed.rotate_left(24) ^ event)
            .fork()
            .f64()
    }

    fn downtime(&self, trouble: &Trouble, instance: Instance) -> Option<Downtime> {
        let start = self.start_of(trouble);
        let (period, is_crash) = match trouble.fault {
            Fault::Replacement { at_once, step } => {
                let at = start + (instance.endpoint / at_once) as f64 * step;
                (at..at, false)
            }
            Fault::Restarts { step } if instance.endpoint as f64 * step < trouble.lasts => {
                let at = start + instance.endpoint as f64 * step;
                (at..at + RESTART_TAKES, false)
            }
            Fault::ScaleDown { to, .. } if instance.endpoint >= to => {
                (start..start + trouble.lasts, false)
            }
            Fault::Down { scope, spread } if scope.covers(instance.endpoint) => {
                let lasts = trouble.lasts * (1.0 - spread * self.luck_of(instance, 0));
                (start..start + lasts, true)
            }
            _ => return None,
        };
        Some(Downtime { period, is_crash })
    }
}
