//! Tells a change of the failure rate from a run of failures by chance.

use std::time::Duration;

use super::{Rule, Score};
use crate::window::slot_start;

/// The time before an onset is compared only where it holds this many times the requests since
/// the onset. A shorter time contains the first failures of the same outage and late answers.
const LONG_BEFORE: u64 = 6;

/// Least requests in the time before an onset that is compared.
const LONG_VOLUME: u64 = 20;

/// A threshold from this on asks whether a backend is dead. A lower one means that its owner wants it
/// opened while it still serves a part, also if its failures rise slowly.
pub(super) const DEAD: f64 = 0.9;

/// The least time before an onset that is compared for a backend that is alone, and its least
/// requests. In less time, the late answers of a dead backend look like a partial failure.
const SHORT_SPAN: Duration = Duration::from_millis(500);
const SHORT_VOLUME: u64 = 8;

/// Standard deviations by which the time before an onset may have failed more than its true rate.
const BY_CHANCE: f64 = 1.5;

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
    /// baseline. So no long time right before the onset may explain them as well. `sums` holds
    /// requests and bad requests since each slot, newest first.
    ///
    /// The doubt goes to the cheaper mistake. Opening a backend that is alone loses all that it
    /// still serves, so there a short time counts too, with the rate that was seen.
    fn is_change(&self, found: &Score, sums: &[(u64, (u64, u64))], bar: f64) -> bool {
        let since = (found.requests, found.bad);
        let (mut long, deviations) = match self.opens_only_if_dead {
            true => (shortly_before(found, sums).max(SHORT_VOLUME), 0.0),
            false => (
                since.0.saturating_mul(LONG_BEFORE).max(LONG_VOLUME),
                BY_CHANCE,
            ),
        };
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
            // The lowest rate that chance explains well.
            let rate = (bad - deviations * bad.sqrt()) / requests as f64;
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
