//! Implements failover mode `manual`, in which an operator must approve any plan that sends traffic
//! to an additional region.

use super::{FailoverMode, SteeringEvent, step::Stepping};
use crate::{
    ids::RegionName,
    plan::{
        self, Bounds, Change, OriginPlan, Plan, PlanInput, RegionOrder,
        whole::{Within, WriteRegions},
        work_out,
    },
};

/// A region counts as unused by a group of POPs if it gets at most this share of the group's
/// demand. In mode `manual`, sending traffic to an unused region needs an operator's approval.
const UNUSED: f64 = 1e-6;

/// The tiny share of traffic that keeps a full region counted as in use. A group of POPs keeps
/// sending this share there while the group's requests are being shed. The group can then send more
/// to the region later without an operator's approval.
const FOOTHOLD: f64 = 2.0 * UNUSED;

/// An operator is asked to approve an additional region only if it would get at least this share of
/// a POP group's demand.
const WORTH_ASKING: f64 = 0.01;

impl Stepping<'_> {
    pub(super) fn plan_manually(&mut self, input: &PlanInput, writes: Option<&WriteRegions>) {
        let mut used = within(self.next.plan.as_ref(), input);
        // Reads need no approval to use the region that has the writes.
        for (order, at) in writes.iter().flat_map(|writes| &writes.of) {
            if let Some(is_used) = used.get_mut(order).and_then(|used| used.get_mut(*at)) {
                *is_used = true;
            }
        }
        let current = self.next.plan.as_ref();
        let bounds = Bounds {
            held: current,
            back: current,
            at_once: self.next.rehearsed(self.now),
            within: Some(&used),
            ..Bounds::default()
        };
        let mut planned = work_out(input, bounds, self.now);
        if planned.held_back {
            self.wake_for_failback();
        }
        stay(&mut planned.plan, self.next.plan.as_ref(), &used);
        self.offer(planned.plan);
    }

    /// Asks an operator to approve a new failover plan, if the best plan needs regions that the
    /// active plan does not use. The best plan is the one that mode `automatic` would reach after
    /// any gradual failback.
    pub(super) fn propose(&mut self, input: &PlanInput) {
        let bounds = Bounds {
            held: self.next.proposed.as_ref().or(self.next.plan.as_ref()),
            ..Bounds::default()
        };
        let wanted = work_out(input, bounds, self.now).plan;
        let used = within(self.next.plan.as_ref(), input);
        if !needs_more(&wanted, &used) {
            return self.withdraw_proposal();
        }
        let new = self.next.proposed.as_ref().is_none_or(|proposed| {
            proposed.change(&wanted, self.settings.target_utilization) > Change::Headroom
                && self.now >= proposed.created + plan::DWELL
        });
        if new {
            let deserves_event = self
                .next
                .proposed
                .as_ref()
                .is_none_or(|proposed| proposed.deserves_event(&wanted));
            self.next.proposed = Some(wanted.clone());
            self.changed();
            if deserves_event {
                self.happened(SteeringEvent::PlanProposed(wanted));
            }
        }
    }

    pub(super) fn approve(&mut self) {
        let manual = self.settings.mode == FailoverMode::Manual;
        let Some(mut plan) = self.next.proposed.take_if(|_| manual) else {
            return;
        };
        let part = plan::back_part(
            self.settings.failback_per_second,
            plan::back_interval(self.settings.failback_per_second),
        );
        if let Some(current) = &self.next.plan {
            begin(&mut plan, current, part);
        }
        seal(&mut plan);
        plan.created = self.now;
        self.put(plan, true);
    }
}

/// Returns the regions that each group of POPs may use without an operator's approval. These are
/// the regions that the group already uses, or its first choice if it uses no region yet. If all of
/// these regions are drained, the group may use any region.
fn within(current: Option<&Plan>, input: &PlanInput) -> Within {
    let drained = |name: &RegionName| input.regions.get(name).is_some_and(|r| r.drained);
    let of = |order: &RegionOrder| {
        let current = current.and_then(|plan| plan.origins.get(order));
        let shares = current.map_or(&[][..], |origin| &origin.shares);
        let used: Vec<bool> = if shares.iter().any(|s| *s > UNUSED) {
            shares.iter().map(|s| *s > UNUSED).collect()
        } else {
            order.iter().enumerate().map(|(at, _)| at == 0).collect()
        };
        let mut regions = order.iter().zip(&used).filter(|(_, used)| **used);
        if regions.all(|(name, _)| drained(name)) {
            vec![true; order.len()]
        } else {
            used
        }
    };
    let orders = input.origins.keys();
    orders.map(|order| (order.clone(), of(order))).collect()
}

/// Adjusts a new failover plan so that no group of POPs loses the regions that an operator approved
/// for it:
///
/// - If none of the group's regions admits requests, the group keeps its previous shares. Clients
///   are then rejected with the breaker's reason instead of being shed.
/// - If the group's regions are full, the group keeps a tiny share in each, so that they still
///   count as in use.
fn stay(plan: &mut Plan, current: Option<&Plan>, used: &Within) {
    let regions = &plan.regions;
    for (order, origin) in &mut plan.origins {
        let used = order.iter().zip(used.get(order).into_iter().flatten());
        let takes = |(name, used): (_, &bool)| {
            *used && regions.get(name).is_some_and(plan::RegionStatistics::takes)
        };
        let takes: Vec<bool> = used.map(takes).collect();
        if takes.contains(&true) {
            let shed = 1.0 - origin.shares.iter().sum::<f64>();
            if shed > FOOTHOLD * takes.len() as f64 {
                let shares = origin.shares.iter_mut().zip(&takes);
                shares
                    .filter(|(_, takes)| **takes)
                    .for_each(|(share, _)| *share = share.max(FOOTHOLD));
            }
            continue;
        }
        match current.and_then(|current| current.origins.get(order)) {
            Some(current) => origin.shares.clone_from(&current.shares),
            None => {
                if let Some(home) = origin.shares.first_mut() {
                    *home = 1.0;
                }
            }
        }
    }
    seal(plan);
}

/// Sets the plan's spare capacity (headroom) to zero, so that agents cannot move rejected requests
/// to an unapproved region.
fn seal(plan: &mut Plan) {
    for origin in plan.origins.values_mut() {
        origin.headrooms.fill(0.0);
    }
    plan.recount();
}

fn needs_more(wanted: &Plan, used: &Within) -> bool {
    wanted.origins.iter().any(|(order, origin)| {
        let used = used.get(order).into_iter().flatten();
        let mut pairs = origin.shares.iter().zip(used);
        origin.demand > 0.0 && pairs.any(|(share, used)| *share >= WORTH_ASKING && !used)
    })
}

/// Makes a newly approved failback start gradually, by adjusting `plan` so that only the share
/// `part` of the demand moves at first. If the traffic's current region no longer admits requests,
/// all of the traffic moves at once.
fn begin(plan: &mut Plan, current: &Plan, part: f64) {
    let regions = &plan.regions;
    for (order, origin) in &mut plan.origins {
        let Some(current) = current.origins.get(order) else {
            continue;
        };
        let lives = |(name, share): (_, &f64)| {
            *share <= UNUSED || regions.get(name).is_some_and(plan::RegionStatistics::takes)
        };
        let back = OriginPlan::outward(origin, current);
        if current.outward(origin) > UNUSED
            || back <= part
            || !order.iter().zip(&current.shares).all(lives)
        {
            continue;
        }
        for (share, old) in origin.shares.iter_mut().zip(&current.shares) {
            *share = old + (*share - old) * part / back;
        }
    }
}
