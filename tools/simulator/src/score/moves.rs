//! Decides whether a request that moved had a reason to.

use std::{collections::BTreeMap, ops::Range};

use crate::{
    model::{
        Stage,
        callers::{Answer, Outcome, Run},
    },
    scenario::{Instance, calls::Call},
};

/// For each region, the periods in which there is a reason to move.
type Reasons = [Vec<Range<f64>>; 3];

pub(super) struct Moves<'a> {
    stage: &'a Stage,
    to_leave: Reasons,
    to_move_writes: Reasons,
    to_change_endpoint: Reasons,
    /// The endpoint that first served each sticky user in each region.
    own_endpoints: BTreeMap<(u32, usize), Instance>,
}

impl<'a> Moves<'a> {
    pub(super) fn of(stage: &'a Stage, run: &Run) -> Self {
        let scenario = &stage.scenario;
        let mut own_endpoints = BTreeMap::new();
        for (call, outcome) in stage.calls.iter().zip(&run.outcomes) {
            if let Some(instance) = outcome.instance
                && scenario.sticky
                && outcome.answer.is_good()
            {
                own_endpoints
                    .entry((call.user, instance.region))
                    .or_insert(instance);
            }
        }
        Self {
            stage,
            to_leave: [0, 1, 2].map(|region| scenario.reasons_to_leave(region)),
            to_move_writes: [0, 1, 2].map(|region| scenario.reasons_to_move_writes(region)),
            to_change_endpoint: [0, 1, 2].map(|region| scenario.reasons_to_change_endpoint(region)),
            own_endpoints,
        }
    }

    /// Returns whether a region other than the gateway's first responded.
    pub(super) fn has_left_region(&self, call: &Call, outcome: &Outcome) -> bool {
        let first = self.stage.order(call.agent)[0];
        matches!(outcome.answer, Answer::From { region, .. } if region != first)
    }

    /// Returns whether a request left its region, or its user's endpoint, without a reason.
    pub(super) fn is_needless(&self, call: &Call, outcome: &Outcome) -> bool {
        let own = outcome
            .instance
            .and_then(|instance| self.own_endpoints.get(&(call.user, instance.region)));
        let has_changed_endpoint = own.is_some_and(|own| Some(*own) != outcome.instance);
        (self.has_left_region(call, outcome) && !self.has_reason(&self.to_leave, call, outcome))
            || (has_changed_endpoint && !self.has_reason(&self.to_change_endpoint, call, outcome))
    }

    /// Returns whether a write left a region that would have served it.
    pub(super) fn is_astray(&self, write: &Call, outcome: &Outcome) -> bool {
        self.has_left_region(write, outcome)
            && !self.has_reason(&self.to_move_writes, write, outcome)
    }

    fn has_reason(&self, reasons: &Reasons, call: &Call, outcome: &Outcome) -> bool {
        let ended = call.at + outcome.took + call.intended_wait();
        let overlaps = |period: &Range<f64>| period.start <= ended && call.at < period.end;
        reasons[self.stage.order(call.agent)[0]]
            .iter()
            .any(overlaps)
    }
}
