//! One service on the control side: its routing, and its unreported counts.

use std::{sync::Arc, time::Duration};

use breaker_core::{PopId, Steering, Timestamp};
use rampmeter_api::v1;

use crate::{
    admit::{
        counts::recorder::{Counters, Reading, Tally},
        quota::Grant,
        routing::{Directions, RegionRouting, Strategy},
        service::Service,
    },
    clock::nanos,
    fleet::{
        apply::Held,
        diversions::UnreportedDiversions,
        report::{MAX_AGE, Rhythm, Slots},
    },
};

/// Time to serve those requests.
const CATCHES_UP: Duration = Duration::from_secs(1);

/// Interval of reports while a caller takes more than this agent's equal part of its quota.
const BUSY_QUOTA_EVERY: Duration = Duration::from_millis(200);

/// One service of the configuration in force.
#[derive(Debug)]
pub struct ServiceState {
    /// The part of the service that requests share.
    pub service: Arc<Service>,
    slots: Slots,
    rhythm: Rhythm,
    read: Reading,
    pub(super) diversions: UnreportedDiversions,
    /// End and start of the last suspension.
    stood_still: Option<(Timestamp, Timestamp)>,
    /// The time that the counts of the last report cover.
    covered: Duration,
    /// When idle callers were last removed from its quota.
    tidied: Timestamp,
    /// Whether the decision was fresh when the routing was computed.
    fresh: bool,
    /// When the first of its drains and drills ends.
    until: Option<Timestamp>,
}

impl ServiceState {
    /// A service that was just configured.
    pub fn new(service: Arc<Service>, now: Timestamp) -> Self {
        Self {
            slots: Slots::default(),
            rhythm: Rhythm::default(),
            read: Reading::new(service.counters()),
            diversions: UnreportedDiversions::new(&service),
            stood_still: None,
            covered: Duration::ZERO,
            tidied: now,
            fresh: false,
            until: None,
            service,
        }
    }

    /// The same service in a newer configuration.
    pub fn renew(&mut self, service: Arc<Service>) {
        self.diversions = UnreportedDiversions::new(&service);
        self.service = service;
    }

    /// Counts since the start.
    pub fn counters(&self) -> Counters {
        self.read.get()
    }

    /// The routing in force.
    pub fn way(&self) -> Arc<RegionRouting> {
        self.service.way.load_full()
    }

    /// Reads new counts of all cores. `stood_still`: end and start of the agent's last suspension.
    pub fn drain(&mut self, now: Timestamp, stood_still: Option<(Timestamp, Timestamp)>) {
        self.tidy(now);
        self.stood_still = stood_still;
        let read = self.service.counters();
        let delta = read.since(&self.read.get());
        if delta.is_zero() {
            return;
        }
        self.read.set(read);
        self.slots.add(now, &delta);
        self.diversions.note_requests(&self.service, now);
        let failed = delta.get(Tally::Failed) > 0;
        let refused = delta.get(Tally::Refused) + delta.get(Tally::OverQuota) > 0;
        if failed {
            self.rhythm.failed(now);
        } else if refused {
            self.rhythm.refused(now);
        }
        let quota = self.service.quota.as_ref();
        if now.since(self.rhythm.told_at()) >= BUSY_QUOTA_EVERY
            && quota.is_some_and(|q| q.is_busy())
        {
            self.rhythm.hurry();
        }
    }

    /// Removes idle callers from the quota.
    fn tidy(&mut self, now: Timestamp) {
        let Some(quota) = &self.service.quota else {
            return;
        };
        if now.since(self.tidied) < MAX_AGE {
            return;
        }
        self.tidied = now;
        quota.tidy(nanos(now));
        if now.since(self.rhythm.told_at()) > MAX_AGE {
            quota.report();
        }
    }

    /// Applies a grant of the fleet's quota.
    pub fn lend(&self, grant: &Grant) {
        if let Some(quota) = &self.service.quota {
            quota.lend(grant);
        }
    }

    /// Whether time alone has changed the effect of its decision.
    pub fn is_outdated(
        &self,
        held: Option<&Held<Steering>>,
        valid_for: Duration,
        now: Timestamp,
    ) -> bool {
        let fresh = held.is_some_and(|held| held.is_fresh(now, valid_for));
        fresh != self.fresh || self.until.is_some_and(|until| until <= now)
    }

    /// Computes the routing.
    pub fn refresh(
        &mut self,
        held: Option<&Held<Steering>>,
        valid_for: Duration,
        pop: &PopId,
        now: Timestamp,
    ) {
        self.fresh = held.is_some_and(|held| held.is_fresh(now, valid_for));
        let steering = held.map(|held| &held.decision);
        self.until = steering.and_then(|steering| ends(steering, now));
        let routing = RegionRouting::of(&Directions {
            steering,
            fresh: self.fresh,
            pop,
            regions: &self.service.regions,
            now,
        });
        for (at, backend) in self.service.regions.iter().enumerate() {
            let is_drained = steering.is_some_and(|s| s.is_drained(backend.name.region(), now));
            backend
                .shared
                .departure
                .set_drained(is_drained && !routing.uses(at));
        }
        let before = self.service.way.load();
        if **before == routing {
            return;
        }
        self.log(&before, &routing);
        self.service.way.store(Arc::new(routing));
    }

    fn log(&self, before: &RegionRouting, routing: &RegionRouting) {
        let service = &self.service.name;
        if matches!(routing.course, Strategy::Stale { .. }) && before.course != routing.course {
            tracing::warn!(%service, "the fleet's plan is stale: regions in their order, within its shares");
        } else if before.course != routing.course {
            tracing::debug!(%service, course = ?routing.course, "routing");
        }
        let drill = |routing: &RegionRouting| routing.drill.as_ref().map(|drill| drill.id.clone());
        let (was, is) = (drill(before), drill(routing));
        if was != is {
            tracing::warn!(%service, from = ?was, to = ?is, "drill");
        }
    }

    pub(super) fn has_drain_or_drill(&self) -> bool {
        self.until.is_some()
    }

    /// Whether there is something to report.
    pub fn is_awake(&self) -> bool {
        !self.slots.is_empty() || self.rhythm.is_urgent()
    }

    /// Something must be reported at once.
    pub fn is_urgent(&self) -> bool {
        self.rhythm.is_urgent()
    }

    /// Whether a report is due, urgency aside.
    pub fn is_due(&self, now: Timestamp, calm: Duration, hot: Duration) -> bool {
        !self.slots.is_empty() && self.rhythm.is_due(now, !self.rehearses(), (calm, hot))
    }

    /// Whether a drill affects its requests here. Drills need frequent reports.
    pub fn rehearses(&self) -> bool {
        self.service.way.load().drill.is_some()
    }

    /// The time that the counts of the last report cover.
    pub fn covered(&self) -> Duration {
        self.covered
    }

    /// Takes the counts not yet reported.
    pub fn report(&mut self, now: Timestamp) -> v1::ServiceReport {
        let mut sum = Counters::default();
        let mut oldest = Duration::ZERO;
        for (age, counters) in self.slots.take(now) {
            oldest = oldest.max(age);
            sum.add(&counters);
        }
        let begun = now - oldest;
        self.covered = match self.stood_still {
            Some((went_on, since)) if begun.since(went_on) < CATCHES_UP => {
                oldest.max(now.since(since))
            }
            _ => oldest,
        };
        self.rhythm.told(now);
        let quota = self.service.quota.as_ref();
        let quotas = quota.map(|quota| quota.report()).unwrap_or_default();
        v1::ServiceReport {
            service: self.service.name.as_str().to_owned(),
            demand: Some(sum.wanted().into()),
            succeeded: sum.get(Tally::Success),
            failed: sum.get(Tally::Failed) + sum.get(Tally::Abandoned),
            refused: sum.get(Tally::Refused),
            shed: sum.get(Tally::Shed),
            shadowed: sum.get(Tally::Shadowed),
            drilled: sum.get(Tally::Drilled),
            over_quota: sum.get(Tally::OverQuota),
            quotas,
        }
    }
}

/// The next time at which one of a service's drains, or its drill, ends.
fn ends(steering: &Steering, now: Timestamp) -> Option<Timestamp> {
    let drains = steering.drains.values().map(|drain| drain.expires);
    let drills = steering.drill.iter().map(|drill| drill.ends);
    drains.chain(drills).filter(|end| now < *end).min()
}
