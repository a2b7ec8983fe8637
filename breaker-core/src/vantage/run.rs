//! An unbroken run of bad requests. A witness can speak for a backend only by a request that it served, so a run needs no
//! quorum: at a quiet backend most agents and POPs have sent nothing since it began.

use std::time::Duration;

use super::{
    FleetView, Known, PopView, Verdict, blame, judge_by, oldest_evidence,
    unreported::REPORTED_WITHIN,
};
use crate::{
    evidence::{Baseline, Rule, TripReason},
    policy::BreakerPolicy,
    time::Timestamp,
    window::{SLOT, Window, slot_start},
};

/// A backend is quiet up to so many requests a second.
pub(crate) const QUIET: f64 = 10.0;

/// A request may be bad by chance this often, besides the rate before the run.
const CHANCE: f64 = 0.05;

/// Nats that a run needs: 7 failures at a backend that had none, and 3 in a region that is down.
const BY_ITSELF: f64 = 20.0;
const IN_A_REGION: f64 = 8.9;

/// Bad requests that a run needs without its worst POP or agent.
const CONFIRMING: u64 = 2;

/// A younger run may be a burst, or lack the successes that are not reported yet.
const LASTS: Duration = Duration::from_millis(500);

/// Requests that the demand may lead one to expect beyond those of a run.
const MISSING: f64 = 2.0;

/// What is known beside a backend's outcomes.
pub(crate) struct Prior<'a> {
    /// Requests a second that want it.
    pub(crate) demand: f64,
    /// It has closed after a trip, and does not ramp up.
    pub(crate) is_on_probation: bool,
    pub(crate) is_region_down: &'a dyn Fn() -> bool,
}

/// The latest requests, if all were bad.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Run {
    pub(crate) bad: u64,
    pub(crate) onset: Timestamp,
    /// Requests before it, and the bad ones among them.
    earlier: u64,
    earlier_bad: u64,
}

impl Run {
    fn of(rule: &Rule, outcomes: &Window, since: Timestamp) -> Self {
        let mut run = Self::default();
        for (index, seen) in outcomes
            .seen()
            .rev()
            .take_while(|(index, _)| slot_start(*index) >= since)
        {
            let (requests, bad) = (rule.of(seen).requests, rule.bad_of(rule.of(seen)));
            if run.earlier > 0 || bad < requests {
                (run.earlier, run.earlier_bad) = (run.earlier + requests, run.earlier_bad + bad);
            } else if bad > 0 {
                (run.bad, run.onset) = (run.bad + bad, slot_start(index));
            }
        }
        run
    }

    /// The longest by any rule.
    pub(crate) fn longest(view: &FleetView) -> Self {
        let outcomes = Window::sum(view.pops.iter().map(|pop| &pop.total));
        let rules = Rule::all(&BreakerPolicy::default(), Baseline::default());
        let runs = rules
            .iter()
            .map(|rule| Self::of(rule, &outcomes, Timestamp::default()));
        runs.max_by_key(|run| run.bad).unwrap_or_default()
    }

    /// How unlikely it is by chance.
    fn nats(self) -> f64 {
        let usual = self.earlier_bad as f64 / (self.earlier + self.bad).max(1) as f64;
        -(self.bad as f64) * (CHANCE + usual).ln()
    }
}

/// The verdict, if a run since `since` convicts the backend. Only while another region can serve: else an error would refuse callers.
pub(crate) fn judge_run(
    view: &FleetView,
    policy: &BreakerPolicy,
    prior: &Prior<'_>,
    since: Timestamp,
    now: Timestamp,
) -> Option<Verdict> {
    if policy.is_alone
        || prior.demand <= 0.0
        || !view.has_trouble_since(since.max(now - policy.window))
    {
        return None;
    }
    let since = oldest_evidence(view, policy, since, now);
    let outcomes = Window::sum(view.pops.iter().map(|pop| &pop.total));
    Rule::all(policy, view.baseline).iter().find_map(|rule| {
        let run = Some(Run::of(rule, &outcomes, since)).filter(|run| run.bad > 0)?;
        let (age, volume) = (now.since(run.onset), policy.min_request_volume);
        let is_quiet = prior.demand <= QUIET && age >= LASTS;
        let is_complete = age >= REPORTED_WITHIN
            || prior.demand * (age + SLOT).as_secs_f64() <= run.bad as f64 + MISSING;
        let has_volume =
            volume == BreakerPolicy::default().min_request_volume || run.bad >= volume.into();
        // One answer that came late, as after a time without requests, is no relapse.
        let is_unanswered =
            || rule.reason != TripReason::SlowCallRate || outcomes.total_since(since).requests == 0;
        let is_relapse = is_quiet && prior.is_on_probation && run.earlier == 0 && is_unanswered();
        let is_regional =
            || has_volume && is_complete && run.nats() >= IN_A_REGION && (prior.is_region_down)();
        let scope = if is_relapse || is_regional() {
            Scope::Fleet
        } else if is_quiet && has_volume && run.nats() >= BY_ITSELF {
            let pops = Vec::from_iter(
                view.pops
                    .iter()
                    .filter(|pop| rule.total(&pop.total, since).requests > 0),
            );
            blame(rule, &outcomes, &pops, since, now - policy.window)
                .is_none()
                .then(|| Scope::of(rule, run, &pops))??
        } else {
            return None;
        };
        let verdict = scope.convict(judge_by(
            rule,
            view,
            policy,
            run.onset,
            now,
            Known::default(),
        ));
        (verdict.evidence.coverage >= policy.min_coverage).then_some(verdict)
    })
}

/// Whom a run concerns.
enum Scope<'a> {
    Fleet,
    Pop(&'a PopView),
}

impl<'a> Scope<'a> {
    /// `None`: one agent.
    fn of(rule: &Rule, run: Run, pops: &[&'a PopView]) -> Option<Self> {
        let bad = |window: &Window| rule.bad_of(rule.total(window, run.onset));
        let worst = *pops.iter().max_by_key(|pop| bad(&pop.total))?;
        if run.bad >= bad(&worst.total) + CONFIRMING {
            return Some(Self::Fleet);
        }
        let of_one_agent = worst
            .worst
            .iter()
            .map(|witness| bad(&witness.window))
            .max()?;
        (bad(&worst.total) >= of_one_agent + CONFIRMING).then_some(match pops {
            [_] => Self::Fleet,
            _ => Self::Pop(worst),
        })
    }

    fn convict(&self, mut verdict: Verdict) -> Verdict {
        (verdict.fleet, verdict.pops) = match self {
            Self::Fleet => (true, Vec::new()),
            Self::Pop(view) => (false, vec![view.pop.clone()]),
        };
        let evidence = &mut verdict.evidence;
        (evidence.overall.failing, evidence.blamed, verdict.thin) = (true, None, false);
        evidence.pops_needed = 0;
        evidence.suspects.clear();
        verdict
    }
}
