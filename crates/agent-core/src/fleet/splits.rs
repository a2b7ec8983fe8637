//! The background task's handling of traffic splits, such as canaries. It reports request outcomes
//! for both the original service and the split's target, and applies the control plane's rollbacks.
//! Without a control plane, the agent decides on rollbacks from its own requests.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use fleet_rules::{
    Timestamp,
    ids::ServiceName,
    split::{Comparison, Outcomes, USER_GROUPS, UserGroups},
};
use rampmeter_api::v1;

use crate::{
    admit::{
        counts::split::{GroupCounts, SplitState},
        snapshot::Snapshot,
    },
    fleet::{control::Control, guidance::Guidance},
};

/// The interval between reports about a traffic split, while neither the original service nor the
/// split's target has failed or slow requests.
const CALM: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct Splits {
    pub all: Vec<WatchedSplit>,
    /// The splits that the control plane has rolled back, or `None` if it has never rolled one
    /// back. The list may name splits that this agent's configuration does not define yet.
    pub(crate) of_fleet: Option<v1::RolledBackSplits>,
}

#[derive(Debug)]
pub struct WatchedSplit {
    pub service: ServiceName,
    pub target: ServiceName,
    pub state: Arc<SplitState>,
    /// The original service's request counts when this traffic split was last reported or
    /// evaluated. `taken_target` holds the counts of the split's target at that moment, and
    /// `taken_at` holds the time.
    taken_own: [u64; 3],
    taken_target: GroupCounts,
    taken_at: Timestamp,
    /// The request statistics from which this agent decides by itself whether to roll the traffic
    /// split back. They are collected only while no control plane is available.
    alone: Option<(Comparison, UserGroups)>,
    /// The reason why this agent rolled the traffic split back without a control plane, or `None`
    /// if it has not done so.
    pub local_rollback: Option<String>,
}

/// The outcomes of a traffic split's requests since the last report to the control plane.
struct NewOutcomes {
    /// The request outcomes on the two sides of a traffic split: first the route's original
    /// service, then the split's target.
    versions: [Outcomes; 2],
    user_groups: [Outcomes; USER_GROUPS],
}

impl Splits {
    /// Rebuilds the list of traffic splits from a new fleet file. This clears the rollbacks that
    /// this agent decided without a control plane.
    pub(super) fn configure(&mut self, table: &Snapshot) {
        let all = table
            .splits
            .iter()
            .map(|((service, target), state)| WatchedSplit {
                service: service.clone(),
                target: target.clone(),
                state: state.clone(),
                taken_own: state.own_counts(),
                taken_target: state.target_counts(),
                taken_at: Timestamp::default(),
                alone: None,
                local_rollback: None,
            });
        self.all = all.collect();
        self.apply();
    }

    /// Stores the control plane's list of rolled-back traffic splits, and applies it to this
    /// agent's splits. Returns whether the list changed.
    pub fn take_rollbacks(&mut self, list: v1::RolledBackSplits) -> bool {
        if self
            .of_fleet
            .as_ref()
            .map_or(&[][..], |known| &known.splits)
            == list.splits
        {
            return false;
        }
        self.of_fleet = Some(list);
        self.apply();
        true
    }

    fn apply(&self) {
        let listed = self.of_fleet.iter().flat_map(|list| &list.splits);
        let of_fleet = BTreeSet::from_iter(listed.map(|split| (&*split.service, &*split.target)));
        for WatchedSplit {
            service,
            target,
            state,
            local_rollback,
            ..
        } in &self.all
        {
            let by_fleet = of_fleet.contains(&(service.as_str(), target.as_str()));
            let rolled_back = by_fleet || local_rollback.is_some();
            match (state.set_rolled_back(rolled_back), rolled_back) {
                (true, true) => {
                    tracing::warn!(%service, %target, by_fleet, why = local_rollback, "traffic split rolled back");
                }
                (true, false) => tracing::info!(%service, %target, "traffic split resumed"),
                (false, _) => {}
            }
        }
    }
}

impl WatchedSplit {
    /// Returns the traffic split's request outcomes since the last report, or `None` if no report
    /// is due.
    ///
    /// Failed or slow requests make a report due sooner, whether they occur at the split's target
    /// or at the original service. If only the target's failures were reported early, the target
    /// would be blamed for a problem that affects both sides.
    fn take(&mut self, least_interval: Duration, now: Timestamp) -> Option<NewOutcomes> {
        let own = self.state.own_counts();
        let target = self.state.target_counts();
        if (own, target) == (self.taken_own, self.taken_target) {
            return None;
        }
        let outcomes =
            |new: &dyn Fn(usize) -> u64| Outcomes::new([0, 1, 2].map(|count| new(count) as f64));
        let of_group =
            |group: usize, count: usize| target[group][count] - self.taken_target[group][count];
        let new = NewOutcomes {
            versions: [
                outcomes(&|count| own[count] - self.taken_own[count]),
                outcomes(&|count| (0..target.len()).map(|group| of_group(group, count)).sum()),
            ],
            user_groups: std::array::from_fn(|group| outcomes(&|count| of_group(group, count))),
        };
        let has_trouble = new
            .versions
            .iter()
            .any(|outcomes| outcomes.failed + outcomes.slow > 0.0);
        let interval = if has_trouble { least_interval } else { CALM };
        if now.since(self.taken_at) < interval {
            return None;
        }
        self.taken_own = own;
        self.taken_target = target;
        self.taken_at = now;
        (!self.state.is_rolled_back()).then_some(new)
    }

    /// Decides from this agent's own requests whether the traffic split must be rolled back, and
    /// returns `true` if so. This is used while no control plane is available.
    fn judge_alone(&mut self, now: Timestamp) -> bool {
        let Some(new) = self.take(Duration::ZERO, now) else {
            return false;
        };
        let (all, users) = self.alone.get_or_insert_default();
        all.add(new.versions, now);
        users.add(new.user_groups, now);
        self.local_rollback = all
            .verdict_without(&users.worst(now), all, now)
            .map(|verdict| verdict.to_string());
        self.local_rollback.is_some()
    }

    fn report(&mut self, least_interval: Duration, now: Timestamp) -> Option<v1::SplitReport> {
        let mut report = v1::SplitReport::default();
        let new = self.take(least_interval, now)?;
        let wire = |outcomes: Outcomes| v1::SplitOutcomes {
            requests: outcomes.requests,
            failed: outcomes.failed,
            slow: outcomes.slow,
        };
        [report.service_outcomes, report.target_outcomes] = new.versions.map(wire).map(Some);
        if new.user_groups != [Outcomes::default(); USER_GROUPS] {
            report.user_groups = new.user_groups.map(wire).into();
        }
        report.service = self.service.to_string();
        report.target = self.target.to_string();
        Some(report)
    }
}

impl Control {
    /// Reports the request outcomes of traffic splits to the control plane when they are due. If no
    /// control plane is available, the agent decides by itself whether to roll each split back.
    pub(super) fn watch_splits(&mut self, now: Timestamp) {
        let link = self
            .link
            .as_ref()
            .filter(|_| self.guidance() == Guidance::Guided);
        let mut report = v1::UsageReport::default();
        let mut has_changed = false;
        for split in &mut self.splits.all {
            match link {
                None => has_changed |= split.judge_alone(now),
                Some(link) if link.has_room() => {
                    has_changed |= split.local_rollback.take().is_some();
                    split.alone = None;
                    report.splits.extend(
                        split
                            .report(link.hot, now)
                            .filter(|of| !self.stage.isolates(&of.target)),
                    );
                }
                Some(_) => {}
            }
        }
        if let Some(link) = link.filter(|_| !report.splits.is_empty()) {
            link.usage(report);
        }
        if has_changed {
            self.splits.apply();
        }
    }
}
