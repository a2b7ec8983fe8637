//! Scores the evidence that a backend has begun to fail.
//!
//! The method is Page's CUSUM change detection, written as a scan over every possible onset (start
//! time of the fault). The score is therefore a pure function of the window of outcomes, and every
//! replica computes the same value.

mod change;
mod late;

pub(crate) use self::late::HEARD_SHARE;

use std::{cmp::Ordering, time::Duration};

use crate::{
    evidence::Baseline,
    evidence::outlier::Outlier,
    ids::{AgentId, PopId},
    outcome::FailureCounts,
    policy::BreakerPolicy,
    rules::Exception,
    time::Timestamp,
    window::{Counts, Seen, Window, first_slot, slot_start},
};

use late::Late;

/// The log-likelihood score, in nats, at which the evidence is strong enough to open a breaker.
pub const CONVICT_SCORE: f64 = 16.0;

/// The share of the normal thresholds that is needed to confirm a backend's fault. A fault is
/// confirmed by checking the score and the request count again, without the agent or point of
/// presence (POP) that has the most failures.
///
/// Requiring 100 % would make a fleet of 4 POPs fail two more requests before opening the breaker.
/// It would add no safety, because failures seen by only one agent are excluded either way.
const CONFIRM_SHARE: f64 = 2.0 / 3.0;

/// The evidence of failure, in nats, that must remain after excluding the agent or point of
/// presence (POP) with the most failures. This confirms that a fault is not just one broken network
/// path.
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
    /// A trial request failed.
    TrialFailed,
    /// An operator forced the breaker open.
    Override,
}

impl TripReason {
    /// The reasons that are based on a rate, in the order in which they are evaluated.
    pub const RATES: [Self; 3] = [Self::FailureRate, Self::OverloadRate, Self::SlowCallRate];
}

/// The strength of the evidence that a backend is failing, judged by one rate: failures, overload
/// responses or slow calls.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Score {
    /// The strength of the evidence that the backend has been failing from the time `onset`. This
    /// is the log-likelihood ratio of "failing" against "healthy", in nats. 0 means no evidence.
    pub nats: f64,
    /// The most likely time at which the fault began.
    pub onset: Timestamp,
    /// The number of requests after the estimated start of the fault.
    pub requests: u64,
    /// The number of failed or slow requests after the estimated start of the fault.
    pub bad: u64,
    /// Whether the backend counts as failing, because the evidence score, the failure rate and the
    /// number of requests have all reached their thresholds.
    pub failing: bool,
}

impl Score {
    /// Compares two scores by how strongly they indicate a fault. A score marked as `failing` beats
    /// one that is not. If both are marked alike, the higher log-likelihood ratio wins.
    pub fn cmp_strength(&self, other: &Self) -> Ordering {
        let failing = self.failing.cmp(&other.failing);
        failing.then(self.nats.total_cmp(&other.nats))
    }
}

/// The evidence score, in nats, at which a backend is first suspected of failing. One failed
/// request with no success after it scores about this much.
pub const LEAN_SCORE: f64 = 3.0;

/// The minimum number of requests needed for overload responses to open a breaker while the
/// throttle is enabled. This keeps a merely overloaded backend from looking dead: one that accepts
/// half of its requests has only a 0.4 % chance of rejecting this many in a row.
pub(crate) const THROTTLED_VOLUME: u64 = 8;

/// An agent that has not reported for this long is assumed to have had no traffic. Agents with
/// traffic report at least once per second.
const SILENCE: Duration = Duration::from_secs(1);

/// A rule that opens a breaker when the backend's failure, overload or slow-call rate is too high.
/// Each request adds a weight to the evidence of a fault. The weights are derived from the breaker
/// policy and the backend's normal rates.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Rule {
    /// Which rate this rule checks: failures, overload responses or slow calls.
    pub reason: TripReason,
    /// The rate of failed or slow requests that is considered normal (p0).
    pub tolerated: f64,
    /// The rate of failed or slow requests at which the breaker opens (p1).
    pub intolerable: f64,
    /// The amount, in nats, by which each failed or slow request raises the evidence that the
    /// backend is failing.
    bad: f64,
    /// The amount, in nats, that each successful request adds to the evidence that the backend is
    /// failing. The amount is negative.
    good: f64,
    /// The minimum number of requests needed to open the breaker.
    volume: u64,
    /// Whether a backend that rejects only some requests is throttled instead of having its breaker
    /// opened. If so, a series of rejections does not open the breaker as long as other requests
    /// are being served.
    throttled: bool,
    /// The time up to which all agents have reported their request outcomes. With the throttle
    /// enabled, overload responses that began after this time cannot open the breaker yet. The
    /// breaker waits because agents report successes up to a second later than failures, so the
    /// backend may look worse than it is.
    known: Timestamp,
    /// The time up to which a sample of the agents has reported its request outcomes. The sample
    /// contains at least one in [`HEARD_SHARE`] agents. If there are
    /// enough overload responses, the sample is sufficient to open the breaker before all agents
    /// have reported.
    partly_known: Timestamp,
    /// Whether to ignore isolated overload responses from long before the current fault when
    /// deciding if the backend is down (see [`Late`]). This is set only when scoring the whole
    /// fleet, because a single point of presence has too few requests to tell such noise from a
    /// nearly overloaded backend.
    forgives: bool,
}

impl Rule {
    /// Creates the rule for `reason`. Returns `None` if the policy disables the rule, or if
    /// `reason` is not one of [`TripReason::RATES`].
    pub fn new(reason: TripReason, policy: &BreakerPolicy, baseline: Baseline) -> Option<Self> {
        let intolerable = match reason {
            TripReason::FailureRate => policy.failure_rate_threshold,
            TripReason::OverloadRate => policy.overload_rate_threshold,
            TripReason::SlowCallRate => {
                // Do not open the breaker for slowness if no other region can serve, because a slow
                // backend is better than no backend. An explicitly configured `slow_call_duration`
                // still applies.
                let learned = policy.slow_call_factor > 0.0 && !policy.is_alone;
                if policy.slow_call_duration.is_none() && !learned {
                    return None;
                }
                policy.slow_call_rate_threshold
            }
            TripReason::TrialFailed | TripReason::Override => return None,
        };
        // Clamp the rates. A threshold of 100 % would give a success infinite weight, and a
        // threshold below the normal rate would give a failure negative weight.
        let p1 = intolerable.clamp(0.001, 0.99);
        let p0 = baseline.tolerated(reason).min(p1 / 2.0);
        let throttled = reason == TripReason::OverloadRate && policy.overload_throttle;
        let volume = u64::from(policy.min_request_volume);
        Some(Self {
            reason,
            tolerated: p0,
            intolerable,
            bad: (p1 / p0).ln(),
            good: ((1.0 - p1) / (1.0 - p0)).ln(),
            volume: if throttled {
                volume.max(THROTTLED_VOLUME)
            } else {
                volume
            },
            throttled,
            known: Timestamp::from_millis(u64::MAX),
            partly_known: Timestamp::from_millis(u64::MAX),
            forgives: false,
        })
    }

    /// Returns a copy of the rule that takes reporting delays into account. All agents have
    /// reported up to the time `all`, and a sample of them up to the time `part`. Agents silent for
    /// longer than [`SILENCE`] are assumed to have had no traffic.
    pub(crate) fn known_until(&self, [all, part]: [Timestamp; 2], now: Timestamp) -> Self {
        Self {
            known: all.max(now - SILENCE),
            partly_known: part.max(now - SILENCE),
            ..*self
        }
    }

    /// Returns a copy of the rule that ignores isolated rejections from long before a fault began.
    /// This is used when scoring the whole fleet's outcomes.
    pub(crate) fn forgiving(&self) -> Self {
        Self {
            forgives: true,
            ..*self
        }
    }

    /// Returns whether this rule counts overload responses while throttling is enabled. A backend
    /// that still serves some requests is then throttled instead of having its breaker opened.
    pub(crate) const fn is_throttled(&self) -> bool {
        self.throttled
    }

    /// Returns whether `score` would count as failing, if the backend did not still serve some requests.
    pub(crate) fn spares_overloaded(&self, score: &Score) -> bool {
        let counts = (score.requests, score.bad);
        self.throttled
            && !score.failing
            && self
                .since_onset(0, counts, (CONVICT_SCORE, self.volume))
                .failing
    }

    /// Returns the rules that the policy enables, in the order in which they are evaluated.
    pub fn all(policy: &BreakerPolicy, baseline: Baseline) -> Vec<Self> {
        TripReason::RATES
            .into_iter()
            .filter_map(|reason| Self::new(reason, policy, baseline))
            .collect()
    }

    /// Returns the number of requests that this rule counts as failed or slow, capped at the total
    /// number of requests.
    pub fn bad_of(&self, counts: Counts) -> u64 {
        let bad = match self.reason {
            TripReason::OverloadRate => counts.failures.saturating_add(counts.overloads),
            TripReason::SlowCallRate => counts.slow,
            _ => counts.failures,
        };
        bad.min(counts.requests)
    }

    /// Returns the request counts from `seen` that this rule scores. For the slow-call rule, the
    /// counts include requests that are still in flight and already overdue.
    pub(crate) fn of(&self, seen: Seen) -> Counts {
        match self.reason {
            TripReason::SlowCallRate => seen.as_slow(),
            _ => seen.counts,
        }
    }

    /// Returns the total counts of the request outcomes that `window` recorded after the time
    /// `since`. For the slow-call rule, the counts include overdue requests.
    pub(crate) fn total(&self, window: &Window, since: Timestamp) -> Counts {
        self.of(window.seen_since(since))
    }

    /// Returns the oldest time slot that may contain a request this rule counts as failed or slow.
    pub(crate) fn first_bad(&self, window: &Window) -> Option<u64> {
        window.oldest_slot(|seen| match self.reason {
            TripReason::OverloadRate => seen.counts.failures + seen.counts.overloads > 0,
            TripReason::SlowCallRate => seen.counts.slow + seen.overdue > 0,
            _ => seen.counts.failures > 0,
        })
    }

    /// Returns the strength of the evidence that a backend is failing, given `bad` failed or slow
    /// requests out of `requests`. The result is a log-likelihood ratio in nats.
    pub fn nats(&self, requests: u64, bad: u64) -> f64 {
        bad as f64 * self.bad + requests.saturating_sub(bad) as f64 * self.good
    }

    /// Returns the evidence score at which a point of presence (POP) votes that the backend is
    /// failing. The result is [`LEAN_SCORE`], capped at the score of a single failure, so that one
    /// failure with no success after it is always enough. The cap takes effect until the backend's
    /// normal failure rate has been learned.
    pub fn lean(&self) -> f64 {
        self.bad.min(LEAN_SCORE)
    }

    /// Returns the strength of the evidence that the backend is failing, based on the request
    /// outcomes in `window` after the time `since`.
    pub fn score(&self, window: &Window, since: Timestamp) -> Score {
        let bar = (CONVICT_SCORE, self.volume);
        self.scan(window, None, since, bar)
    }

    /// Returns the evidence of a fault without the request outcomes of one agent or point of
    /// presence (`part`). Only outcomes in `window` after the time `since` count. The result only
    /// confirms a fault, so the thresholds are lower than for a full score.
    pub fn score_without(&self, window: &Window, part: &Window, since: Timestamp) -> Score {
        self.confirm(window, Some(part), since)
    }

    /// Returns the evidence of a fault that is visible without the worst agents or points of
    /// presence. The caller must already have removed their request outcomes from `window`. The
    /// result only confirms a fault, so the thresholds are lower than for a full score.
    pub(crate) fn confirms(&self, window: &Window, since: Timestamp) -> Score {
        self.confirm(window, None, since)
    }

    fn confirm(&self, window: &Window, without: Option<&Window>, since: Timestamp) -> Score {
        let bar = (CONFIRM_SCORE, (self.volume * 2).div_ceil(3));
        self.scan(window, without, since, bar)
    }

    /// Returns the strongest evidence of a fault, trying every time slot as the fault's start.
    /// Request counts are summed as integers, so that the score does not depend on the order in
    /// which outcomes were recorded.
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
        let mut requests = 0_u64;
        let mut bad = 0_u64;
        let mut late = Late::new(self.forgives);
        for (index, counts) in slots.clone() {
            // Stop looking further back in time, because there are no older failures. An earlier
            // start of the fault would only add successful requests.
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
        if best.failing && self.throttled && !late.is_down(self, best.onset, spare) {
            best.failing = !Exception::StillServes.is_on();
        }
        best
    }

    /// Returns the evidence score under the assumption that the fault began in time slot `index`.
    /// `bar` holds two thresholds for counting as failing: first the minimum score, then the
    /// minimum number of requests.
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

/// Returns how strongly the request outcomes in `window` indicate a fault under one rule, such as
/// the failure rate. Returns a zero score if the policy disables the rule.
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

/// The evidence that explains why a backend is, or is not, considered to be failing.
#[derive(Debug, Clone, PartialEq)]
pub struct Evidence {
    /// The rule (failure rate, overload rate or slow-call rate) that gives the strongest evidence
    /// of a fault.
    pub rule: TripReason,
    /// The evidence of a fault according to all points of presence (POPs) except the one with the
    /// most failures. If only one POP has traffic, its agent with the most failures is excluded
    /// instead. The score's `failing` flag shows whether the included outcomes confirm the fault.
    pub score: Score,
    /// The evidence of a fault from all agents together, including agents whose failures no other
    /// agent confirms.
    pub overall: Score,
    /// The rate of failed or slow requests that is considered normal (p0).
    pub tolerated: f64,
    /// The rate of failed or slow requests at which the breaker opens (p1).
    pub intolerable: f64,
    /// The number of points of presence (POPs) that recently sent requests to the backend.
    pub pops_active: u32,
    /// The number of POPs that vote that the backend is failing.
    pub pops_failing: u32,
    /// The number of POPs that must see failures to open the breaker fleet-wide. 0 if the breaker
    /// opened on a series of consecutive failures, which needs no quorum.
    pub pops_needed: u32,
    /// The evidence from each POP, strongest first.
    pub pops: Vec<PopEvidence>,
    /// The agents that see failures which no other agent confirms.
    pub suspects: Vec<Suspect>,
    /// The share of the known agents that are reporting request outcomes to the control plane, from
    /// 0 to 1.
    pub coverage: f64,
    /// The single URL, client or endpoint that causes the failures, if there is one.
    pub blamed: Option<Outlier>,
    /// The failures of the last ten seconds, by kind.
    pub failures: FailureCounts,
}

impl Evidence {
    /// Returns the threshold, in nats, that [`Evidence::score`] must reach to open the breaker. The
    /// threshold is lower if that score excludes the worst agent or point of presence. Such a score
    /// only confirms [`Evidence::overall`], which must reach the full threshold.
    pub fn score_needed(&self) -> f64 {
        match &self.pops[..] {
            [only] if only.left_out.is_none() => CONVICT_SCORE,
            _ => CONFIRM_SCORE,
        }
    }
}

/// The evidence about a backend from one POP.
#[derive(Debug, Clone, PartialEq)]
pub struct PopEvidence {
    /// The POP that reported the evidence.
    pub pop: PopId,
    /// The evidence of a fault at this point of presence (POP), excluding the agent with the most
    /// failures. If only one agent has traffic, no agent is excluded.
    pub score: Score,
    /// The number of agents in the POP that have traffic.
    pub agents: u32,
    /// Whether the POP votes that the backend is failing.
    pub votes_failing: bool,
    /// Whether the evidence from this point of presence (POP) is strong enough to open a breaker
    /// for this POP alone.
    pub failing: bool,
    /// The agent with the worst results, which is excluded from `score` so that one broken network
    /// path cannot open the breaker.
    pub left_out: Option<AgentId>,
}

/// An agent that sees a backend fail although no other agent does, which suggests a problem with
/// that agent's network path.
#[derive(Debug, Clone, PartialEq)]
pub struct Suspect {
    /// The agent that sees the unconfirmed failures.
    pub agent: AgentId,
    /// The POP that the agent belongs to.
    pub pop: PopId,
    /// How strongly this agent's own request outcomes indicate that the backend is failing.
    pub score: Score,
}
