//! Computes a service's next failover plan, and activates it if it differs enough from the current
//! one.

use super::{FailoverMode, Observed, SteeringEvent, step::Stepping};
use crate::{
    plan::{
        self, Bounds, Change, Plan, PlanInput,
        whole::{self, WriteRegions},
        work_out,
    },
    rules::Mechanism,
};

impl Stepping<'_> {
    pub(super) fn plan(&mut self, seen: &Observed) {
        let all = self.input(seen);
        let writes = seen.writes.as_ref();
        let input = writes.map_or_else(|| all.clone(), |writes| writes.without_writes(&all));
        let followed = writes.filter(|writes| writes.interchangeable.reads_follow_writes());
        let is_manual = followed.is_none() && self.settings.mode == FailoverMode::Manual;
        match followed {
            Some(writes) => self.follow_writes(&all, writes, seen),
            None if is_manual => self.plan_manually(&input, writes),
            None => self.plan_automatically(&input, seen),
        }
        match &seen.proposed_writes {
            Some(proposed) => self.propose_writes(&all, proposed),
            None if is_manual => self.propose(&input),
            None => self.withdraw_proposal(),
        }
        let ramps = input
            .regions
            .values()
            .any(|region| region.takes() && region.admission < 1.0);
        if ramps {
            self.wake_at(self.now + plan::DWELL);
        }
    }

    fn input(&self, seen: &Observed) -> PlanInput {
        let mut regions = seen.regions.clone();
        for (name, region) in &mut regions {
            region.configured = region.capacity.is_some();
            region.capacity = region.capacity.or_else(|| {
                self.next
                    .learned
                    .get(name)
                    .copied()
                    .filter(|_| Mechanism::LearnedCapacity.decides())
            });
            region.drained = self.next.drains.contains_key(name);
        }
        PlanInput {
            regions,
            origins: seen.demand.clone(),
            target_utilization: self.settings.target_utilization,
            failback_per_second: self.settings.failback_per_second,
        }
    }

    fn follow_writes(&mut self, input: &PlanInput, writes: &WriteRegions, seen: &Observed) {
        let bounds = Bounds {
            held: self.next.plan.as_ref(),
            ..Bounds::default()
        };
        let mut plan = writes.work_out(input, bounds, self.now).plan;
        plan.give_room_to(&seen.cut_off);
        self.offer(plan);
    }

    fn propose_writes(&mut self, input: &PlanInput, writes: &WriteRegions) {
        let wanted = whole::plan(input, writes, self.now);
        let proposed = self.next.proposed.as_ref();
        if proposed.is_none_or(|proposed| proposed.homes().ne(wanted.homes())) {
            self.next.proposed = Some(wanted.clone());
            self.happened(SteeringEvent::WritesProposed(wanted));
        }
    }

    pub(super) fn withdraw_proposal(&mut self) {
        if self.next.proposed.take().is_some() {
            self.changed();
        }
    }

    fn plan_automatically(&mut self, input: &PlanInput, seen: &Observed) {
        let current = self.next.plan.as_ref();
        let bounds = Bounds {
            held: current,
            back: current,
            at_once: self.next.rehearsed(self.now),
            ..Bounds::default()
        };
        let mut planned = work_out(input, bounds, self.now);
        if planned.held_back && !Mechanism::GradualFailback.decides() {
            planned = work_out(
                input,
                Bounds {
                    back: None,
                    ..bounds
                },
                self.now,
            );
        }
        planned.plan.give_room_to(&seen.cut_off);
        if planned.held_back {
            self.wake_for_failback();
        }
        self.offer(planned.plan);
    }

    /// Schedules the next step of a gradual failback, one interval after the active plan was
    /// created.
    pub(super) fn wake_for_failback(&mut self) {
        let interval = plan::back_interval(self.settings.failback_per_second);
        let made = self.next.plan.as_ref().map(|plan| plan.created);
        let due = made.map_or(self.now, |made| made + interval);
        let due = if due > self.now {
            due
        } else {
            self.now + interval
        };
        self.wake_at(due);
    }

    /// Makes `plan` the active failover plan, unless it differs too little from the current plan. A
    /// change that is not urgent waits until the current plan has reached a minimum age.
    pub(super) fn offer(&mut self, plan: Plan) {
        let Some(current) = &self.next.plan else {
            if !plan.origins.is_empty() {
                self.put(plan, false);
            }
            return;
        };
        let due = current.created + plan::DWELL;
        match current.change(&plan, self.settings.target_utilization) {
            Change::None => {}
            Change::Headroom | Change::Gradual if self.now < due => self.wake_at(due),
            Change::Headroom | Change::Gradual | Change::Urgent => self.put(plan, false),
        }
    }

    /// Makes `plan` the service's active failover plan, and records events for the change and for
    /// any start or end of load shedding.
    pub(super) fn put(&mut self, plan: Plan, approved: bool) {
        let old = self.next.plan.replace(plan.clone());
        self.changed();
        let news = match &old {
            None => !plan.all_home(),
            Some(old) => old.deserves_event(&plan),
        };
        let shed = plan.shed;
        let demand = plan.demand();
        let sheds = plan.sheds();
        let shed_before = old.as_ref().is_some_and(Plan::sheds);
        if approved {
            self.happened(SteeringEvent::PlanApproved(plan));
        } else if news {
            let moved = old.map_or(0.0, |old| old.moved(&plan));
            self.happened(SteeringEvent::PlanChanged { plan, moved });
        }
        match (shed_before, sheds) {
            (false, true) => self.happened(SteeringEvent::ShedStarted { shed, demand }),
            (true, false) => self.happened(SteeringEvent::ShedEnded),
            _ => {}
        }
    }
}
