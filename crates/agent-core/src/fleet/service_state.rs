//! The background task's state for one service: its routing and its unreported counts.

use std::{sync::Arc, time::Duration};

use fleet_rules::{
    Plan, PopId, Steering, Timestamp,
    moves::{Interchangeable, Usable},
};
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
        apply::ReceivedDecision,
        diversions::UnreportedDiversions,
        report::{MAX_AGE, ReportSchedule, Slots},
        write_regions::WriteState,
    },
};

/// The time that an agent is assumed to need, after its process was suspended, to serve the
/// requests that piled up.
const CATCHES_UP: Duration = Duration::from_secs(1);

/// The interval between reports to the control plane while a client is using much of its quota at
/// this agent. "Much" means more than this agent would get if the quota were split equally among
/// all agents.
const BUSY_QUOTA_EVERY: Duration = Duration::from_millis(200);

/// The background task's state for one service of the active configuration.
#[derive(Debug)]
pub struct ServiceState {
    /// The part of the service's state that is shared with requests.
    pub service: Arc<Service>,
    slots: Slots,
    rhythm: ReportSchedule,
    read: Reading,
    pub(super) diversions: UnreportedDiversions,
    /// The last period during which the agent's process was suspended, as (end, start).
    stood_still: Option<(Timestamp, Timestamp)>,
    /// The period over which the request counts in this service's last report were collected.
    covered: Duration,
    /// When the token buckets of idle clients were last removed from the service's quota.
    tidied: Timestamp,
    /// Whether the control plane's decision was up to date when the routing was computed.
    fresh: bool,
    /// The earliest time at which one of the service's region drains or failure drills expires. The
    /// routing must be recomputed then.
    until: Option<Timestamp>,
    /// The plan that replaces the control plane's while a region and the control plane are lost.
    pub(super) contingency: Option<Plan>,
    pub(super) writes: WriteState,
    /// The regions that reads could use when the routing was computed.
    for_reads: Usable,
}

impl ServiceState {
    /// Creates the state for a newly configured service.
    pub fn new(service: Arc<Service>, now: Timestamp) -> Self {
        Self {
            slots: Slots::default(),
            rhythm: ReportSchedule::default(),
            read: Reading::new(service.counters()),
            diversions: UnreportedDiversions::new(&service),
            stood_still: None,
            covered: Duration::ZERO,
            tidied: now,
            fresh: false,
            until: None,
            contingency: None,
            writes: WriteState::default(),
            for_reads: Usable::All,
            service,
        }
    }

    /// Replaces the service's shared state with the version that was built for a new configuration.
    pub fn renew(&mut self, service: Arc<Service>) {
        self.diversions = UnreportedDiversions::new(&service);
        self.service = service;
    }

    /// Returns the service's counters since the agent started.
    pub fn counters(&self) -> Counters {
        self.read.get()
    }

    /// Returns how this service's requests are currently routed among its regions.
    pub fn way(&self) -> Arc<RegionRouting> {
        self.service.way.load_full()
    }

    /// Collects the service's new request counts from all CPU cores, for the next report.
    /// `stood_still` is the last period during which the agent's process was suspended, as (end,
    /// start).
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

    /// Periodically removes the token buckets of idle clients from the service's quota, and
    /// discards usage counts that are too old to report.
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

    /// Applies the request rate that the control plane has granted to this agent as its share of
    /// the service's quota.
    pub fn lend(&self, grant: &Grant) {
        if let Some(quota) = &self.service.quota {
            quota.lend(grant);
        }
    }

    /// Returns whether the service's routing must be recomputed, which is the case if any of
    /// these holds:
    ///
    /// * The control plane's decision has become stale, or up to date again.
    /// * A region drain or a failure drill has expired.
    /// * The write region has gone down or recovered.
    pub fn is_outdated(
        &self,
        held: Option<&ReceivedDecision<Steering>>,
        valid_for: Duration,
        now: Timestamp,
    ) -> bool {
        let fresh = held.is_some_and(|held| held.is_fresh(now, valid_for));
        fresh != self.fresh
            || self.until.is_some_and(|until| until <= now)
            || self.for_reads != self.usable_for_reads()
    }

    fn usable_for_reads(&self) -> Usable {
        let setting = self.service.interchangeable();
        let is_down = setting.reads_follow_writes() && self.service.is_write_region_down();
        setting.usable_regions(true, is_down)
    }

    /// Recomputes the service's routing and publishes it to requests.
    pub fn refresh(
        &mut self,
        held: Option<&ReceivedDecision<Steering>>,
        valid_for: Duration,
        pop: &PopId,
        now: Timestamp,
    ) {
        self.fresh = held.is_some_and(|held| held.is_fresh(now, valid_for));
        let steering = held.map(|held| &held.decision);
        self.until = steering.and_then(|steering| ends(steering, now));
        let replanned = steering
            .zip(self.contingency.clone())
            .map(|(steering, plan)| Steering {
                plan: Some(plan),
                ..steering.clone()
            });
        self.for_reads = self.usable_for_reads();
        let (setting, gate) = (self.service.interchangeable(), &self.service.write_gate);
        let mut regions = self.service.regions.iter();
        let writes_at = regions.position(|region| Some(region.index) == gate.region());
        let mut routing = RegionRouting::of(&Directions {
            steering: replanned.as_ref().or(steering),
            fresh: self.fresh || replanned.is_some(),
            pop,
            regions: &self.service.regions,
            home: writes_at.filter(|_| setting.reads_follow_writes()),
            now,
        });
        // Only the control plane can abort a drill, so a drill must not outlast contact with it.
        routing.drill.take_if(|_| !self.fresh);
        for (at, backend) in self.service.regions.iter().enumerate() {
            let is_drained = steering.is_some_and(|s| s.is_drained(backend.name.region(), now));
            let has_writes = writes_at == Some(at);
            let departure = &backend.shared.departure;
            departure.set_drained(match self.for_reads {
                Usable::All => is_drained && !routing.course.uses(at) && !has_writes,
                Usable::WriteRegion => !has_writes,
            });
            departure.set_takes_writes(
                setting == Interchangeable::Always || (has_writes && gate.closed_until().is_none()),
            );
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
            tracing::warn!(%service, "the control plane's failover plan is stale; trying regions in their configured \
                 order, each up to its share of traffic in that plan");
        } else if before.course != routing.course {
            tracing::debug!(%service, course = ?routing.course, "routing");
        }
        let drill = |routing: &RegionRouting| routing.drill.as_ref().map(|drill| drill.id.clone());
        let was = drill(before);
        let is = drill(routing);
        if was != is {
            tracing::warn!(%service, from = ?was, to = ?is, "a drill started or ended");
        }
    }

    pub(super) fn has_drain_or_drill(&self) -> bool {
        self.until.is_some()
    }

    /// Returns whether this service has anything to report to the control plane.
    pub fn is_awake(&self) -> bool {
        !self.slots.is_empty() || self.rhythm.is_urgent()
    }

    /// Returns whether this service may have to be reported before the next steady-state report.
    pub(super) fn is_active(&self, now: Timestamp) -> bool {
        let rhythm = &self.rhythm;
        rhythm.is_urgent() || rhythm.is_hot(now) || self.rehearses()
    }

    /// Returns whether a drill or a failover moves this service's traffic. Its backends are then reported more
    /// often, because a region that takes over another's traffic may fill up at any moment.
    pub(super) fn is_moving(&self) -> bool {
        let mut regions = self.service.regions.iter();
        self.rehearses() || regions.any(|region| region.shared.stance.load().is_shut())
    }

    /// Returns whether this service must be reported to the control plane now, ahead of the
    /// periodic schedule.
    pub fn is_urgent(&self) -> bool {
        self.rhythm.is_urgent()
    }

    /// Returns whether this service's periodic report to the control plane is due. `calm` is the
    /// normal report interval, and `hot` is the shorter one for a service with problems. Urgent
    /// reports are handled separately.
    pub fn is_due(&self, now: Timestamp, calm: Duration, hot: Duration) -> bool {
        !self.slots.is_empty() && self.rhythm.is_due(now, !self.rehearses(), (calm, hot))
    }

    /// Returns whether a failure drill is injecting faults into this service's requests at this
    /// agent. During a drill, the service is reported more often.
    pub fn rehearses(&self) -> bool {
        self.service.way.load().drill.is_some()
    }

    /// Returns the period over which the request counts in this service's last report were
    /// collected.
    pub fn covered(&self) -> Duration {
        self.covered
    }

    /// Builds this service's report to the control plane from the request counts that have not been
    /// reported yet.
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

/// Returns the next time at which one of a service's drains, or its drill, expires.
fn ends(steering: &Steering, now: Timestamp) -> Option<Timestamp> {
    let drains = steering.drains.values().map(|drain| drain.expires);
    let drills = steering.drill.iter().map(|drill| drill.ends);
    drains.chain(drills).filter(|end| now < *end).min()
}
