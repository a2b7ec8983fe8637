//! Windowed quickest detection: Page's CUSUM written as a scan over every
//! possible onset, so that it is a pure function of the window.

mod change;
mod late;

use std::{cmp::Ordering, time::Duration};

pub use crate::baseline::{Baseline, LEARNED};
use crate::{
    accused::Blamed,
    ids::{AgentId, PopId},
    outcome::FailureCounts,
    policy::BreakerPolicy,
    time::Timestamp,
    window::{Counts, Seen, Window, first_slot, slot_start},
};

use late::Late;

/// Score at which evidence convicts, in nats.
pub const CONVICT_SCORE: f64 = 16.0;

/// Share of the score and volume that must remain without the worst witness. To ask for all of
/// it would cost a fleet of 4 POPs two more failed requests a decision and gain nothing, since
/// a lone accuser is a suspect already.
const CONFIRM_SHARE: f64 = 2.0 / 3.0;

/// Score that must remain without the worst witness.
pub const CONFIRM_SCORE: f64 = CONVICT_SCORE * CONFIRM_SHARE;

/// Why a breaker opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum TripReason {
    /// The failure rate reached its threshold.
    FailureRate,
    /// The rate of failures and overloads together reached its threshold.
    OverloadRate,
    /// The rate of slow calls reached its threshold.
    SlowCallRate,
    /// A trial failed.
    TrialFailed,
    /// An operator's override.
    Override,
}

impl TripReason {
    /// The rules about rates, in the order in which they are evaluated.
    pub const RATES: [Self; 3] = [Self::FailureRate, Self::OverloadRate, Self::SlowCallRate];
}

/// Strength of one rule's evidence in one window.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Score {
    /// Log-likelihood ratio at the best onset, in nats; 0 without evidence.
    pub nats: f64,
    /// The best onset.
    pub onset: Timestamp,
    /// Requests since then.
    pub requests: u64,
    /// Bad ones by the rule since then.
    pub bad: u64,
    /// Score, rate and volume all reached their thresholds.
    pub failing: bool,
}

impl Score {
    /// Failing scores are stronger than others; then more nats are.
    pub fn cmp_strength(&self, other: &Self) -> Ordering {
        let failing = self.failing.cmp(&other.failing);
        failing.then(self.nats.total_cmp(&other.nats))
    }
}

/// Score from which on evidence leans towards failing: about one failure and no
/// success since the onset.
pub const LEAN_SCORE: f64 = 3.0;

/// Requests needed to convict while the throttle meters. A backend that takes every other
/// request refuses this many in a row by chance in 0.4 % of cases.
pub(crate) const METERED_VOLUME: u64 = 8;

/// An agent that has not reported for this long saw no traffic: with traffic, agents report at
/// least once a second.
const SILENCE: Duration = Duration::from_secs(1);

/// One rule over a rate, with the weights that policy and baseline give it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Rule {
    /// Its name.
    pub reason: TripReason,
    /// Tolerated rate, p0.
    pub tolerated: f64,
    /// Intolerable rate, p1, and the share of bad requests needed to convict.
    pub intolerable: f64,
    /// Nats for each bad request, positive.
    bad: f64,
    /// Nats for each good one, negative.
    good: f64,
    /// Requests needed to convict.
    volume: u64,
    /// Below `intolerable` the throttle meters: a run of bad requests does not convict while
    /// others are still served.
    metered: bool,
    /// All reports up to this time are in. Where the throttle meters, a run of bad requests
    /// that began later does not convict: failures are reported at once and successes up to a
    /// second later.
    known: Timestamp,
    /// The same for one of [`HEARD_SHARE`](crate::vantage::HEARD_SHARE) agents.
    partly_known: Timestamp,
    /// Everyday refusals long before the others do not count: see [`Late`]. A single POP has too few
    /// requests to tell them from those of a backend that is nearly overloaded.
    forgives: bool,
}

impl Rule {
    /// `None` if the policy switched the rule off, or `reason` is not one of
    /// [`TripReason::RATES`].
    pub fn new(reason: TripReason, policy: &BreakerPolicy, baseline: Baseline) -> Option<Self> {
        let intolerable = match reason {
            TripReason::FailureRate => policy.failure_rate_threshold,
            TripReason::OverloadRate => policy.overload_rate_threshold,
            TripReason::SlowCallRate => {
                // Slow is better than nothing, unless a file says otherwise.
                let learned = policy.slow_call_factor > 0.0 && !policy.is_alone;
                if policy.slow_call_duration.is_none() && !learned {
                    return None;
                }
                policy.slow_call_rate_threshold
            }
            TripReason::TrialFailed | TripReason::Override => return None,
        };
        // A threshold of 100 % would give a success infinite weight, and one
        // below p0 a negative weight to a failure.
        let p1 = intolerable.clamp(0.001, 0.99);
        let p0 = baseline.tolerated(reason).min(p1 / 2.0);
        let metered = reason == TripReason::OverloadRate && policy.overload_throttle;
        let volume = u64::from(policy.min_request_volume);
        Some(Self {
            reason,
            tolerated: p0,
            intolerable,
            bad: (p1 / p0).ln(),
            good: ((1.0 - p1) / (1.0 - p0)).ln(),
            volume: if metered {
                volume.max(METERED_VOLUME)
            } else {
                volume
            },
            metered,
            known: Timestamp::from_millis(u64::MAX),
            partly_known: Timestamp::from_millis(u64::MAX),
            forgives: false,
        })
    }

    /// The rule for a view with all reports up to the first time, and a part of them up to the second;
    /// agents silent for longer than [`SILENCE`] had no traffic.
    pub(crate) fn known_until(&self, [all, part]: [Timestamp; 2], now: Timestamp) -> Self {
        Self {
            known: all.max(now - SILENCE),
            partly_known: part.max(now - SILENCE),
            ..*self
        }
    }

    /// The rule for the requests of a whole fleet.
    pub(crate) fn forgiving(&self) -> Self {
        Self {
            forgives: true,
            ..*self
        }
    }

    /// Whether the throttle meters what this rule counts.
    pub(crate) const fn is_metered(&self) -> bool {
        self.metered
    }

    /// The rules in force, in the order in which they are evaluated.
    pub fn all(policy: &BreakerPolicy, baseline: Baseline) -> Vec<Self> {
        TripReason::RATES
            .into_iter()
            .filter_map(|reason| Self::new(reason, policy, baseline))
            .collect()
    }

    /// Bad requests by this rule, never more than requests.
    pub fn bad_of(&self, counts: Counts) -> u64 {
        let bad = match self.reason {
            TripReason::OverloadRate => counts.failures.saturating_add(counts.overloads),
            TripReason::SlowCallRate => counts.slow,
            _ => counts.failures,
        };
        bad.min(counts.requests)
    }

    /// Outcomes as this rule counts them.
    pub(crate) fn of(&self, seen: Seen) -> Counts {
        match self.reason {
            TripReason::SlowCallRate => seen.as_slow(),
            _ => seen.counts,
        }
    }

    /// Sum over `window` since `since`, as this rule counts.
    pub(crate) fn total(&self, window: &Window, since: Timestamp) -> Counts {
        self.of(window.seen_since(since))
    }

    /// The oldest slot that may have a bad outcome by this rule.
    pub(crate) fn first_bad(&self, window: &Window) -> Option<u64> {
        window.oldest_slot(|seen| match self.reason {
            TripReason::OverloadRate => seen.counts.failures + seen.counts.overloads > 0,
            TripReason::SlowCallRate => seen.counts.slow + seen.overdue > 0,
            _ => seen.counts.failures > 0,
        })
    }

    /// Log-likelihood ratio of `bad` of `requests`, in nats.
    pub fn nats(&self, requests: u64, bad: u64) -> f64 {
        bad as f64 * self.bad + requests.saturating_sub(bad) as f64 * self.good
    }

    /// Score from which on a POP votes failing: one failure without a success, also where an
    /// unlearned baseline makes a failure weigh less than [`LEAN_SCORE`].
    pub fn lean(&self) -> f64 {
        self.bad.min(LEAN_SCORE)
    }

    /// Scores the outcomes in `window` since `since`.
    pub fn score(&self, window: &Window, since: Timestamp) -> Score {
        let bar = (CONVICT_SCORE, self.volume);
        self.scan(window, None, since, bar)
    }

    /// Scores the outcomes in `window` since `since`, without `part` of them.
    pub fn score_without(&self, window: &Window, part: &Window, since: Timestamp) -> Score {
        self.confirm(window, Some(part), since)
    }

    /// Scores a `window` that lacks the worst witnesses.
    pub(crate) fn confirms(&self, window: &Window, since: Timestamp) -> Score {
        self.confirm(window, None, since)
    }

    fn confirm(&self, window: &Window, without: Option<&Window>, since: Timestamp) -> Score {
        let bar = (CONFIRM_SCORE, (self.volume * 2).div_ceil(3));
        self.scan(window, without, since, bar)
    }

    /// The scan over every onset: sums are integers, so that equal traffic gives
    /// equal scores whatever the order it was added in.
    fn scan(
        &self,
        window: &Window,
        without: Option<&Window>,
        since: Timestamp,
        bar: (f64, u64),
    ) -> Score {
        let Some(first_bad) = self.first_bad(window) else {
            return Score::default();
        };
        let first = first_slot(since);
        let newest_first = window.newest_first_without(without);
        let slots = newest_first.take_while(|(index, _)| *index >= first);
        let slots = slots.map(|(index, seen)| (index, self.of(seen)));
        let mut best = Score::default();
        let (mut requests, mut bad) = (0_u64, 0_u64);
        let mut late = Late::new(self.forgives);
        for (index, counts) in slots.clone() {
            // An earlier onset only adds served requests.
            if index < first_bad && requests >= bar.1 {
                break;
            }
            late.add(
                index,
                (requests, bad),
                (counts.requests, self.bad_of(counts)),
            );
            requests = requests.saturating_add(counts.requests);
            bad = bad.saturating_add(self.bad_of(counts));
            let this = self.since_onset(index, (requests, bad), bar);
            if this.cmp_strength(&best).is_gt() {
                best = this;
            }
        }
        if best.failing {
            let sums = slots.scan((0_u64, 0_u64), |(requests, bad), (index, counts)| {
                *requests = requests.saturating_add(counts.requests);
                *bad = bad.saturating_add(self.bad_of(counts));
                Some((index, (*requests, *bad)))
            });
            best = self.strongest_change(best, &sums.collect::<Vec<_>>(), bar);
        }
        let spare = best.requests.saturating_sub(bar.1);
        best.failing &= !self.metered || late.is_down(self, best.onset, spare);
        best
    }

    /// The score of one onset.
    fn since_onset(&self, index: u64, (requests, bad): (u64, u64), bar: (f64, u64)) -> Score {
        let nats = self.nats(requests, bad);
        Score {
            nats,
            onset: slot_start(index),
            requests,
            bad,
            failing: nats >= bar.0
                && bad as f64 >= self.intolerable * requests as f64
                && requests >= bar.1,
        }
    }
}

/// Scores `window` by one rule. Zero for a rule that is switched off.
pub fn score(
    window: &Window,
    rule: TripReason,
    policy: &BreakerPolicy,
    baseline: Baseline,
) -> Score {
    Rule::new(rule, policy, baseline)
        .map(|rule| rule.score(window, Timestamp::default()))
        .unwrap_or_default()
}

/// Why a backend was, or was not, convicted.
#[derive(Debug, Clone, PartialEq)]
pub struct Evidence {
    /// The rule with the strongest evidence.
    pub rule: TripReason,
    /// Score without the worst POP; with one active POP, without its worst agent. `failing` if
    /// it confirms.
    pub score: Score,
    /// Score over all agents, suspects included.
    pub overall: Score,
    /// Tolerated rate, p0.
    pub tolerated: f64,
    /// Intolerable rate, p1.
    pub intolerable: f64,
    /// POPs with traffic in the window.
    pub pops_active: u32,
    /// POPs that vote failing.
    pub pops_failing: u32,
    /// Votes needed for the fleet; 0 where an unbroken run of bad requests has convicted it.
    pub pops_needed: u32,
    /// Per POP, most suspicious first.
    pub pops: Vec<PopEvidence>,
    /// Lone failing agents.
    pub suspects: Vec<Suspect>,
    /// Share of known agents that report, 0 to 1.
    pub coverage: f64,
    /// The one URL, caller or endpoint that causes the failures.
    pub blamed: Option<Blamed>,
    /// How requests failed over the last ten seconds.
    pub failures: FailureCounts,
}

impl Evidence {
    /// Nats that [`Evidence::score`] needs. Less where a witness was left out, because
    /// [`Evidence::overall`] must convict as well.
    pub fn score_needed(&self) -> f64 {
        match &self.pops[..] {
            [only] if only.left_out.is_none() => CONVICT_SCORE,
            _ => CONFIRM_SCORE,
        }
    }
}

/// One POP's share of the evidence.
#[derive(Debug, Clone, PartialEq)]
pub struct PopEvidence {
    /// The POP.
    pub pop: PopId,
    /// After leaving out its worst agent, if it is not the only one.
    pub score: Score,
    /// Agents with traffic.
    pub agents: u32,
    /// It votes that the backend fails.
    pub votes_failing: bool,
    /// Convicted by itself.
    pub failing: bool,
    /// The agent that was left out.
    pub left_out: Option<AgentId>,
}

/// An agent whose evidence no other agent confirms.
#[derive(Debug, Clone, PartialEq)]
pub struct Suspect {
    /// The agent.
    pub agent: AgentId,
    /// Its POP.
    pub pop: PopId,
    /// Its own evidence.
    pub score: Score,
}
