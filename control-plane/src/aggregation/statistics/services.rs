//! Tracks the demand and request outcomes of each service, as reported by this replica's agents.
//!
//! Failover plans depend on demand, so the measured rate must be smooth even though agents may
//! report only once per second. A report's counts are therefore spread evenly over the period that
//! it covers, and an agent's rate is measured up to its last report rather than up to the present.

mod agent_demand;
pub(crate) mod demand_caps;

use std::{
    collections::{BTreeMap, HashMap},
    ops::AddAssign,
    time::Duration,
};

use fleet_rules::{AgentId, ByPriority, PopId, Timestamp, ids::ServiceName, plan::RegionOrder};
use indexmap::IndexMap;
use parking_lot::Mutex;
use rampmeter_api::{convert::steering::from_by_priority, v1};

use self::{
    agent_demand::{AgentServiceDemand, scaled},
    demand_caps::RecentDemand,
};
use super::{
    Noted, SPAN,
    intake::{AGE_LIMIT_MS, BUDGET, COUNT_LIMIT},
};
use crate::store::{CallerView, ServiceView};

/// The period over which a service's request rate is averaged. It spans three of the reports that
/// agents send once per second, and is long enough to measure 100 requests per second to within 6%.
pub(crate) const DEMAND_SPAN: Duration = Duration::from_secs(3);

/// The interval at which agents report in steady state. An agent's first report is assumed to cover
/// this period.
const CALM_REPORT: Duration = Duration::from_secs(1);

/// The time without a report after which an agent is treated as having no demand: one and a half
/// steady-state report intervals.
pub(super) const REPORTED_WITHIN: Duration = Duration::from_millis(1500);

/// The longest period that one report from an agent is allowed to cover. If an agent stalls for
/// longer, its clients have already given up.
const COVERS_MOST: Duration = Duration::from_secs(60);

/// After a gap in an agent's reports, all reports that arrive within this time of the first one are
/// assumed to have been delayed together. Their requests are spread over the whole gap.
const TOGETHER: Duration = Duration::from_millis(250);

/// The shortest period over which a report's demand is spread. Two reports can arrive in the same
/// millisecond, and a period of zero would give an infinite rate.
const LEAST_STRETCH: Duration = Duration::from_millis(10);

/// The width of the time slots in which request outcomes are kept, in milliseconds.
const SLOT_MS: u64 = 100;

/// The period over which a service's recent request outcomes are measured to decide whether a
/// failover drill must be aborted.
const RECENT: Duration = Duration::from_secs(1);

/// The demand and outcome statistics of all services.
#[derive(Debug, Default)]
pub(crate) struct ServiceStatistics(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    agents: IndexMap<AgentId, Reporting>,
    services: HashMap<ServiceName, ServiceTotals>,
    /// The last time that inactive agents were removed from `agents`.
    cleaned: Timestamp,
}

/// The timing of one agent's reports, regardless of which services they mention.
#[derive(Debug, Clone, Copy)]
struct Reporting {
    /// The start of the period covered by the agent's first report.
    since: Timestamp,
    last_report: Timestamp,
    /// Whether the agent is reporting faster than usual, meaning that its last report arrived
    /// before the normal interval of one second was up.
    is_hot: bool,
    /// The remaining number of requests that will be accepted in this agent's reports, as of its
    /// last report. This limit protects against implausible counts.
    budget: u64,
    /// Describes the last gap in the agent's reports: when the first report after the gap arrived,
    /// and when the gap began. The requests in all reports that were delayed together are spread
    /// over that gap.
    late: Option<(Timestamp, Timestamp)>,
}

#[derive(Debug, Default)]
struct ServiceTotals {
    /// Each agent's demand for this service. The map has a fixed iteration order, so that
    /// floating-point sums of the rates are the same in every run.
    agents: IndexMap<AgentId, AgentServiceDemand>,
    /// The outcomes that the service's clients got for their requests, per time slot, oldest first.
    callers: fleet_rules::Buckets<CallerView>,
    /// The ID of the running failover drill, and the service's request outcomes since this replica
    /// learned of the drill.
    drill: Option<(String, CallerView)>,
    lately: RecentDemand,
}

/// The result of recording the per-service part of an agent's report: the services that now need
/// evaluating, and the problems that were found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Taken {
    /// Services that had no demand from this replica's agents before this report.
    pub woken: Vec<ServiceName>,
    /// Reported service names that are not in the configuration.
    pub unknown: Noted,
    /// Reported values that were implausible and have been capped.
    pub cut: Noted,
}

impl ServiceStatistics {
    /// Records each service's demand and request outcomes from one agent's report, received at
    /// `now`. A report that lists no services counts as zero demand.
    ///
    /// The reported demand is capped, so
    /// that one agent's inflated numbers cannot cause other agents' requests to be shed.
    /// `demand_of` returns a service's fleet-wide demand, or `None` if the service never sheds
    /// load.
    pub(crate) fn record(
        &self,
        agent: &AgentId,
        pop: &PopId,
        report: &v1::Report,
        known: impl Fn(&ServiceName) -> bool,
        demand_of: impl Fn(&ServiceName) -> Option<demand_caps::FleetDemand>,
        now: Timestamp,
    ) -> Taken {
        let mut taken = Taken::default();
        let mut inner = self.0.lock();
        let found = inner.agents.get_full(agent);
        let index = found.map_or(inner.agents.len(), |(index, ..)| index);
        let before = found.map(|(.., before)| *before);
        let covers = covers(report);
        let mut reporting = Reporting::again(before, covers, now);
        let from = reporting.covered_since(before, covers, now);
        for wire in &report.services {
            let name = match inner.services.get_key_value(wire.service.as_str()) {
                Some((name, _)) => Some(name.clone()),
                None => ServiceName::new(&wire.service).ok(),
            };
            let Some(name) = name.filter(&known) else {
                taken
                    .unknown
                    .note(|| wire.service.chars().take(80).collect());
                continue;
            };
            let said = demand(wire, &mut reporting.budget, &mut taken.cut);
            let callers = callers(wire, &mut taken.cut);
            let all = demand_of(&name);
            let woken = name.clone();
            let of_service = inner.services.entry(name).or_default();
            if of_service.agents.is_empty() {
                taken.woken.push(woken);
            }
            let demand = match all {
                // Apply the cap on plausible demand to the agent's total over the whole measuring
                // period. Capping each report separately would cut off random peaks but keep the
                // troughs, and so underestimate demand.
                Some(all) => {
                    let since = from.min(reporting.span(now, now).0);
                    of_service.believe(agent, since, now, said, &all, &mut taken.cut)
                }
                None => said,
            };
            let wanting = of_service.wanting(agent, pop);
            wanting.index = index;
            wanting.add(from, now, demand);
            wanting.judge(said.total(), demand.total());
            of_service.record_callers(callers, from, now);
        }
        inner.agents.insert(agent.clone(), reporting);
        taken
    }

    /// Summarises this replica's statistics for a service, for sharing with other replicas. Returns
    /// `None` if the service has no activity. `order` returns the service's regions in a POP's
    /// order of preference, and `drill` is the ID of the running failover drill.
    pub(crate) fn view(
        &self,
        name: &ServiceName,
        order: impl Fn(&PopId) -> RegionOrder,
        drill: Option<&str>,
        now: Timestamp,
    ) -> Option<ServiceView> {
        let mut inner = self.0.lock();
        let inner = &mut *inner;
        if now.since(inner.cleaned) >= CALM_REPORT {
            inner.cleaned = now;
            inner
                .agents
                .retain(|_, agent| now.since(agent.last_report) <= SPAN);
        }
        let of_service = inner.services.get_mut(name)?;
        of_service.forget(now);
        of_service.count_for(drill);
        let idle = of_service.agents.is_empty() && of_service.callers.is_empty();
        if idle && drill.is_none() {
            inner.services.remove(name);
            return None;
        }
        Some(ServiceView {
            origins: of_service.origins(&inner.agents, order, now),
            rates: of_service.rates(),
            recent: of_service.recent(now),
            drill: of_service.drill.clone(),
            ..ServiceView::default()
        })
    }

    /// Returns two values about an agent's demand for a service: the requests per second that were
    /// accepted as plausible, and the fraction of the reported demand that was discarded.
    pub(crate) fn believed(&self, name: &ServiceName, agent: &AgentId) -> (f64, f64) {
        let inner = self.0.lock();
        let wanting = inner.services.get(name).and_then(|s| s.agents.get(agent));
        wanting.map_or((0.0, 0.0), |w| (w.shown(), w.unbelieved()))
    }

    /// Returns each agent's last measured demand for a service, in requests per second.
    pub(crate) fn demand_by_agent(&self, name: &ServiceName) -> Vec<(AgentId, f64)> {
        let inner = self.0.lock();
        let agents = inner.services.get(name).into_iter().flat_map(|s| &s.agents);
        agents.map(|(id, of)| (id.clone(), of.latest())).collect()
    }

    /// Drops services that are no longer configured.
    pub(crate) fn retain(&self, keep: impl Fn(&ServiceName) -> bool) {
        self.0.lock().services.retain(|name, _| keep(name));
    }
}

impl Reporting {
    fn again(before: Option<Self>, covers: Duration, now: Timestamp) -> Self {
        let Some(before) = before else {
            return Self {
                since: now - covers.max(CALM_REPORT),
                last_report: now,
                is_hot: false,
                budget: BUDGET,
                late: None,
            };
        };
        let silence = now.since(before.last_report);
        let earned = silence.as_millis() as u64 * BUDGET / SPAN.as_millis() as u64;
        let late = (REPORTED_WITHIN..=SPAN).contains(&silence);
        Self {
            last_report: now,
            is_hot: silence < CALM_REPORT * 9 / 10,
            budget: before.budget.saturating_add(earned).min(BUDGET),
            late: late.then_some((now, before.last_report)).or(before.late),
            ..before
        }
    }

    /// Returns the start of the period covered by the report that has just arrived.
    fn covered_since(&self, before: Option<Self>, covers: Duration, now: Timestamp) -> Timestamp {
        let recent = before.filter(|before| now.since(before.last_report) <= REPORTED_WITHIN);
        let late = self
            .late
            .filter(|(came, _)| now.since(*came) <= TOGETHER)
            .map(|(_, since)| since);
        // If the agent is new or has been silent, assume that the report covers at least one
        // steady-state interval.
        let least = recent.map_or(now - CALM_REPORT, |before| before.last_report);
        let from = least.min(now - covers).min(now - LEAST_STRETCH);
        late.map_or(from, |late| late.min(from))
    }

    /// Returns the start and end of the period over which the agent's demand is averaged, for a
    /// service whose demand is known up to `known_until`.
    fn span(&self, known_until: Timestamp, now: Timestamp) -> (Timestamp, Timestamp) {
        let known = if self.is_hot {
            known_until.min(self.last_report)
        } else {
            self.last_report
        };
        let end = known.max(now - REPORTED_WITHIN);
        (self.since.max(end - DEMAND_SPAN), end)
    }
}

impl ServiceTotals {
    /// Returns the part of an agent's reported demand, `said`, that is plausible. Demand is capped
    /// so that one agent's inflated numbers cannot cause other agents' requests to be shed.
    /// [`demand_caps`] explains how the cap is chosen.
    fn believe(
        &mut self,
        agent: &AgentId,
        since: Timestamp,
        now: Timestamp,
        said: ByPriority,
        all: &demand_caps::FleetDemand,
        cut: &mut Noted,
    ) -> ByPriority {
        let lately = self.lately.follow(all, now);
        let wanting = self.agents.get(agent);
        let own = wanting.map_or(0.0, AgentServiceDemand::shown);
        let seconds = since.until(now).as_secs_f64();
        let before = seconds * wanting.map_or(0.0, |wanting| wanting.rate(since, now).total());
        let most = demand_caps::with_chance(seconds * demand_caps::believed(all, lately, own));
        if before + said.total() <= most {
            return said;
        }
        let rate = (before + said.total()) / seconds;
        let believed = most / seconds;
        cut.note(|| {
            format!("the reported demand of {rate:.0} requests/s was capped at {believed:.0}")
        });
        scaled(said, (most - before).max(0.0) / said.total().max(1.0))
    }

    fn wanting(&mut self, agent: &AgentId, pop: &PopId) -> &mut AgentServiceDemand {
        let wanting = self
            .agents
            .entry(agent.clone())
            .or_insert_with(|| AgentServiceDemand::of(pop));
        if wanting.pop != *pop {
            wanting.pop = pop.clone();
        }
        wanting
    }

    fn record_callers(&mut self, callers: CallerView, from: Timestamp, now: Timestamp) {
        if let Some((_, counts)) = &mut self.drill {
            *counts += callers;
        }
        // Choose over how many seconds to spread the reported request outcomes. Those of a punctual
        // report are all counted as happening now, whereas those of a delayed report are spread
        // over the period that it covers.
        let seconds = match from.until(now) {
            covered if covered <= REPORTED_WITHIN => 1,
            covered => covered.as_secs().max(1),
        };
        let each = callers.times(1.0 / seconds as f64);
        for ago in (0..seconds.min(SPAN.as_secs())).rev() {
            let slot = (now - Duration::from_secs(ago)).as_millis() / SLOT_MS;
            *self.callers.at(slot) += each;
        }
    }

    fn count_for(&mut self, drill: Option<&str>) {
        let counted = self.drill.as_ref().map(|(id, _)| id.as_str());
        if counted != drill {
            self.drill = drill.map(|id| (id.to_owned(), CallerView::default()));
        }
    }

    fn forget(&mut self, now: Timestamp) {
        let oldest = now - DEMAND_SPAN - REPORTED_WITHIN;
        self.agents.retain(|_, wanting| {
            wanting.stretches.retain(|s| s.to > oldest);
            !wanting.stretches.is_empty()
        });
        let oldest = (now - SPAN).as_millis() / SLOT_MS;
        self.callers.keep_from(oldest + 1);
    }

    fn origins(
        &mut self,
        reporting: &IndexMap<AgentId, Reporting>,
        order: impl Fn(&PopId) -> RegionOrder,
        now: Timestamp,
    ) -> BTreeMap<RegionOrder, ByPriority> {
        let mut pops = BTreeMap::<&PopId, ByPriority>::new();
        for (agent, wanting) in &mut self.agents {
            if let Some(reporting) = wanting.find(agent, reporting) {
                let (from, to) = reporting.span(wanting.known_until(now), now);
                let rate = wanting.rate(from, to);
                wanting.show(rate.total());
                *pops.entry(&wanting.pop).or_default() += rate;
            }
        }
        let mut origins = BTreeMap::<RegionOrder, ByPriority>::new();
        for (pop, rate) in pops {
            let order = order(pop);
            if !order.is_empty() && rate.total() > 0.0 {
                *origins.entry(order).or_default() += rate;
            }
        }
        origins
    }

    fn rates(&self) -> CallerView {
        per_second(self.callers.since(0), SPAN)
    }

    fn recent(&self, now: Timestamp) -> CallerView {
        let oldest = (now - RECENT).as_millis() / SLOT_MS;
        per_second(self.callers.since(oldest + 1), RECENT)
    }
}

/// Returns the length of the period that an agent's report covers. Envoy and HAProxy do not state the
/// period, so it is taken from the age of the oldest request outcomes in their report.
pub(super) fn covers(report: &v1::Report) -> Duration {
    let oldest = report.backends.iter().map(oldest).max();
    let covers = Duration::from_millis(report.covers_ms.into()).min(COVERS_MOST);
    covers.max(oldest.unwrap_or_default())
}

/// Returns the age of the oldest time slot in one backend's report.
pub(super) fn oldest(report: &v1::BackendReport) -> Duration {
    let ages = report.slots.iter().map(|slot| slot.age_ms);
    Duration::from_millis(ages.max().unwrap_or_default().min(AGE_LIMIT_MS).into())
}

/// Validates the demand that an agent reports for a service. The demand is capped at `budget`, the
/// number of requests that the agent may still report, and is then deducted from `budget`.
fn demand(wire: &v1::ServiceReport, budget: &mut u64, cut: &mut Noted) -> ByPriority {
    let said = wire.demand.unwrap_or_default();
    let said = match from_by_priority("demand", &said) {
        Ok(said) => said,
        Err(error) => {
            cut.note(|| format!("{}: {error}", wire.service));
            return ByPriority::default();
        }
    };
    let total = said.total();
    let left = *budget as f64;
    let kept = if total > left {
        cut.note(|| {
            format!(
                "{}: the reported demand of {total} requests was capped at {left}",
                wire.service
            )
        });
        scaled(said, left / total)
    } else {
        said
    };
    *budget = budget.saturating_sub(kept.total().ceil() as u64);
    kept
}

/// Returns a service's reported request outcomes, capped at plausible values.
fn callers(wire: &v1::ServiceReport, cut: &mut Noted) -> CallerView {
    let said = [
        wire.succeeded,
        wire.failed,
        wire.refused,
        wire.shed,
        wire.shadowed,
        wire.over_quota,
    ];
    let mut kept = said.map(|count| count.min(COUNT_LIMIT));
    kept[3] = kept[3].min(kept[2]);
    if kept != said {
        cut.note(|| {
            format!(
                "{}: the counts of succeeded, failed, rejected, shed, shadowed and over-quota \
                 requests {said:?} were capped at {kept:?}",
                wire.service
            )
        });
    }
    let [succeeded, failed, refused, shed, shadowed, over_quota] = kept.map(|count| count as f64);
    CallerView {
        succeeded,
        failed,
        refused,
        shed,
        shadowed,
        over_quota,
    }
}

impl AddAssign for CallerView {
    fn add_assign(&mut self, rhs: Self) {
        self.succeeded += rhs.succeeded;
        self.failed += rhs.failed;
        self.refused += rhs.refused;
        self.shed += rhs.shed;
        self.shadowed += rhs.shadowed;
        self.over_quota += rhs.over_quota;
    }
}

impl CallerView {
    fn times(self, by: f64) -> Self {
        Self {
            succeeded: self.succeeded * by,
            failed: self.failed * by,
            refused: self.refused * by,
            shed: self.shed * by,
            shadowed: self.shadowed * by,
            over_quota: self.over_quota * by,
        }
    }
}

/// Sums request counts and converts them to rates per second over the period `over`.
fn per_second<'a>(counts: impl Iterator<Item = &'a CallerView>, over: Duration) -> CallerView {
    let mut sum = CallerView::default();
    counts.for_each(|counts| sum += *counts);
    sum.times(1.0 / over.as_secs_f64())
}

#[cfg(test)]
mod tests;
