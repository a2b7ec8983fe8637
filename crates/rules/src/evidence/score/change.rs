//! Distinguishes a real change in the failure rate from consecutive failures that occur by chance.
//! Without this check, a backend that always fails a share of its requests would eventually trip
//! its breaker.

use std::time::Duration;

use super::{Rule, Score};
use crate::window::slot_start;

/// The minimum duration (`SHORT_SPAN`) and request count (`SHORT_VOLUME`) of the traffic sample
/// before a suspected fault. The sample shows whether the failure rate has really changed. A
/// smaller sample could consist of a dying backend's last responses, and make it seem that the
/// backend had always failed some requests.
const SHORT_SPAN: Duration = Duration::from_millis(500);
const SHORT_VOLUME: u64 = 8;

/// The evidence, in nats, needed to conclude that the failure rate is clearly above the configured
/// threshold. The breaker may then open even if the rate did not change suddenly. At a threshold of
/// 50 %, 8 consecutive failures are enough.
const BEYOND_THRESHOLD: f64 = 5.5;

impl Rule {
    /// Tries every time slot as the start of a fault, and returns the strongest evidence score. A
    /// score counts as failing only if the failure rate really changed at its start time.
    ///
    /// `best` is the strongest score without that condition. For each time slot, newest first,
    /// `sums` holds the numbers of all requests and of failed requests from that slot until now.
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
            if this.cmp_strength(&best).is_gt() {
                this
            } else {
                best
            }
        })
    }

    /// Returns whether the failure rate really changed at `found.onset`.
    ///
    /// A backend that always fails some requests will sometimes fail several in a row by chance.
    /// Such failures count only in two cases. Either they are much more frequent than just before,
    /// or their rate is clearly above the threshold, which catches a slow rise.
    ///
    /// For each time slot, newest first, `sums` holds the numbers of all requests and of failed
    /// requests from that slot until now.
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
            let requests = requests.saturating_sub(since.0);
            let bad = bad.saturating_sub(since.1);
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

/// Returns the number of requests in the [`SHORT_SPAN`] before the suspected start of the fault.
fn shortly_before(found: &Score, sums: &[(u64, (u64, u64))]) -> u64 {
    let from = found.onset - SHORT_SPAN;
    let within = sums
        .iter()
        .take_while(|(slot, _)| slot_start(*slot) >= from);
    let requests = within.last().map_or(0, |(_, (requests, _))| *requests);
    requests.saturating_sub(found.requests)
}

/// Returns how strongly `bad` failures out of `requests` contradict the assumed failure rate
/// `theirs`. The result is a log-likelihood ratio in nats.
fn nats_against((requests, bad): (u64, u64), theirs: f64) -> f64 {
    let share = |part: u64, rate: f64| match part {
        0 => 0.0,
        _ => part as f64 * (part as f64 / requests as f64 / rate).ln(),
    };
    share(bad, theirs) + share(requests - bad, 1.0 - theirs)
}
