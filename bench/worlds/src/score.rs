//! What users got of a run.

use std::ops::Range;

use crate::{
    model::{
        Stage,
        callers::{Answer, Run},
    },
    world::calls::Caller,
};

/// Shares are in % of the users' calls.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Score {
    pub(crate) calls: usize,
    /// Good answers within the deadline: the score itself.
    pub(crate) good: f64,
    /// The same of the calls of priority `critical` or `high`.
    pub(crate) important: f64,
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
        let important = calls
            .iter()
            .filter(|(call, _)| matches!(call.priority, "critical" | "high"));
        let moved = calls.iter().map(|(call, outcome)| match outcome.answer {
            Answer::From { region, .. } => region != stage.order(call.agent)[0],
            Answer::Refused | Answer::Broken | Answer::Late => false,
        });
        let good = calls.iter().filter(|(_, outcome)| outcome.answer.is_good());
        let mut took: Vec<_> = good.map(|(_, outcome)| outcome.took * 1e3).collect();
        Self {
            calls: calls.len(),
            good: percent(answers().map(Answer::is_good)),
            important: percent(important.map(|(_, outcome)| outcome.answer.is_good())),
            refused: percent(answers().map(|answer| answer == Answer::Refused)),
            late: percent(answers().map(|answer| answer == Answer::Late)),
            moved: percent(moved),
            p50: quantile(&mut took, 0.5),
            p99: quantile(&mut took, 0.99),
            reached_dead: run.reached_dead.into(),
        }
    }
}

/// 0 of nothing.
fn percent(all: impl Iterator<Item = bool>) -> f64 {
    let (part, all) = all.fold((0, 0), |(part, all), is| (part + u32::from(is), all + 1));
    100.0 * f64::from(part) / f64::from(u32::max(all, 1))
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
