//! Decides whether a traffic split's target (the new version) performs clearly worse than the
//! service that it takes requests from.
//!
//! Both versions are compared over the same period, so a shared fault such as a failing database
//! causes no rollback. The test in `comparison.rs` runs on decaying counts at four time scales. The
//! shortest detects a target that breaks outright, and the longer ones handle low traffic and small
//! differences.

use std::{collections::BTreeMap, fmt, time::Duration};

use crate::{
    AgentId, Timestamp,
    diagnosis::comparison::{CERTAIN, CONFIRMING, MORE_FAILED, MORE_SLOW, Share, sane, slow_from},
};

/// The four time scales, in seconds, over which the two versions of a traffic split are compared.
/// Each is the time constant of a set of exponentially decaying counts.
const SCALES: [f64; 4] = [1.0, 10.0, 100.0, 1000.0];

/// Rolling back a traffic split normally needs evidence from several agents. One agent is enough if
/// it handles at least this share of the new version's requests.
const ONLY_REPORTING_AGENT: f64 = 0.75;

/// The users of a traffic split's new version are hashed into this many groups. The group with the
/// most failed or slow requests is left out of the evidence, so that one user cannot cause a
/// rollback.
pub const USER_GROUPS: usize = 16;

/// The initial latency threshold above which a traffic split counts a request as slow. It applies
/// only until the service's median latency has been measured.
const SLOW_FROM_AT_FIRST: Duration = Duration::from_secs(1);

/// The request outcomes of one side of a traffic split: either the original service or the new
/// version.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Outcomes {
    /// The total number of requests.
    pub requests: f64,
    /// The number of requests that failed or were rejected.
    pub failed: f64,
    /// The number of requests whose response headers took longer than the [slow-request
    /// threshold](BaselineLatency::slow_from).
    pub slow: f64,
}

impl Outcomes {
    /// Creates outcomes from raw counts. Negative and non-finite values become 0.
    pub fn new([requests, failed, slow]: [f64; 3]) -> Self {
        Self {
            requests: sane(requests),
            failed: sane(failed),
            slow: sane(slow),
        }
    }

    fn statistics(self) -> [f64; 3] {
        [self.requests, self.failed, self.slow]
    }

    /// Returns the weighted sum `self * own_weight + other * weight`.
    fn combined(self, own_weight: f64, other: Self, weight: f64) -> Self {
        let own = self.statistics();
        let other = other.statistics();
        Self::new([0, 1, 2].map(|at| own[at] * own_weight + other[at] * weight))
    }
}

/// The request outcomes of a route's original service and of its split target, at each time scale.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Comparison {
    scales: [[Outcomes; 2]; SCALES.len()],
    faded: Timestamp,
}

impl Comparison {
    /// Adds new outcomes, given as those of the original service followed by those of the split
    /// target.
    pub fn add(&mut self, new: [Outcomes; 2], now: Timestamp) {
        let scales = [new; SCALES.len()];
        *self = self.plus(&Self { scales, faded: now }, 1.0, now);
    }

    /// Returns the sum of the outcome counts in `self` and `other`, after decaying each to the time
    /// `now`.
    #[must_use]
    pub fn merged(&self, other: &Self, now: Timestamp) -> Self {
        self.plus(other, 1.0, now)
    }

    /// Returns the request outcomes of about the last 100 s: first the original service's, then
    /// those of the traffic split's new version.
    pub fn recent(&self) -> [Outcomes; 2] {
        self.scales[2]
    }

    /// Returns the counts, decayed to `now`, as a flat list to share with other replicas.
    pub fn figures(&self, now: Timestamp) -> Vec<f64> {
        let scales = self.merged(&Self::default(), now).scales;
        scales
            .as_flattened()
            .iter()
            .flat_map(|outcomes| outcomes.statistics())
            .collect()
    }

    /// Rebuilds a comparison from the list returned by [`figures`](Self::figures).
    pub fn from_figures(statistics: &[f64], now: Timestamp) -> Self {
        let mut scales = Self::default().scales;
        for (outcomes, statistics) in scales
            .as_flattened_mut()
            .iter_mut()
            .zip(statistics.as_chunks().0)
        {
            *outcomes = Outcomes::new(*statistics);
        }
        Self { scales, faded: now }
    }

    /// Returns a score that grows with the failed and slow requests of a traffic split's new
    /// version, weighting recent requests most. The score identifies the agent with the worst
    /// results.
    pub fn blame(&self, now: Timestamp) -> f64 {
        let scales = self.merged(&Self::default(), now).scales;
        scales
            .iter()
            .map(|[_, target]| target.failed + target.slow)
            .sum()
    }

    /// Returns the reason to roll back a traffic split's new version, if there is one. `worst`
    /// holds the outcomes of the agent with the worst results. The other agents must confirm the
    /// problem, because that one agent's network path may be the cause.
    pub fn verdict(&self, worst: &Self, now: Timestamp) -> Option<Verdict> {
        self.verdict_without(&Self::default(), worst, now)
    }

    /// Returns the reason to roll back a traffic split's new version, like
    /// [`verdict`](Self::verdict). `users` holds the outcomes of [the worst group of
    /// users](UserGroups::worst). The problem must still be evident after subtracting these
    /// outcomes, so that one user cannot cause a rollback.
    pub fn verdict_without(&self, users: &Self, worst: &Self, now: Timestamp) -> Option<Verdict> {
        let [all, others, other_users] =
            [&Self::default(), worst, users].map(|part| self.plus(part, -1.0, now).scales);
        (0..SCALES.len()).find_map(|scale| {
            let all = all[scale];
            let others = others[scale];
            let other_users = other_users[scale];
            let is_alone = others[1].requests < (1.0 - ONLY_REPORTING_AGENT) * all[1].requests;
            [Symptom::Fails, Symptom::Slow]
                .into_iter()
                .find_map(|symptom| {
                    let is_confirmed = is_alone || symptom.evidence(others) >= CONFIRMING;
                    (symptom.evidence(all).min(symptom.evidence(other_users)) >= CERTAIN
                        && is_confirmed)
                        .then_some(Verdict {
                            symptom,
                            outcomes: all,
                        })
                })
        })
    }

    fn plus(&self, other: &Self, weight: f64, now: Timestamp) -> Self {
        let scales = std::array::from_fn(|at| {
            let left = |of: &Self| (-now.since(of.faded).as_secs_f64() / SCALES[at]).exp();
            let own_weight = left(self);
            let weight = weight * left(other);
            [0, 1].map(|version| {
                self.scales[at][version].combined(own_weight, other.scales[at][version], weight)
            })
        });
        Self { scales, faded: now }
    }
}

/// The request outcomes of a traffic split's new version, counted separately for each of the
/// [`USER_GROUPS`] into which users are hashed. Requests without a known user belong to no group.
#[derive(Debug, Clone, Default)]
pub struct UserGroups(Box<[Comparison; USER_GROUPS]>);

impl UserGroups {
    /// Adds new request outcomes of a traffic split's new version. `new` has one entry for each
    /// group into which users are hashed.
    pub fn add(&mut self, new: impl IntoIterator<Item = Outcomes>, now: Timestamp) {
        let none = Outcomes::default();
        for (group, new) in self.0.iter_mut().zip(new).filter(|(_, new)| *new != none) {
            group.add([none, new], now);
        }
    }

    /// Returns, for each time scale, the outcomes of the user group with the most failed or slow
    /// requests.
    pub fn worst(&self, now: Timestamp) -> Comparison {
        let bad = |[_, target]: [Outcomes; 2]| target.failed + target.slow;
        let mut scales = Comparison::default().scales;
        for group in &*self.0 {
            for (worst, outcomes) in scales
                .iter_mut()
                .zip(group.merged(&Comparison::default(), now).scales)
            {
                if bad(outcomes) > bad(*worst) {
                    *worst = outcomes;
                }
            }
        }
        Comparison { scales, faded: now }
    }
}

/// The request outcomes that one control-plane replica's agents report for one traffic split, in
/// total and per agent.
#[derive(Debug, Clone, Default)]
pub struct OutcomesByAgent {
    all: Comparison,
    agents: BTreeMap<AgentId, Comparison>,
    worst: Option<AgentId>,
    swept: Timestamp,
}

impl OutcomesByAgent {
    /// Records an agent's new request outcomes for the original service and the split target, and
    /// updates which agent has the worst results.
    pub fn add(&mut self, agent: &AgentId, new: [Outcomes; 2], now: Timestamp) {
        let longest = Duration::from_secs_f64(SCALES[SCALES.len() - 1]);
        if now.since(self.swept) > longest {
            self.agents
                .retain(|_, own| now.since(own.faded) < 5 * longest);
            self.swept = now;
        }
        self.all.add(new, now);
        let to_beat = self.worst().blame(now);
        let own = self.agents.entry(agent.clone()).or_default();
        own.add(new, now);
        if own.blame(now) > to_beat {
            self.worst = Some(agent.clone());
        }
    }

    /// Returns the combined outcomes of all agents.
    pub fn all(&self) -> Comparison {
        self.all
    }

    /// Returns the request outcomes of the worst agent: the one that sees the most failed or slow
    /// requests at a traffic split's new version.
    pub fn worst(&self) -> Comparison {
        let worst = self.worst.as_ref().and_then(|agent| self.agents.get(agent));
        worst.copied().unwrap_or_default()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Symptom {
    Fails,
    Slow,
}

impl Symptom {
    fn bad(self, outcomes: Outcomes) -> f64 {
        let bad = match self {
            Self::Fails => outcomes.failed,
            Self::Slow => outcomes.slow,
        };
        bad.min(outcomes.requests)
    }

    fn evidence(self, both: [Outcomes; 2]) -> f64 {
        let [own, target] = both.map(|outcomes| Share {
            bad: self.bad(outcomes),
            all: outcomes.requests,
        });
        target.evidence(
            own,
            if self == Self::Fails {
                MORE_FAILED
            } else {
                MORE_SLOW
            },
        )
    }
}

/// The reason why a traffic split's target is rolled back.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Verdict {
    symptom: Symptom,
    outcomes: [Outcomes; 2],
}

/// Formats the verdict as a comparison of the failed or slow requests of the two versions.
impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [own, target] = self.outcomes;
        let what = match self.symptom {
            Symptom::Fails => "failed",
            Symptom::Slow => "took over three times the median latency",
        };
        write!(
            f,
            "{:.0} of its last {:.0} requests {what}, compared with {:.0} of {:.0} for the other \
             version",
            self.symptom.bad(target),
            target.requests,
            self.symptom.bad(own),
            own.requests
        )
    }
}

/// The median latency of a route's original service at one agent, used to decide which requests of
/// a traffic split are slow. Both versions are judged against this one value, so an inaccurate
/// estimate favours neither.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BaselineLatency(Option<Duration>);

impl BaselineLatency {
    /// Updates the running estimate of the median latency by moving it one step towards `took`. The
    /// estimate settles at the median, where upward and downward steps are equally frequent.
    #[must_use]
    pub fn with(self, took: Duration) -> Self {
        Self(Some(match self.0 {
            None => took.max(Duration::from_micros(100)),
            Some(median) if took > median => median + median / 8,
            Some(median) => (median - median / 9).max(Duration::from_micros(100)),
        }))
    }

    /// Returns the time without response headers after which a request counts as slow.
    pub fn slow_from(self) -> Duration {
        self.0.map_or(SLOW_FROM_AT_FIRST, slow_from)
    }
}
