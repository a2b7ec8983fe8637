//! Opens a breaker after consecutive failed or slow requests (a `Streak`), without waiting for a
//! quorum of POPs.
//!
//! At a low-traffic backend, most agents have sent nothing since the fault began, so reaching a
//! quorum would take too long. The failures are consecutive across the whole fleet, so no agent has
//! any evidence that the backend is healthy.

use std::time::Duration;

use super::{
    FleetView, Known, PopView, Verdict, blame, judge_by, oldest_evidence,
    unreported::REPORTED_WITHIN,
};
use crate::{
    evidence::{Baseline, Rule, TripReason},
    policy::BreakerPolicy,
    rules::{Exception, Mechanism, Overruled},
    time::Timestamp,
    window::{SLOT, Window, slot_start},
};

/// A backend counts as low-traffic up to this many requests per second. A series of consecutive
/// failures is enough to open such a backend's breaker.
pub(crate) const QUIET: f64 = 10.0;

/// The failure rate that is assumed for a backend that has never failed. For other backends, it is
/// added to their earlier failure rate. The result is used to compute how likely a series of
/// consecutive failures is to occur by chance.
const CHANCE: f64 = 0.05;

/// How improbable a series of consecutive failures must be to open a breaker, as a negative natural
/// logarithm of its probability.
///
/// `BY_ITSELF` normally applies, and corresponds to 7 failures at a previously healthy backend.
/// `IN_A_REGION` applies if the backend's whole region is down, and corresponds to 3 failures.
const BY_ITSELF: f64 = 20.0;
const IN_A_REGION: f64 = 8.9;

/// A series of consecutive failures opens a breaker only if at least this many of them come from
/// outside the POP or agent with the most failures. One broken network path is then not enough.
const CONFIRMING: u64 = 2;

/// A series of consecutive failures must span at least this time to open a breaker. A shorter
/// series may be just a burst, or may lack successes that agents have not reported yet.
const LASTS: Duration = Duration::from_millis(500);

/// The number of requests that may be missing from a series of consecutive failures for it to count
/// as fully reported. The series is compared with the number of requests expected in the same time.
/// A larger shortfall could hide successes that agents have not reported yet.
const MISSING: f64 = 2.0;

/// Facts about a backend, other than its outcomes, that affect how many consecutive failures open
/// its breaker.
pub(crate) struct Prior<'a> {
    /// The requests per second destined for the backend.
    pub(crate) demand: f64,
    /// Whether the breaker has closed after a recent trip and is not ramping up traffic. Such a
    /// breaker reopens after fewer failures.
    pub(crate) is_on_probation: bool,
    pub(crate) is_region_down: &'a dyn Fn() -> bool,
}

/// An unbroken series of failed or slow requests that extends up to a backend's most recent
/// request.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Streak {
    pub(crate) bad: u64,
    pub(crate) onset: Timestamp,
    /// The number of requests before the series of consecutive failures began (`earlier`), and how
    /// many of those failed or were slow (`earlier_bad`).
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

    /// Returns the backend's current series of consecutive bad requests. Failures, overload
    /// responses and slow calls each form their own series, and the longest one is returned.
    pub(crate) fn longest(view: &FleetView) -> Self {
        let outcomes = Window::sum(view.pops.iter().map(|pop| &pop.total));
        let rules = Rule::all(&BreakerPolicy::default(), Baseline::default());
        let runs = rules
            .iter()
            .map(|rule| Self::of(rule, &outcomes, Timestamp::default()));
        runs.max_by_key(|run| run.bad).unwrap_or_default()
    }

    /// Returns how unlikely this many consecutive failures are by chance, as a negative
    /// log-probability.
    fn nats(self) -> f64 {
        let usual = self.earlier_bad as f64 / (self.earlier + self.bad).max(1) as f64;
        -(self.bad as f64) * (CHANCE + usual).ln()
    }
}

/// Returns a verdict to open the breaker if the consecutive failures after `since` justify that.
/// Returns `None` if no other region can serve, because opening the breaker by mistake would then
/// reject clients.
pub(crate) fn judge_run(
    view: &FleetView,
    policy: &BreakerPolicy,
    prior: &Prior<'_>,
    since: Timestamp,
    now: Timestamp,
) -> Option<Verdict> {
    if policy.is_alone
        || prior.demand <= 0.0
        || !view.has_fault_since(since.max(now - policy.window))
    {
        return None;
    }
    let since = oldest_evidence(view, policy, since, now);
    let outcomes = Window::sum(view.pops.iter().map(|pop| &pop.total));
    Rule::all(policy, view.baseline).iter().find_map(|rule| {
        let run = Some(Streak::of(rule, &outcomes, since)).filter(|run| run.bad > 0)?;
        let age = now.since(run.onset);
        let volume = policy.min_request_volume;
        let is_quiet = prior.demand <= QUIET && age >= LASTS;
        let is_complete = age >= REPORTED_WITHIN
            || prior.demand * (age + SLOT).as_secs_f64() <= run.bad as f64 + MISSING;
        let has_volume =
            volume == BreakerPolicy::default().min_request_volume || run.bad >= volume.into();
        // A single slow response, for example after an idle period, must not reopen a breaker that
        // has just closed. Slow calls therefore reopen the breaker only if no request has completed
        // at all.
        let is_unanswered =
            || rule.reason != TripReason::SlowCallRate || outcomes.total_since(since).requests == 0;
        let is_relapse = is_quiet && prior.is_on_probation && run.earlier == 0 && is_unanswered();
        let is_regional =
            || has_volume && is_complete && run.nats() >= IN_A_REGION && (prior.is_region_down)();
        let scope = if (is_relapse && Mechanism::Relapse.decides())
            || (is_regional() && Mechanism::RegionDown.decides())
        {
            Scope::Fleet
        } else if is_quiet && has_volume && run.nats() >= BY_ITSELF && Mechanism::Streak.decides() {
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
            &mut Overruled::tentative(),
        ));
        (verdict.evidence.coverage >= policy.min_coverage || !Exception::Coverage.decides())
            .then_some(verdict)
    })
}

/// The part of the fleet that a series of consecutive failures affects.
enum Scope<'a> {
    Fleet,
    Pop(&'a PopView),
}

impl<'a> Scope<'a> {
    /// Decides where a series of consecutive failures should open the breaker: fleet-wide or for
    /// one POP. Returns `None` if nearly all of the failures come from one agent.
    fn of(rule: &Rule, run: Streak, pops: &[&'a PopView]) -> Option<Self> {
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
        (bad(&worst.total) >= of_one_agent + CONFIRMING || !Exception::OneAgent.decides())
            .then_some(match pops {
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
        evidence.overall.failing = true;
        evidence.blamed = None;
        verdict.thin = false;
        evidence.pops_needed = 0;
        evidence.suspects.clear();
        verdict
    }
}
