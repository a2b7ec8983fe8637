//! Opens a breaker after consecutive failed or slow requests (a `Streak`), without waiting for a
//! quorum of POPs.
//!
//! At a low-traffic backend, most agents have sent nothing since the fault began, so reaching a
//! quorum would take too long. The failures are consecutive across the whole fleet, so no agent has
//! any evidence that the backend is healthy.

use std::time::Duration;

use super::{
    FleetView, Known, PopView, Verdict, judge_by, oldest_evidence, unreported::REPORTED_WITHIN,
};
use crate::{
    diagnosis::locate::{Action, Axis, Slice, from_rate, locate},
    evidence::{Baseline, Rule, TripReason},
    ids::PopId,
    outliers::blame,
    policy::BreakerPolicy,
    rules::{Exception, Mechanism, Overruled},
    time::Timestamp,
    window::{SLOT, Window, slot_start},
};

/// The most requests per second at which a streak opens a breaker.
pub(crate) const QUIET: f64 = 10.0;

/// The failure rate that is added to a backend's earlier one, to compute the chance of a streak.
const CHANCE: f64 = 0.05;

/// The negative log-probability that a streak needs: 7 failures at a previously healthy backend, or 3 if
/// its region is down.
const BY_ITSELF: f64 = 20.0;
const IN_A_REGION: f64 = 8.9;

/// A shorter streak may be a burst, or may lack successes that are not reported yet.
const LASTS: Duration = Duration::from_millis(500);

/// A streak that falls short of the demand by more requests than this may hide unreported successes.
const MISSING: f64 = 2.0;

/// What decides, besides its outcomes, how long a backend's streak must be.
pub(crate) struct Prior<'a> {
    /// The requests per second destined for the backend.
    pub(crate) demand: f64,
    /// Whether the breaker has closed after a recent trip, and has finished its ramp.
    pub(crate) is_on_probation: bool,
    /// Whether the backend has responded to nobody for long, however few requests it still gets.
    pub(crate) is_hung: bool,
    pub(crate) is_region_down: &'a dyn Fn() -> bool,
}

/// An unbroken series of failed or slow requests, up to a backend's latest one.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Streak {
    pub(crate) bad: u64,
    pub(crate) onset: Timestamp,
    /// The requests before the streak, and those of them that failed or were slow.
    earlier: u64,
    earlier_bad: u64,
}

impl Streak {
    fn of(rule: &Rule, outcomes: &Window, since: Timestamp) -> Self {
        let mut run = Self::default();
        for (index, seen) in outcomes
            .seen()
            .rev()
            .take_while(|(index, _)| slot_start(*index) >= since)
        {
            let requests = rule.of(seen).requests;
            let bad = rule.bad_of(rule.of(seen));
            if run.earlier > 0 || bad < requests {
                run.earlier += requests;
                run.earlier_bad += bad;
            } else if bad > 0 {
                run.bad += bad;
                run.onset = slot_start(index);
            }
        }
        run
    }

    /// Returns the longest of the current streaks of failures, overload responses and slow calls.
    pub(crate) fn longest(view: &FleetView) -> Self {
        let outcomes = view.outcomes();
        let rules = Rule::all(&BreakerPolicy::default(), Baseline::default());
        let runs = rules
            .iter()
            .map(|rule| Self::of(rule, &outcomes, Timestamp::default()));
        runs.max_by_key(|run| run.bad).unwrap_or_default()
    }

    /// Returns the negative log-probability that this streak is chance.
    fn nats(self) -> f64 {
        let usual = self.earlier_bad as f64 / (self.earlier + self.bad).max(1) as f64;
        -(self.bad as f64) * (CHANCE + usual).ln()
    }
}

/// Returns a verdict to open the breaker, if a streak after `since` justifies it. Another region must be
/// able to take over, because opening would otherwise gain nothing.
pub(crate) fn judge_run(
    view: &FleetView,
    policy: &BreakerPolicy,
    prior: &Prior<'_>,
    since: Timestamp,
    now: Timestamp,
) -> Option<Verdict> {
    if !policy.has_successor()
        || prior.demand <= 0.0
        || !view.has_fault_since(since.max(now - policy.window))
    {
        return None;
    }
    let since = oldest_evidence(view, policy, since, now);
    let outcomes = view.outcomes();
    Rule::all(policy, view.baseline).iter().find_map(|rule| {
        let run = Some(Streak::of(rule, &outcomes, since)).filter(|run| run.bad > 0)?;
        let age = now.since(run.onset);
        let volume = policy.min_request_volume;
        let is_quiet = prior.demand <= QUIET && age >= LASTS;
        let is_complete = age >= REPORTED_WITHIN
            || prior.demand * (age + SLOT).as_secs_f64() <= run.bad as f64 + MISSING;
        let has_volume =
            volume == BreakerPolicy::default().min_request_volume || run.bad >= volume.into();
        // One slow response, as after an idle period, must not reopen a breaker.
        let is_unanswered =
            || rule.reason != TripReason::SlowCallRate || outcomes.total_since(since).requests == 0;
        let is_relapse = is_quiet && prior.is_on_probation && run.earlier == 0 && is_unanswered();
        let is_regional =
            || has_volume && is_complete && run.nats() >= IN_A_REGION && (prior.is_region_down)();
        let has_traffic = |pop: &&PopView| rule.total(&pop.total, since).requests > 0;
        let pops = || Vec::from_iter(view.pops.iter().filter(has_traffic));
        let pop = if (is_relapse && Mechanism::Relapse.decides())
            || (is_regional() && Mechanism::RegionDown.decides())
        {
            None
        } else if prior.is_hung
            && has_volume
            && run.nats() >= IN_A_REGION
            && Mechanism::SilentBackend.decides()
        {
            scope(rule, run, &pops())?
        } else if is_quiet && has_volume && run.nats() >= BY_ITSELF && Mechanism::Streak.decides() {
            blame(rule, &outcomes, &view.accused(), since, now - policy.window)
                .is_none()
                .then(|| scope(rule, run, &pops()))??
        } else {
            return None;
        };
        let (known, overruled) = (Known::default(), &mut Overruled::tentative());
        let mut verdict = judge_by(rule, view, policy, run.onset, now, known, overruled);
        (verdict.fleet, verdict.thin) = (pop.is_none(), false);
        verdict.pops = Vec::from_iter(pop.cloned());
        let evidence = &mut verdict.evidence;
        (
            evidence.overall.failing,
            evidence.blamed,
            evidence.pops_needed,
        ) = (true, None, 0);
        evidence.suspects.clear();
        (verdict.evidence.coverage >= policy.min_coverage || !Exception::Coverage.decides())
            .then_some(verdict)
    })
}

/// Returns the POP to which a streak is confined, or `Some(None)` if it affects the fleet. Returns
/// `None` if it is confined to one agent.
fn scope<'a>(rule: &Rule, run: Streak, pops: &[&'a PopView]) -> Option<Option<&'a PopId>> {
    let bad = |window: &Window| rule.bad_of(rule.total(window, run.onset));
    let worst = *pops.iter().max_by_key(|pop| bad(&pop.total))?;
    let is_confined = |own, all| {
        let slice = Slice::without_successes(Axis::Agent, own, all);
        locate(Action::OpenBreaker, slice, from_rate(0.0))
    };
    if is_confined(bad(&worst.total), run.bad).is_none() {
        return Some(None);
    }
    let of_one_agent = worst.worst.iter().map(|agent| bad(&agent.window)).max()?;
    let exception = is_confined(of_one_agent, bad(&worst.total));
    (!exception.is_some_and(Exception::decides)).then(|| (pops.len() > 1).then_some(&worst.pop))
}
