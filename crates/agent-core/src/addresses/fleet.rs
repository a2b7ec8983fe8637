//! Holds the ejections that the control plane has decided for one backend.
//!
//! An ejection names an address by its hash, so it also applies to an address that DNS returns
//! later. An ejection expires unless the control plane repeats it.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use fleet_rules::endpoints::ejection::EjectionReason;

use super::{Addresses, TargetAddress};

/// How long a trial waits for a request that can move to another endpoint if the trial fails.
const WAITS_FOR_REPEATABLE: Duration = Duration::from_secs(1);

/// The control plane's decisions about one backend's addresses, by [`TargetAddress::salt`].
pub(crate) type FleetEjections = BTreeMap<u64, FleetEjection>;

/// The control plane's decision about one address.
#[derive(Debug, Clone)]
pub(crate) enum FleetEjection {
    /// The address gets no requests, apart from the trial.
    Ejected {
        until: Instant,
        reason: EjectionReason,
        trial: Option<Arc<Trial>>,
    },
    /// The address has recovered, and its traffic grows until the given time.
    Returning { until: Instant },
}

impl FleetEjection {
    pub(crate) const fn until(&self) -> Instant {
        let (Self::Ejected { until, .. } | Self::Returning { until }) = self;
        *until
    }

    pub(crate) const fn is_ejected(&self) -> bool {
        matches!(self, Self::Ejected { .. })
    }

    pub(crate) fn trial(&self) -> Option<&Arc<Trial>> {
        match self {
            Self::Ejected { trial, .. } => trial.as_ref(),
            Self::Returning { .. } => None,
        }
    }
}

/// The control plane's permission to send one request to an ejected address.
#[derive(Debug)]
pub struct Trial {
    pub(crate) id: u64,
    granted: Instant,
    is_taken: AtomicBool,
}

impl Trial {
    pub(crate) fn new(id: u64, granted: Instant) -> Arc<Self> {
        Arc::new(Self {
            id,
            granted,
            is_taken: AtomicBool::new(false),
        })
    }

    /// Returns whether a request may be the trial. Repeatable requests are preferred.
    pub fn is_open_to(&self, is_repeatable: bool, now: Instant) -> bool {
        !self.is_taken.load(Relaxed)
            && (is_repeatable || now >= self.granted + WAITS_FOR_REPEATABLE)
    }

    /// Uses up the permission. Returns `false` if another request was first.
    pub fn take(&self) -> bool {
        !self.is_taken.swap(true, Relaxed)
    }
}

impl Addresses {
    /// Replaces the control plane's ejections.
    pub(crate) fn set_fleet_ejections(&self, ejections: Arc<FleetEjections>, now: Instant) {
        let before = self.fleet.swap(ejections.clone());
        for target in self.targets.load().iter() {
            let key = target.salt().bits();
            let was_ejected = before.get(&key).is_some_and(FleetEjection::is_ejected);
            match ejections.get(&key) {
                Some(FleetEjection::Ejected { until, .. }) => {
                    self.note_fleet_ejection(target, *until);
                }
                // The trial is newer than the agent's own evidence.
                Some(FleetEjection::Returning { .. }) if was_ejected => {
                    self.note_fleet_ejection(target, now);
                    self.end_ejection(target, now);
                }
                None if was_ejected => self.note_fleet_ejection(target, now),
                Some(FleetEjection::Returning { .. }) | None => {}
            }
        }
        self.changed();
    }

    /// Returns the remaining time and the reason of the control plane's ejection of `target`.
    pub(crate) fn fleet_ejection(
        &self,
        target: &TargetAddress,
        now: Instant,
    ) -> Option<(Duration, EjectionReason)> {
        match self.fleet.load().get(&target.salt().bits())? {
            FleetEjection::Ejected { until, reason, .. } if now < *until => {
                Some((*until - now, *reason))
            }
            _ => None,
        }
    }

    /// Returns whether the control plane has ejected `target`.
    pub fn is_ejected_by_fleet(&self, target: &TargetAddress, now: Instant) -> bool {
        self.fleet_ejection(target, now).is_some()
    }

    /// Returns when `target` gets its full traffic again, if it is returning from an ejection.
    pub fn returns_until(&self, target: &TargetAddress) -> Option<Instant> {
        match self.fleet.load().get(&target.salt().bits())? {
            FleetEjection::Returning { until } => Some(*until),
            FleetEjection::Ejected { .. } => None,
        }
    }

    /// Returns the permission to test `target`, if this agent has one. An address that fails its
    /// health checks is not tested.
    pub fn trial(&self, target: &TargetAddress) -> Option<Arc<Trial>> {
        let fleet = self.fleet.load();
        let trial = fleet.get(&target.salt().bits())?.trial()?;
        self.is_healthy(target).then(|| trial.clone())
    }
}
