//! Tells a change of the failure rate from a run of failures by chance.

use std::time::Duration;

use super::{Rule, Score};
use crate::window::slot_start;

/// The least time before an onset that is compared, and its least
/// requests. In less time, the late answers of a dead backend look like a partial failure.
const SHORT_SPAN: Duration = Duration::from_millis(500);
const SHORT_VOLUME: u64 = 8;

/// Nats against the threshold itself that convict whatever came before: 8 failures in a row at 50 %.
const BEYOND_THRESHOLD: f64 = 5.5;

impl Rule {
    /// The strongest onset at which the failure rate changed; `best` is the strongest of all
    /// onsets. `sums` holds requests and bad requests since each slot, newest first.
    pub(super) fn strongest_change(
        &self,
        best: Score,
        sums: &[(u64, (u64, u64))],
        bar: (f64, u64),
    ) -> Score {
        if self.is_change(&best, sums, bar.0) {
            return best;
        }
        let all = sums;
        let scores = all.iter().map(|(index, sums)| {
            let score = self.since_onset(*index, *sums, bar);
            let changes = score.failing && self.is_change(&score, all, bar.0);
            Score {
                failing: changes,
                ..score
            }
        });
        scores.fold(Score::default(), |best, this| {
            match this.cmp_strength(&best).is_gt() {
                true => this,
                false => best,
            }
        })
    }

    /// Whether the failure rate changed at this onset. A backend that always fails a part of
    /// its requests has runs of failures by chance, which score many nats against a healthy
    /// baseline. So no time right before the onset may explain them as well, unless they are clearly
    /// beyond the threshold, as after a slow rise. `sums` holds requests and bad requests since each
    /// slot, newest first.
    fn is_change(&self, found: &Score, sums: &[(u64, (u64, u64))], bar: f64) -> bool {
        let since = (found.requests, found.bad);
        if nats_against(since, self.intolerable.min(0.999)) >= BEYOND_THRESHOLD {
            return true;
        }
        let mut long = shortly_before(found, sums).max(SHORT_VOLUME);
        let before = |long: u64| {
            let enough = since.0.saturating_add(long);
            let at = sums.partition_point(|(_, (requests, _))| *requests < enough);
            let (_, (requests, bad)) = sums.get(at)?;
            let (requests, bad) = (
                requests.saturating_sub(since.0),
                bad.saturating_sub(since.1),
            );
            Some((requests.max(1), bad as f64))
        };
        while let Some((requests, bad)) = before(long) {
            let rate = bad / requests as f64;
            if rate > self.tolerated && nats_against(since, rate.min(0.999)) < bar {
                return false;
            }
            let Some(longer) = long.checked_mul(2) else {
                break;
            };
            long = longer;
        }
        true
    }
}

/// Requests in the [`SHORT_SPAN`] before an onset.
fn shortly_before(found: &Score, sums: &[(u64, (u64, u64))]) -> u64 {
    let from = found.onset - SHORT_SPAN;
    let within = sums
        .iter()
        .take_while(|(slot, _)| slot_start(*slot) >= from);
    let requests = within.last().map_or(0, |(_, (requests, _))| *requests);
    requests.saturating_sub(found.requests)
}

/// Nats against the hypothesis that these bad requests come from the rate `theirs` and not from
/// their own.
fn nats_against((requests, bad): (u64, u64), theirs: f64) -> f64 {
    let share = |part: u64, rate: f64| match part {
        0 => 0.0,
        _ => part as f64 * (part as f64 / requests as f64 / rate).ln(),
    };
    share(bad, theirs) + share(requests - bad, 1.0 - theirs)
}
