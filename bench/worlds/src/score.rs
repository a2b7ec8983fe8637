//! What users got of a run.

use std::ops::Range;

use crate::{
    model::{
        Stage,
        callers::{Answer, Outcome, Run},
    },
    world::calls::{Call, Caller, PRIORITIES},
};

/// An answer is good within so many seconds beyond [`TIMES_USUAL`] times its usual latency.
const BEARABLE: f64 = 10.0;
const TIMES_USUAL: f64 = 3.0;

/// Shares are in % of the users' calls.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Score {
    pub(crate) calls: usize,
    /// Good answers within the deadline and a bearable time: the score itself.
    pub(crate) good: f64,
    /// The same of each priority's calls, the most important first.
    pub(crate) by_priority: [f64; 4],
    /// A caller's mean seconds until any end: an answer, a refusal, or giving up.
    pub(crate) waited: f64,
    /// The share of their first region's workers that were busy when calls were refused.
    pub(crate) busy: f64,
    /// The gateway's own 503s.
    pub(crate) refused: f64,
    /// No answer within the deadline.
    pub(crate) late: f64,
    /// Answered by another region than the gateway's first.
    pub(crate) moved: f64,
    /// Latencies of good answers, in milliseconds.
    pub(crate) p50: f64,
    pub(crate) p99: f64,
    /// Requests of the whole run that were sent to an endpoint that could serve none.
    pub(crate) reached_dead: f64,
}

impl Score {
    /// Of the calls after the warm-up.
    pub(crate) fn of(stage: &Stage, run: &Run) -> Self {
        Self::during(stage, run, stage.world.warm..stage.world.end)
    }

    /// Of the calls that began in this time.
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
        let is_good = |(call, outcome): &(&Call, &Outcome)| {
            let usual = stage.world.scale * stage.world.profile.usual(call.kind);
            outcome.answer.is_good() && outcome.took <= BEARABLE + TIMES_USUAL * usual
        };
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
        let moved = calls.iter().map(|(call, outcome)| match outcome.answer {
            Answer::From { region, .. } => region != stage.order(call.agent)[0],
            Answer::Refused | Answer::Broken | Answer::Late | Answer::Unsent => false,
        });
        let good = calls.iter().filter(|(_, outcome)| outcome.answer.is_good());
        let mut took: Vec<_> = good.map(|(_, outcome)| outcome.took * 1e3).collect();
        Self {
            calls: calls.len(),
            good: percent(calls.iter().map(is_good)),
            by_priority: PRIORITIES.map(of),
            waited: mean(sent.map(|(_, outcome)| outcome.took)),
            busy: 100.0 * mean(refused.map(|(_, outcome)| outcome.busy)),
            refused: percent(answers().map(|answer| answer == Answer::Refused)),
            late: percent(answers().map(|answer| answer == Answer::Late)),
            moved: percent(moved),
            p50: quantile(&mut took, 0.5),
            p99: quantile(&mut took, 0.99),
            reached_dead: run.reached_dead.into(),
        }
    }
}

fn percent(all: impl Iterator<Item = bool>) -> f64 {
    100.0 * mean(all.map(f64::from))
}

/// 0 of nothing.
pub(crate) fn mean(all: impl Iterator<Item = f64>) -> f64 {
    let (sum, count) = all.fold((0.0, 0), |(sum, count), value| (sum + value, count + 1));
    sum / f64::from(u32::max(count, 1))
}

/// The value that this share of the values, 0 to 1, is below; 0 of none.
pub(crate) fn quantile(values: &mut [f64], share: f64) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    let at = (values.len() as f64 * share) as usize;
    values
        .get(at)
        .or(values.last())
        .copied()
        .unwrap_or_default()
}
