//! Scores a run by the responses that users received.

mod moves;

use std::{collections::BTreeSet, ops::Range};

use self::moves::Moves;
use crate::{
    model::{
        Stage,
        callers::{Answer, Outcome, Run},
    },
    scenario::calls::{Call, Caller, PRIORITIES},
};

/// The latency allowance in seconds. A successful response counts as good if it arrives within this
/// time plus [`TIMES_USUAL`] times the request's baseline latency.
const BEARABLE: f64 = 10.0;
const TIMES_USUAL: f64 = 3.0;

/// The statistics of one run. Shares are percentages of the users' requests.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Score {
    pub(crate) calls: usize,
    /// The main score: the percentage of requests that succeeded within both the client's deadline
    /// and the latency allowance, without moving needlessly.
    pub(crate) good: f64,
    /// The percentage of requests that would be good, had they not left their first region, or their
    /// endpoint under session affinity, without a [reason](crate::scenario::Scenario::reasons_to_leave).
    pub(crate) needless: f64,
    /// The number of users who had such a request.
    pub(crate) users_moved: f64,
    /// The percentage of good responses for each priority, highest priority first.
    pub(crate) by_priority: [f64; 4],
    /// The mean seconds that a client waited until a response, a rejection or its own timeout.
    pub(crate) waited: f64,
    /// The mean percentage of workers in the gateway's first region that were busy when a request
    /// was rejected.
    pub(crate) busy: f64,
    /// The percentage of requests that the gateway itself rejected with 503.
    pub(crate) refused: f64,
    /// The percentage of requests that got no response before the client's deadline.
    pub(crate) late: f64,
    /// The percentage of requests that were served by a region other than the gateway's first.
    pub(crate) moved: f64,
    /// The percentage of reads that succeeded in time, in whichever region.
    pub(crate) reads_served: f64,
    /// The percentage of writes that were served by a region other than the gateway's first.
    pub(crate) writes_moved: f64,
    /// The percentage of writes that left a region which [still served them](crate::scenario::Scenario::reasons_to_move_writes).
    pub(crate) writes_astray: f64,
    /// The median latency of successful responses, in milliseconds.
    pub(crate) p50: f64,
    pub(crate) p99: f64,
    /// The same percentile for the highest priority.
    pub(crate) critical_p99: f64,
    /// The mean milliseconds that a client waited for the gateway's 503.
    pub(crate) refused_after: f64,
    /// The number of requests in the whole run that were sent to an endpoint that was completely
    /// down.
    pub(crate) reached_dead: f64,
}

impl Score {
    /// Scores the requests that began after the warm-up.
    pub(crate) fn of(stage: &Stage, run: &Run) -> Self {
        Self::during(stage, run, stage.scenario.warm..stage.scenario.end)
    }

    /// Returns the percentage of requests that succeeded in time, in whichever region.
    pub(crate) fn served(&self) -> f64 {
        self.good + self.needless
    }

    /// Scores the requests that began within `span`.
    pub(crate) fn during(stage: &Stage, run: &Run, span: Range<f64>) -> Self {
        let [first, end] =
            [span.start, span.end].map(|at| stage.calls.partition_point(|c| c.at < at));
        let calls = stage.calls[first..end]
            .iter()
            .zip(&run.outcomes[first..end]);
        let calls: Vec<_> = calls
            .filter(|(call, _)| call.caller == Caller::User)
            .collect();
        let answers = || calls.iter().map(|(_, outcome)| outcome.answer);
        let is_served = |(call, outcome): &(&Call, &Outcome)| {
            let usual =
                stage.scenario.scale * stage.scenario.profile.usual(call.kind) * call.expense;
            outcome.answer.is_good() && outcome.took <= BEARABLE + TIMES_USUAL * usual
        };
        let moves = Moves::of(stage, run);
        let has_moved = |(call, outcome): &(&Call, &Outcome)| moves.has_left_region(call, outcome);
        let is_needless = |(call, outcome): &(&Call, &Outcome)| moves.is_needless(call, outcome);
        let needless = || {
            calls
                .iter()
                .filter(|one| is_served(one) && is_needless(one))
        };
        let is_good = |one: &(&Call, &Outcome)| is_served(one) && !is_needless(one);
        let of = |priority| {
            percent(
                calls
                    .iter()
                    .filter(|(call, _)| call.priority == priority)
                    .map(is_good),
            )
        };
        let sent = calls
            .iter()
            .filter(|(_, outcome)| outcome.answer != Answer::Unsent);
        let refused = calls
            .iter()
            .filter(|(_, outcome)| outcome.answer == Answer::Refused);
        let writes = calls.iter().filter(|(call, _)| !call.kind.method.is_safe());
        let reads = calls.iter().filter(|(call, _)| call.kind.method.is_safe());
        let good = calls.iter().filter(|(_, outcome)| outcome.answer.is_good());
        let milliseconds = |(_, outcome): &(&Call, &Outcome)| outcome.took * 1e3;
        let critical = good
            .clone()
            .filter(|(call, _)| call.priority == PRIORITIES[0]);
        let mut took: Vec<_> = good.map(milliseconds).collect();
        Self {
            calls: calls.len(),
            good: percent(calls.iter().map(is_good)),
            needless: percent(calls.iter().map(|one| is_served(one) && is_needless(one))),
            users_moved: BTreeSet::from_iter(needless().map(|(call, _)| call.user)).len() as f64,
            by_priority: PRIORITIES.map(of),
            waited: mean(sent.map(|(_, outcome)| outcome.took)),
            refused_after: mean(refused.clone().map(milliseconds)),
            busy: 100.0 * mean(refused.map(|(_, outcome)| outcome.busy)),
            refused: percent(answers().map(|answer| answer == Answer::Refused)),
            late: percent(answers().map(|answer| answer == Answer::Late)),
            moved: percent(calls.iter().map(has_moved)),
            reads_served: percent(reads.map(is_served)),
            writes_moved: percent(writes.clone().map(has_moved)),
            writes_astray: percent(writes.map(|(call, outcome)| moves.is_astray(call, outcome))),
            p50: quantile(&mut took, 0.5),
            p99: quantile(&mut took, 0.99),
            critical_p99: quantile(&mut Vec::from_iter(critical.map(milliseconds)), 0.99),
            reached_dead: run.reached_dead.into(),
        }
    }
}

fn percent(all: impl Iterator<Item = bool>) -> f64 {
    100.0 * mean(all.map(f64::from))
}

/// Returns the mean of the values, or 0 if there are none.
pub(crate) fn mean(all: impl Iterator<Item = f64>) -> f64 {
    let (sum, count) = all.fold((0.0, 0), |(sum, count), value| (sum + value, count + 1));
    sum / f64::from(u32::max(count, 1))
}

/// Returns the quantile `share` (0 to 1) of `values`, or 0 if there are none.
pub(crate) fn quantile(values: &mut [f64], share: f64) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    let at = (values.len() as f64 * share) as usize;
    values
        .get(at)
        .or(values.last())
        .copied()
        .unwrap_or_default()
}
