//! Which evidence convicts a backend: it must still hold without its worst witness, in each POP
//! and over the fleet.
//!
//! One agent with most of the traffic and a broken uplink would trip every plain ratio. So each
//! POP is judged without the agent that accuses most, and the fleet without the POP that does.
//! An agent that accuses alone is a suspect, and its samples are taken out of the fleet's sums.

pub(crate) mod run;
mod unreported;
mod view;

use std::borrow::Cow;

pub use view::{FleetView, PopView, Witness};

use crate::{
    accused::{self, Blamed},
    evidence::{Evidence, METERED_VOLUME, PopEvidence, Rule, Score, Suspect},
    ids::PopId,
    outcome::FailureCounts,
    policy::BreakerPolicy,
    time::Timestamp,
    window::{Counts, FINE, Window, reach},
};

/// Of so many agents without failures, one shows whether requests are still served.
pub(crate) const HEARD_SHARE: usize = 4;

/// Share of the POPs, and at least how many, that must see failures beyond the quorum where a single
/// agent in each is enough: some see one by chance.
const MORE_POPS_SHARE: f64 = 0.1;
const MIN_MORE_POPS: usize = 2;

/// The verdict on the evidence.
#[derive(Debug, Clone, PartialEq)]
pub struct Verdict {
    /// The evidence, convicted or not.
    pub evidence: Evidence,
    /// The backend fails for the fleet.
    pub fleet: bool,
    /// POPs it fails for, when not for the fleet.
    pub pops: Vec<PopId>,
    /// It fails for the fleet, but too few agents report to act on that.
    pub thin: bool,
    /// Outcomes of the last second over the fleet, without suspects: used while a breaker
    /// closes or ramps.
    pub recent: Counts,
    /// The same since `since`: used to forget trips.
    pub seen: Counts,
}

/// Judges one backend by the outcomes since `since` (see `Breaker::evidence_since`), as far back as
/// evidence [reaches](reach).
pub fn judge(
    view: &FleetView,
    policy: &BreakerPolicy,
    since: Timestamp,
    now: Timestamp,
) -> Verdict {
    judge_with(view, policy, since, now, Known::default())
}

/// What is known of the agents beside their outcomes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Known {
    /// All have reported up to this time, whatever the view says.
    pub(crate) heard: Option<Timestamp>,
    /// Agents whose local breakers are open.
    pub(crate) open_locally: u32,
}

/// As [`judge`], with what else is `known`.
pub(crate) fn judge_with(
    view: &FleetView,
    policy: &BreakerPolicy,
    since: Timestamp,
    now: Timestamp,
    known: Known,
) -> Verdict {
    let since = oldest_evidence(view, policy, since, now);
    let mut rules = Rule::all(policy, view.baseline);
    // A rule without a bad outcome convicts nobody, and of equals the first decides.
    let has_bad = |rule: &Rule| {
        view.pops
            .iter()
            .any(|pop| rule.first_bad(&pop.total).is_some())
    };
    let mut is_first = true;
    rules.retain(|rule| std::mem::take(&mut is_first) || has_bad(rule));
    // The rule that convicts most decides; of equals the first.
    rules
        .iter()
        .map(|rule| (rule, judge_by(rule, view, policy, since, now, known)))
        .reduce(|a, b| if weight(&b) > weight(&a) { b } else { a })
        .map(|(_, verdict)| verdict)
        .expect("failures and overloads are always judged")
}

/// Outcomes beyond the policy's window count only beside a bad one within it, and only while another region can serve.
fn oldest_evidence(
    view: &FleetView,
    policy: &BreakerPolicy,
    since: Timestamp,
    now: Timestamp,
) -> Timestamp {
    let within = since.max(now - policy.window);
    match since < within && !policy.is_alone && view.has_trouble_since(within) {
        true => since.max(now - reach(view.pops.iter().map(|pop| &pop.total), policy.window, now)),
        false => within,
    }
}

/// Whether the backend would fail for the fleet if its agents had served no request since their last
/// reports. Where the throttle meters, that is worth asking them.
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
        && refused >= METERED_VOLUME
        && judge_with(view, policy, since, now, known).fleet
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
    let mut judged: Vec<PopJudged<'_>> = active
        .iter()
        .map(|pop| PopJudged::new(&rule.known_until(heard(pop), now), pop, since, now))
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
        count_single_witnesses(rule, &mut judged, needed + more.max(MIN_MORE_POPS), since);
    }
    let votes = votes(&judged);
    let coverage = coverage(view);
    // If one agent alone uses a backend, its evidence opens it for that agent's POP at most:
    // its uplink may be the cause.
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
    let all_open = votes >= needed && still_fails && is_open_everywhere(view, known.open_locally);
    convicted |= all_open;
    let blamed = blame(rule, &overall, &active, since, now - policy.window);
    convicted &= blamed.is_none();
    let thin = convicted
        && (coverage < policy.min_coverage || unreported::may_lack_pops(view, &active, since, now));
    let fleet = convicted && !thin;
    let mut failures = FailureCounts::default();
    active.iter().for_each(|pop| failures += pop.failures);
    let mut suspects: Vec<Suspect> = judged.iter().filter_map(|p| p.suspect.clone()).collect();
    // The first to report an outage has been confirmed.
    suspects.retain(|_| !convicted);
    let lone_witnesses = active.iter().filter(|pop| pop.has_lone_witness());
    if !convicted && blamed.is_none() {
        suspects.extend(lone_witnesses.filter_map(|pop| lone_suspect(rule, pop, since)));
    }
    let mut pops: Vec<PopEvidence> = judged.into_iter().map(|p| p.evidence).collect();
    let lone = |pop: &PopId| active.iter().any(|p| p.pop == *pop && p.has_lone_witness());
    // Where requests fail everywhere, some POP is the worst for a moment by chance.
    let fails_everywhere = active.len() > 1 && votes >= needed && !convicted;
    let is_early =
        |p: &PopEvidence| fails_everywhere && unreported::is_recent(p.score.onset, &active, now);
    let failing = pops
        .iter()
        .filter(|p| p.failing && !fleet && blamed.is_none() && !lone(&p.pop) && !is_early(p));
    let failing = failing.map(|p| p.pop.clone()).collect();
    pops.sort_by(|a, b| {
        let order = b.score.cmp_strength(&a.score);
        order.then_with(|| a.pop.cmp(&b.pop))
    });
    let mut overall = rule.score(&overall, since);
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

/// Whether all agents of the POPs that use the backend, two at least, have `open` local breakers. They
/// send next to nothing then, so evidence that was just short of convicting would stay so.
fn is_open_everywhere(view: &FleetView, open: u32) -> bool {
    let agents = view.pops.iter().map(|pop| pop.connected.max(pop.agents));
    open >= agents.fold(0, u32::saturating_add).max(2)
}

/// Whether what the agents of `pops` have `seen` convicts, also beside what they have yet to report.
fn convicts(
    rule: &Rule,
    seen: &Window,
    pops: &[&PopView],
    since: Timestamp,
    now: Timestamp,
) -> bool {
    let score = rule.score(seen, since);
    score.failing && !unreported::may_outweigh(rule, &score, pops, now)
}

fn votes(judged: &[PopJudged<'_>]) -> usize {
    judged.iter().filter(|p| p.evidence.votes_failing).count()
}

/// In a fleet of many POPs, the first failures of an outage are of agents in different POPs. Where
/// `needed` POPs see any, each of them votes, if the evidence of the fleet convicts without the
/// worst agent of every POP: one broken agent in each, such as a canary, convicts nobody.
fn count_single_witnesses(
    rule: &Rule,
    judged: &mut [PopJudged<'_>],
    needed: usize,
    since: Timestamp,
) {
    let leans = |pop: &PopJudged<'_>| rule.score(&pop.trusted, since).nats >= rule.lean();
    let leaning: Vec<bool> = judged.iter().map(leans).collect();
    if leaning.iter().filter(|leans| **leans).count() < needed {
        return;
    }
    let others: Vec<_> = judged.iter().map(PopJudged::without_worst).collect();
    let others = Window::sum(others.iter());
    if !rule.confirms(&others, since).failing {
        return;
    }
    for (pop, leans) in judged.iter_mut().zip(leaning) {
        pop.evidence.votes_failing |= leans;
    }
}

/// The one URL, caller or endpoint, over all POPs, that causes the failures. The policy's window begins `lately`.
fn blame(
    rule: &Rule,
    seen: &Window,
    pops: &[&PopView],
    since: Timestamp,
    lately: Timestamp,
) -> Option<Blamed> {
    let mut accused = Vec::new();
    for pop in pops {
        accused::merge(&mut accused, &pop.accused);
    }
    if accused.is_empty() || rule.bad_of(rule.total(seen, since)) == 0 {
        return None;
    }
    accused::blame_endpoint(rule, seen, &accused, since)
        .or_else(|| accused::blame(rule, seen, &accused, since, lately))
}

/// The only agent of a POP with traffic, if what it sees would convict.
fn lone_suspect(rule: &Rule, pop: &PopView, since: Timestamp) -> Option<Suspect> {
    let witness = pop.worst.first()?;
    let score = rule.score(&witness.window, since);
    score.failing.then(|| Suspect {
        agent: witness.agent.clone(),
        pop: pop.pop.clone(),
        score,
    })
}

/// One POP by one rule.
struct PopJudged<'a> {
    evidence: PopEvidence,
    suspect: Option<Suspect>,
    /// Its samples without the suspect's.
    trusted: Cow<'a, Window>,
    /// Its samples, and those of the agent that was left out.
    total: &'a Window,
    worst: Option<&'a Window>,
}

impl<'a> PopJudged<'a> {
    fn new(rule: &Rule, view: &'a PopView, since: Timestamp, now: Timestamp) -> Self {
        let everyone = rule.total(&view.total, since).requests;
        let others = |w: &Witness| everyone.saturating_sub(rule.total(&w.window, since).requests);
        let worst = view
            .worst
            .iter()
            .map(|w| (rule.score_without(&view.total, &w.window, since), w))
            .min_by(|(a, _), (b, _)| a.cmp_strength(b));
        // Where only one agent has traffic, its evidence is all there is.
        let (score, left_out) = match worst {
            Some((without, w)) if others(w) > 0 => (without, Some(w)),
            _ => (rule.score(&view.total, since), None),
        };
        let votes_failing = score.nats >= rule.lean();
        let suspect = left_out
            .filter(|_| !score.failing)
            .map(|w| (w, rule.score(&w.window, since)))
            .filter(|(_, own)| own.failing);
        let trusted = match suspect {
            Some((w, _)) => Cow::Owned(view.total.without(&w.window)),
            None => Cow::Borrowed(&view.total),
        };
        Self {
            evidence: PopEvidence {
                pop: view.pop.clone(),
                score,
                agents: view.agents,
                votes_failing,
                failing: score.failing && convicts(rule, &view.total, &[view], since, now),
                left_out: left_out.map(|w| w.agent.clone()),
            },
            suspect: suspect.map(|(w, score)| Suspect {
                agent: w.agent.clone(),
                pop: view.pop.clone(),
                score,
            }),
            trusted,
            total: &view.total,
            worst: left_out.map(|w| &w.window),
        }
    }

    /// Its samples without its worst agent's: none, if it is the only one.
    fn without_worst(&self) -> Window {
        let worst = self.worst.map(|worst| self.total.without(worst));
        worst.unwrap_or_default()
    }
}

/// Votes needed to open for the fleet: a share of the POPs with traffic, and at least two if
/// there are two.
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

/// The lowest score with one witness left out.
fn weakest(scores: impl Iterator<Item = Score>) -> Score {
    scores.min_by(Score::cmp_strength).unwrap_or_default()
}
