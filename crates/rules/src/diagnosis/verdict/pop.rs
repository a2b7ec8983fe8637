//! Scores one POP's outcomes without those of its worst agent.

use std::borrow::Cow;

use super::{AgentView, PopView, convicts};
use crate::{
    evidence::{PopEvidence, Rule, Suspect},
    time::Timestamp,
    window::Window,
};

/// The result of checking one POP's request outcomes against one rule for opening the breaker
/// (failures, overload or slow calls).
pub(super) struct PopVerdict<'a> {
    pub(super) evidence: PopEvidence,
    pub(super) suspect: Option<Suspect>,
    /// The POP's request outcomes, leaving out any agent whose failures no other agent confirms.
    pub(super) trusted: Cow<'a, Window>,
    /// `total` holds all of the POP's request outcomes. `worst` holds those of the agent with the
    /// worst results, which is left out when the POP is scored.
    total: &'a Window,
    worst: Option<&'a Window>,
}

impl<'a> PopVerdict<'a> {
    pub(super) fn new(rule: &Rule, view: &'a PopView, since: Timestamp, now: Timestamp) -> Self {
        let everyone = rule.total(&view.total, since).requests;
        let others = |w: &AgentView| everyone.saturating_sub(rule.total(&w.window, since).requests);
        let worst = view
            .worst
            .iter()
            .map(|w| (rule.score_without(&view.total, &w.window, since), w))
            .min_by(|(a, _), (b, _)| a.cmp_strength(b));
        // Score the POP without its worst agent. If that agent is the only one with traffic,
        // include it, because there is no other evidence.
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

    /// Returns the POP's request outcomes without those of its worst agent. The result is empty if
    /// the POP has no other agent.
    pub(super) fn without_worst(&self) -> Window {
        let worst = self.worst.map(|worst| self.total.without(worst));
        worst.unwrap_or_default()
    }
}
