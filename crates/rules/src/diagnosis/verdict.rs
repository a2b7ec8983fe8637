//! Decides whether the evidence from agents and POPs justifies opening a breaker. The evidence must
//! hold without its worst source, both within each POP and across the fleet.
//!
//! One agent with most of the traffic and a broken uplink would trip any simple failure ratio. Each
//! POP is therefore evaluated without its worst agent, and the fleet without its worst POP. An
//! agent whose failures nobody confirms is a suspect, and its outcomes are excluded from the
//! fleet's totals.

mod pop;
pub(crate) mod streak;
mod unreported;
mod view;

pub use view::{AgentView, FleetView, PopView};

use self::pop::PopVerdict;
use crate::{
    evidence::{Evidence, PopEvidence, Rule, Score, Suspect, THROTTLED_VOLUME},
    ids::PopId,
    outcome::FailureCounts,
    outliers::{self},
    policy::BreakerPolicy,
    rules::{Exception, Mechanism, Overruled},
    time::Timestamp,
    window::{Counts, FINE, Window, reach},
};

/// If only one agent in each POP has seen failures, more POPs than the normal quorum are needed to
/// open the breaker, because one agent can see a failure by chance. The extra number is
/// `MORE_POPS_SHARE` of all POPs with traffic, but at least `MIN_MORE_POPS`.
const MORE_POPS_SHARE: f64 = 0.1;
const MIN_MORE_POPS: usize = 2;

/// The conclusion drawn from a backend's recent outcomes: whether it is failing, and for whom.
#[derive(Debug, Clone, PartialEq)]
pub struct Verdict {
    /// The evidence behind the verdict, whether or not the backend is failing.
    pub evidence: Evidence,
    /// Whether the backend is failing for the whole fleet.
    pub fleet: bool,
    /// The POPs for which the backend is failing, if it is not failing for the whole fleet.
    pub pops: Vec<PopId>,
    /// Whether the backend appears to be failing fleet-wide, but too few agents are reporting for
    /// the breaker to be opened.
    pub thin: bool,
    /// The fleet's request outcomes in the last second, without agents whose failures no other
    /// agent confirms. They show whether the backend is healthy while its breaker closes or its
    /// traffic ramps up.
    pub recent: Counts,
    /// The fleet's request outcomes over the whole period that the verdict covers. Agents whose
    /// failures no other agent confirms are excluded. These counts decide when the breaker's trip
    /// count is cleared.
    pub seen: Counts,
}

/// What is known about the agents, besides their outcomes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Known {
    /// If set, every agent is assumed to have reported up to this time.
    pub(crate) heard: Option<Timestamp>,
    /// The number of agents whose local breakers are open.
    pub(crate) open_locally: u32,
}

/// Decides whether a backend is failing, fleet-wide or at single POPs. Only request outcomes after `since` count (see
/// `Breaker::evidence_since`), and only up to the [maximum age of evidence](reach). Also returns the exception that keeps
/// the breaker closed.
pub fn judge(
    view: &FleetView,
    policy: &BreakerPolicy,
    since: Timestamp,
    now: Timestamp,
    known: Known,
) -> (Verdict, Overruled) {
    let since = oldest_evidence(view, policy, since, now);
    let mut rules = Rule::all(policy, view.baseline);
    // A rule that no request has matched cannot trigger. The first stays, so that there is a verdict.
    let has_bad = |rule: &Rule| {
        view.pops
            .iter()
            .any(|pop| rule.first_bad(&pop.total).is_some())
    };
    let mut is_first = true;
    rules.retain(|rule| std::mem::take(&mut is_first) || has_bad(rule));
    // The most severe verdict wins, and the first rule wins ties.
    let judge = |rule| {
        // Assuming that all agents have reported makes the verdict a guess.
        let mut overruled = if known.heard.is_some() {
            Overruled::tentative()
        } else {
            Overruled::default()
        };
        let verdict = judge_by(rule, view, policy, since, now, known, &mut overruled);
        ((rule, verdict), overruled)
    };
    rules
        .iter()
        .map(judge)
        .reduce(|a, b| if weight(&b.0) > weight(&a.0) { b } else { a })
        .map(|((_, verdict), overruled)| (verdict, overruled))
        .expect("failures and overloads are always judged")
}

/// Returns the time from which request outcomes count as evidence for opening a breaker. This is
/// normally the start of the policy's `window`. To give a low-traffic backend enough evidence,
/// older outcomes also count if both of these hold:
///
/// - A recent request failed or was slow.
/// - Another region can take over.
fn oldest_evidence(
    view: &FleetView,
    policy: &BreakerPolicy,
    since: Timestamp,
    now: Timestamp,
) -> Timestamp {
    let within = since.max(now - policy.window);
    if since >= within || !policy.has_successor() || !view.has_fault_since(within) {
        return within;
    }
    let oldest = since.max(now - reach(view.pops.iter().map(|pop| &pop.total), policy.window, now));
    if oldest != within && Mechanism::OlderEvidence.decides() {
        oldest
    } else {
        within
    }
}

/// Returns whether the control plane should ask agents for immediate reports. It should ask if the
/// outcomes so far would open the breaker fleet-wide, but unreported successes could still change
/// that. This applies only to overload responses, and only while the throttle is enabled.
pub fn awaits_reports(
    view: &FleetView,
    policy: &BreakerPolicy,
    since: Timestamp,
    now: Timestamp,
) -> bool {
    let of_late = since.max(now - FINE);
    let refused = view.pops.iter().map(|pop| pop.total.total_since(of_late));
    let refused: u64 = refused.map(|counts| counts.overloads).sum();
    let known = Known {
        heard: Some(now),
        ..Known::default()
    };
    policy.overload_throttle
        && refused >= THROTTLED_VOLUME
        && judge(view, policy, since, now, known).0.fleet
}

fn weight((rule, verdict): &(&Rule, Verdict)) -> (bool, bool, usize, usize, bool) {
    let Evidence {
        suspects, overall, ..
    } = &verdict.evidence;
    let leans = overall.nats >= rule.lean();
    (
        verdict.fleet,
        verdict.thin,
        verdict.pops.len(),
        suspects.len(),
        leans,
    )
}

fn judge_by(
    rule: &Rule,
    view: &FleetView,
    policy: &BreakerPolicy,
    since: Timestamp,
    now: Timestamp,
    known: Known,
    overruled: &mut Overruled,
) -> Verdict {
    let active: Vec<&PopView> = view
        .pops
        .iter()
        .filter(|p| rule.total(&p.total, since).requests > 0)
        .collect();
    let heard = |pop: &PopView| {
        let reported = [pop.heard, pop.partly_heard];
        known.heard.map_or(reported, |at| [at; 2])
    };
    let all = active.iter().map(|pop| heard(pop));
    let all = all.reduce(|[a, b], [c, d]| [a.min(c), b.min(d)]);
    let mut judged: Vec<PopVerdict<'_>> = active
        .iter()
        .map(|pop| PopVerdict::new(&rule.known_until(heard(pop), now), pop, since, now))
        .collect();
    let rule = &rule.known_until(all.unwrap_or([now; 2]), now).forgiving();

    let sum = Window::sum(judged.iter().map(|pop| &*pop.trusted));
    let needed = votes_needed(judged.len(), policy.quorum);
    let score = match &judged[..] {
        [only] => only.evidence.score,
        _ => weakest(
            judged
                .iter()
                .map(|p| rule.score_without(&sum, &p.trusted, since)),
        ),
    };
    let may_convict =
        judged.len() > 1 && score.failing && convicts(rule, &sum, &active, since, now);
    if may_convict && votes(&judged) < needed {
        let more = (MORE_POPS_SHARE * judged.len() as f64).ceil() as usize;
        count_single_reporters(rule, &mut judged, needed + more.max(MIN_MORE_POPS), since);
    }
    let votes = votes(&judged);
    let coverage = coverage(view);
    // If only one agent uses the backend, that agent's own uplink may be causing the failures. Its
    // evidence can then open the breaker for its POP at most, and not fleet-wide.
    let lone = active.len() == 1
        && active[0].agents == 1
        && active[0].connected > 0
        && view.agents_known > 1;
    let mut convicted = match &judged[..] {
        [only] => only.evidence.failing && !lone,
        _ => may_convict && votes >= needed,
    };
    let overall = Window::sum(active.iter().map(|pop| &pop.total));
    let still_fails = overall.total_since(since.max(now - FINE)).failures > 0;
    let all_open = votes >= needed
        && still_fails
        && is_open_everywhere(view, known.open_locally)
        && (convicted || Mechanism::OpenEverywhere.decides());
    convicted |= all_open;
    let blamed = outliers::blame(rule, &overall, &view.accused(), since, now - policy.window);
    let mut overall = rule.score(&overall, since);
    if let Some(blamed) = blamed {
        if convicted || overall.failing {
            overruled.by(blamed.exception());
        }
        convicted = false;
    } else if !convicted && overall.failing {
        let has_suspect = judged.iter().any(|p| p.suspect.is_some());
        let is_one_agent = lone || (has_suspect && rule.score(&sum, since).nats < rule.lean());
        convicted = !overruled.by_any([
            (
                Exception::Unreported,
                unreported::may_outweigh(rule, &overall, &active, now),
            ),
            (Exception::OneAgent, is_one_agent),
            (Exception::Quorum, !is_one_agent && votes < needed),
            (Exception::WorstSource, !is_one_agent && votes >= needed),
        ]);
    } else if !convicted && rule.spares_overloaded(&overall) {
        overruled.by(Exception::StillServes);
    }
    let thin = convicted
        && overruled.by_any([
            (Exception::Coverage, coverage < policy.min_coverage),
            (
                Exception::MissingPops,
                unreported::may_lack_pops(view, &active, since, now),
            ),
        ]);
    let fleet = convicted && !thin;
    let mut failures = FailureCounts::default();
    active.iter().for_each(|pop| failures += pop.failures);
    let mut suspects: Vec<Suspect> = judged.iter().filter_map(|p| p.suspect.clone()).collect();
    // If the backend fails for everyone, the suspects were only the first to see it.
    suspects.retain(|_| !convicted);
    let lone_reporters = active.iter().filter(|pop| pop.has_single_reporter());
    if !convicted && blamed.is_none() {
        suspects.extend(lone_reporters.filter_map(|pop| lone_suspect(rule, pop, since)));
    }
    let mut pops: Vec<PopEvidence> = judged.into_iter().map(|p| p.evidence).collect();
    let lone = |pop: &PopId| {
        active
            .iter()
            .any(|p| p.pop == *pop && p.has_single_reporter())
    };
    // If a quorum of POPs sees failures, one of them may look worst by chance.
    let fails_everywhere = active.len() > 1 && votes >= needed && !convicted;
    let failing = pops
        .iter()
        .filter(|p| p.failing && !fleet && blamed.is_none())
        .filter(|p| {
            !overruled.by_any([
                (Exception::OneAgent, lone(&p.pop)),
                (Exception::OtherPopsFail, fails_everywhere),
            ])
        });
    let failing = failing.map(|p| p.pop.clone()).collect();
    pops.sort_by(|a, b| {
        let order = b.score.cmp_strength(&a.score);
        order.then_with(|| a.pop.cmp(&b.pop))
    });
    overall.failing |= all_open;
    Verdict {
        fleet,
        pops: failing,
        thin,
        recent: rule.total(&sum, since.max(now - FINE)),
        seen: rule.total(&sum, since),
        evidence: Evidence {
            rule: rule.reason,
            score,
            overall,
            tolerated: rule.tolerated,
            intolerable: rule.intolerable,
            pops_active: active.len().try_into().unwrap_or(u32::MAX),
            pops_failing: votes.try_into().unwrap_or(u32::MAX),
            pops_needed: needed.try_into().unwrap_or(u32::MAX),
            pops,
            suspects,
            coverage,
            blamed,
            failures,
        },
    }
}

/// Returns whether every agent in the POPs that use the backend has opened its local breaker, and
/// there are at least two such agents. The check is needed because these agents then send almost no
/// requests, so the fleet's evidence could stay just below the threshold forever.
fn is_open_everywhere(view: &FleetView, open: u32) -> bool {
    let agents = view.pops.iter().map(|pop| pop.connected.max(pop.agents));
    open >= agents.fold(0, u32::saturating_add).max(2)
}

/// Returns whether the outcomes in `seen` justify opening the breaker, even allowing for successes
/// that the agents of `pops` have not reported yet.
fn convicts(
    rule: &Rule,
    seen: &Window,
    pops: &[&PopView],
    since: Timestamp,
    now: Timestamp,
) -> bool {
    let score = rule.score(seen, since);
    score.failing
        && !(unreported::may_outweigh(rule, &score, pops, now) && Exception::Unreported.is_on())
}

fn votes(judged: &[PopVerdict<'_>]) -> usize {
    judged.iter().filter(|p| p.evidence.votes_failing).count()
}

/// Lets a POP vote that the backend is failing even if only one of its agents has seen failures. In
/// a fleet of many POPs, that is how an outage first appears.
///
/// At least `needed` POPs must see failures. The fleet's evidence must also hold after excluding
/// the agent with the most failures from every POP. One broken agent per POP, such as a canary,
/// therefore cannot open the breaker.
fn count_single_reporters(
    rule: &Rule,
    judged: &mut [PopVerdict<'_>],
    needed: usize,
    since: Timestamp,
) {
    let leans = |pop: &PopVerdict<'_>| rule.score(&pop.trusted, since).nats >= rule.lean();
    let leaning: Vec<bool> = judged.iter().map(leans).collect();
    if leaning.iter().filter(|leans| **leans).count() < needed {
        return;
    }
    let others: Vec<_> = judged.iter().map(PopVerdict::without_worst).collect();
    let others = Window::sum(others.iter());
    if !rule.confirms(&others, since).failing || !Mechanism::SingleReporters.decides() {
        return;
    }
    for (pop, leans) in judged.iter_mut().zip(leaning) {
        pop.evidence.votes_failing |= leans;
    }
}

/// Checks a POP in which only one agent has traffic. If that agent's outcomes alone would open the
/// breaker, returns it as a suspect: an agent whose failures nobody else confirms.
fn lone_suspect(rule: &Rule, pop: &PopView, since: Timestamp) -> Option<Suspect> {
    let reporter = pop.worst.first()?;
    let score = rule.score(&reporter.window, since);
    score.failing.then(|| Suspect {
        agent: reporter.agent.clone(),
        pop: pop.pop.clone(),
        score,
    })
}

/// Returns the number of POP votes needed to open the breaker fleet-wide: the `quorum` share of the
/// POPs with traffic, and at least two if several have traffic.
fn votes_needed(active: usize, quorum: f64) -> usize {
    match active {
        0 | 1 => 1,
        _ => ((quorum * active as f64).ceil() as usize).max(2),
    }
}

fn coverage(view: &FleetView) -> f64 {
    match view.agents_known {
        0 => 1.0,
        known => (f64::from(view.agents_reporting) / f64::from(known)).min(1.0),
    }
}

/// Returns the score with the weakest evidence that a backend is failing. Each of the `scores`
/// leaves out a different POP, so the result shows how strong the evidence is without the worst
/// POP.
fn weakest(scores: impl Iterator<Item = Score>) -> Score {
    scores.min_by(Score::cmp_strength).unwrap_or_default()
}
