//! Demand and outcomes of each service, from this replica's agents.
//!
//! Plans depend on demand, so it must be smooth although agents may report only once a second.
//! So a report's counts are spread evenly over the time it covers, and an agent's rate is
//! measured up to its last report, not up to now.

pub mod claims;
mod wanting;

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    ops::AddAssign,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use breaker_core::{AgentId, ByPriority, PopId, Timestamp, ids::ServiceName, plan::RegionOrder};
use indexmap::IndexMap;
use rampmeter_api::{convert::steering::from_by_priority, v1};

use super::{
    Noted, SPAN,
    intake::{AGE_LIMIT_MS, BUDGET, COUNT_LIMIT},
};
use crate::store::{CallerView, ServiceView};
use claims::RecentDemand;
use wanting::{Wanting, scaled};

/// Demand is taken over this much: three calm reports, and long enough that a
/// hundred requests a second are known to 6 %.
const DEMAND_SPAN: Duration = Duration::from_secs(3);

/// Agents report once a second in calm times: what the first report covers.
const CALM_REPORT: Duration = Duration::from_secs(1);

/// An agent that did not report for this long has no demand any more: a calm
/// report and a half.
pub(super) const REPORTED_WITHIN: Duration = Duration::from_millis(1500);

/// Longest time that a report can cover: after a longer stall of a gateway, its clients have
/// given up.
const COVERS_MOST: Duration = Duration::from_secs(60);

/// Delayed reports arrive together: within this of the first one.
const TOGETHER: Duration = Duration::from_millis(250);

/// Two reports may arrive in one millisecond, but no demand is spread over none.
const LEAST_STRETCH: Duration = Duration::from_millis(10);

/// What callers got is kept in slots of this many milliseconds.
const SLOT_MS: u64 = 100;

/// What a drill's guard looks at.
const RECENT: Duration = Duration::from_secs(1);

/// The figures of services.
#[derive(Debug, Default)]
pub struct Services(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    agents: IndexMap<AgentId, Reporting>,
    services: HashMap<ServiceName, ServiceFigures>,
    /// When `agents` was last rid of those that are gone.
    cleaned: Timestamp,
}

/// When an agent reported, about any service or none.
#[derive(Debug, Clone, Copy)]
struct Reporting {
    /// Its first report covers the time since then.
    since: Timestamp,
    last_report: Timestamp,
    /// That one came sooner than a calm report would.
    is_hot: bool,
    /// Requests it may still claim, as of its last report.
    budget: u64,
    /// When its first report after a gap arrived, and since when there was none: the
    /// time that this and the reports delayed with it cover together.
    late: Option<(Timestamp, Timestamp)>,
}

#[derive(Debug, Default)]
struct ServiceFigures {
    /// Ordered, so that sums of rates are the same in every run.
    agents: IndexMap<AgentId, Wanting>,
    /// By slot, oldest first.
    callers: VecDeque<(u64, CallerView)>,
    /// What they got since this replica learned of the running drill.
    drill: Option<(String, CallerView)>,
    lately: RecentDemand,
}

/// The problems in a report's services.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Taken {
    /// Services that no agent of this replica wanted before.
    pub woken: Vec<ServiceName>,
    /// Names that are no services of ours.
    pub unknown: Noted,
    /// Figures that were cut.
    pub cut: Noted,
}

impl Services {
    /// Takes in one agent's report, received at `now`. One without services counts as no
    /// demand.
    pub fn record(
        &self,
        agent: &AgentId,
        pop: &PopId,
        report: &v1::Report,
        known: impl Fn(&ServiceName) -> bool,
        now: Timestamp,
    ) -> Taken {
        self.record_within(agent, pop, report, known, |_| None, now)
    }

    /// As [`record`](Self::record), where an agent's claim must not take from others:
    /// `demand` returns a service's known demand, `None` if nothing is shed for it.
    pub fn record_within(
        &self,
        agent: &AgentId,
        pop: &PopId,
        report: &v1::Report,
        known: impl Fn(&ServiceName) -> bool,
        demand_of: impl Fn(&ServiceName) -> Option<claims::Known>,
        now: Timestamp,
    ) -> Taken {
        let mut taken = Taken::default();
        let mut inner = self.lock();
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
                // Cutting single reports would lose their random peaks and keep their troughs.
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

    /// This replica's view of a service, for its register; `None` without
    /// activity. `order` has the regions of the service as a POP prefers them,
    /// `drill` is the one that runs.
    pub fn view(
        &self,
        name: &ServiceName,
        order: impl Fn(&PopId) -> RegionOrder,
        drill: Option<&str>,
        now: Timestamp,
    ) -> Option<ServiceView> {
        let mut inner = self.lock();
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

    /// Requests a second that an agent is believed to want of a service, and the share of its reports that is not.
    pub(crate) fn believed(&self, name: &ServiceName, agent: &AgentId) -> (f64, f64) {
        let inner = self.lock();
        let wanting = inner.services.get(name).and_then(|s| s.agents.get(agent));
        wanting.map_or((0.0, 0.0), |w| (w.shown(), w.unbelieved()))
    }

    /// Drops services that are no longer configured.
    pub fn retain(&self, keep: impl Fn(&ServiceName) -> bool) {
        self.lock().services.retain(|name, _| keep(name));
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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

    /// Since when the report that just arrived counted.
    fn covered_since(&self, before: Option<Self>, covers: Duration, now: Timestamp) -> Timestamp {
        let recent = before.filter(|before| now.since(before.last_report) <= REPORTED_WITHIN);
        let late = self
            .late
            .filter(|(came, _)| now.since(*came) <= TOGETHER)
            .map(|(_, since)| since);
        // Of an agent that is new here, or was away, at least a calm report.
        let least = recent.map_or(now - CALM_REPORT, |before| before.last_report);
        let from = least.min(now - covers).min(now - LEAST_STRETCH);
        late.map_or(from, |late| late.min(from))
    }

    /// The time over which its demand is taken, for a service whose demand is `known_until` then.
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

impl ServiceFigures {
    /// Cuts the demand that an agent reports to what cannot take from others; see [`claims`].
    fn believe(
        &mut self,
        agent: &AgentId,
        since: Timestamp,
        now: Timestamp,
        said: ByPriority,
        all: &claims::Known,
        cut: &mut Noted,
    ) -> ByPriority {
        let lately = self.lately.follow(all, now);
        let wanting = self.agents.get(agent);
        let own = wanting.map_or(0.0, Wanting::shown);
        let seconds = since.until(now).as_secs_f64();
        let before = seconds * wanting.map_or(0.0, |wanting| wanting.rate(since, now).total());
        let most = claims::with_chance(seconds * claims::believed(all, lately, own));
        if before + said.total() <= most {
            return said;
        }
        let (rate, believed) = ((before + said.total()) / seconds, most / seconds);
        cut.note(|| format!("wants {rate:.0} requests a second: {believed:.0} are believed"));
        scaled(said, (most - before).max(0.0) / said.total().max(1.0))
    }

    fn wanting(&mut self, agent: &AgentId, pop: &PopId) -> &mut Wanting {
        let wanting = self
            .agents
            .entry(agent.clone())
            .or_insert_with(|| Wanting::of(pop));
        if wanting.pop != *pop {
            wanting.pop = pop.clone();
        }
        wanting
    }

    fn record_callers(&mut self, callers: CallerView, from: Timestamp, now: Timestamp) {
        if let Some((_, counts)) = &mut self.drill {
            *counts += callers;
        }
        // A regular report counts now; one that covers more time is spread over its seconds.
        let seconds = match from.until(now) {
            covered if covered <= REPORTED_WITHIN => 1,
            covered => covered.as_secs().max(1),
        };
        let each = callers.times(1.0 / seconds as f64);
        for ago in (0..seconds.min(SPAN.as_secs())).rev() {
            self.add_callers(each, now - Duration::from_secs(ago));
        }
    }

    fn add_callers(&mut self, callers: CallerView, at: Timestamp) {
        let slot = at.as_millis() / SLOT_MS;
        let before = self.callers.iter().rposition(|(known, _)| *known < slot);
        let place = before.map_or(0, |at| at + 1);
        match self.callers.get_mut(place) {
            Some((same, sum)) if *same == slot => *sum += callers,
            _ => self.callers.insert(place, (slot, callers)),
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
        self.callers.retain(|(slot, _)| *slot > oldest);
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
        per_second(self.callers.iter().map(|(_, callers)| callers), SPAN)
    }

    fn recent(&self, now: Timestamp) -> CallerView {
        let oldest = (now - RECENT).as_millis() / SLOT_MS;
        let recent = self.callers.iter().filter(|(slot, _)| *slot > oldest);
        per_second(recent.map(|(_, callers)| callers), RECENT)
    }
}

/// The time that a report covers. Agents of older versions do not report it, but their
/// slots have ages.
pub(super) fn covers(report: &v1::Report) -> Duration {
    let oldest = report.backends.iter().map(oldest).max();
    let covers = Duration::from_millis(report.covers_ms.into()).min(COVERS_MOST);
    covers.max(oldest.unwrap_or_default())
}

/// Age of the oldest slot of one backend.
pub(super) fn oldest(report: &v1::BackendReport) -> Duration {
    let ages = report.slots.iter().map(|slot| slot.age_ms);
    Duration::from_millis(ages.max().unwrap_or_default().min(AGE_LIMIT_MS).into())
}

/// Demand that can be true: whole requests, no more than the agent may claim.
fn demand(wire: &v1::ServiceReport, budget: &mut u64, cut: &mut Noted) -> ByPriority {
    let said = wire.demand.unwrap_or_default();
    let said = match from_by_priority("demand", &said) {
        Ok(said) => said,
        Err(error) => {
            cut.note(|| format!("{}: {error}", wire.service));
            return ByPriority::default();
        }
    };
    let (total, left) = (said.total(), *budget as f64);
    let kept = if total > left {
        cut.note(|| format!("{}: demand {total} cut to {left}", wire.service));
        scaled(said, left / total)
    } else {
        said
    };
    *budget = budget.saturating_sub(kept.total().ceil() as u64);
    kept
}

/// What callers got, as far as it can be true.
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
                "{}: succeeded, failed, refused, shed, shadowed, over quota {said:?} cut to {kept:?}",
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

/// Counts over some time as a rate.
fn per_second<'a>(counts: impl Iterator<Item = &'a CallerView>, over: Duration) -> CallerView {
    let mut sum = CallerView::default();
    counts.for_each(|counts| sum += *counts);
    sum.times(1.0 / over.as_secs_f64())
}

#[cfg(test)]
mod tests;
