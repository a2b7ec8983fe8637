//! Captures the current state of a backend, reduced to the facts that its outage record needs.

use std::time::Duration;

use fleet_rules::{BackendName, Circuit, Mode, Timestamp, steering::DrillState};
use rampmeter_api::{
    convert::backend::since,
    v1::{OutageCause, OutageState},
};

use crate::{
    aggregation::{
        AggregationContext, snapshots::BackendSnapshot, statistics::SPAN,
        traffic::priorities::Outcomes,
    },
    decisions::health_checks,
    reporting::{ReportingContext, priorities},
    state::config::ActiveConfig,
};

/// The time allowed for a breaker to close after a drill (a simulated outage) ends. A breaker that
/// stays open longer counts as a real outage.
const AFTER_DRILL: Duration = Duration::from_secs(10);

/// If a limit set in the fleet file rejects at least this fraction of a service's requests, the
/// rejections count as an outage.
const REFUSED_AT_LIMIT: f64 = 0.1;

/// A fault is current if it was reported within this time.
const JUST_NOW: Duration = Duration::from_secs(2);

/// An overload begins when its backend becomes slow, but at most this long before requests are lost.
const LONGEST_ONSET: Duration = Duration::from_mins(1);

/// The state of a backend at one moment, as input for its outage record.
#[derive(Debug, Clone, Default)]
pub(super) struct Situation {
    /// The backend's outage state, or `None` if its breaker admits all requests.
    pub(super) state: Option<OutageState>,
    /// The time at which the backend entered its current outage state (`state`).
    pub(super) since: Timestamp,
    /// The main cause of recent failures, or `Unspecified` if no request failed recently.
    pub(super) cause: OutageCause,
    pub(super) pops: Vec<String>,
    pub(super) is_shadow: bool,
    /// If a drill (a simulated outage) is running on the backend or has just ended: the drill's ID,
    /// who started it, and the reason given.
    pub(super) drill: Option<[String; 3]>,
    /// The service's failed requests per second over the last [`SPAN`]. `refused` is the
    /// corresponding rate of rejected requests.
    pub(super) failed: f64,
    pub(super) refused: f64,
    /// The requests per second that are sent to other regions instead of this backend.
    pub(super) moved: f64,
    /// Whether the failover plan is still moving traffic back to the backend.
    pub(super) is_returning: bool,
    /// Whether a request or a health check has just shown the fault.
    pub(super) is_failing: bool,
    /// The service's requests per second by priority, while some are not served.
    pub(super) priorities: Option<Outcomes>,
}

/// Cheaply checks whether a backend might be in an outage, which is the case if its breaker
/// restricts traffic or an endpoint is unhealthy. The check does not detect outages caused by a
/// drill or by a limit in the fleet file.
pub(super) fn may_be_in_trouble(seen: &BackendSnapshot) -> bool {
    !seen.breaker.is_unrestricted() || seen.figures.endpoints.iter().any(|view| view.unhealthy > 0)
}

/// Returns whether agents reject a significant share of the service's requests, and at least one
/// per second, because of a limit set in the fleet file.
pub(super) fn is_at_limit(ctx: &AggregationContext, name: &BackendName) -> bool {
    ctx.snapshots
        .services
        .get(name.service())
        .is_some_and(|service| {
            let least = (REFUSED_AT_LIMIT * service.figures.demand().total()).max(1.0);
            service.figures.rates.refused >= least
                && ctx
                    .statistics
                    .diversions
                    .refused_at_limit(name, ctx.clock.now())
                    >= least
        })
}

/// Returns whether the learned limit or the bulkhead costs the backend's clients requests.
pub(super) fn is_overloaded(ctx: &ReportingContext, name: &BackendName) -> bool {
    let is_rejecting = || {
        let service = ctx.snapshots.services.get(name.service());
        service.is_some_and(|service| service.figures.rates.refused > 0.0)
    };
    ctx.incidents.is_overloaded(name) || (ctx.concurrency_limits.is_capped(name) && is_rejecting())
}

impl Situation {
    /// Returns a backend's current state, or `None` if this replica has not evaluated the backend
    /// yet. A backend that was removed from the fleet file counts as healthy.
    pub(super) fn of(
        ctx: &ReportingContext,
        fleet: &ActiveConfig,
        name: &BackendName,
        now: Timestamp,
    ) -> Option<Self> {
        let Some(policy) = fleet.policy(name) else {
            return Some(Self::default());
        };
        let seen = ctx
            .snapshots
            .get(name)
            .filter(|seen| seen.evidence.is_some())?;
        let service = ctx
            .snapshots
            .services
            .get(name.service())
            .unwrap_or_default();
        let breaker = &seen.breaker;
        let steering = &service.steering;
        let drill = steering.drill.as_ref().filter(|drill| {
            drill.backend == *name
                && (drill.state == DrillState::Running || now.since(drill.ends) < AFTER_DRILL)
        });
        let unhealthy = health_checks::unhealthy(&fleet.file, name, &seen.figures);
        let is_unhealthy = health_checks::is_hopeless(&fleet.file, name, &unhealthy, None);
        let is_open = |circuit: &Circuit| !matches!(circuit, Circuit::Closed { .. });
        let open_pops = breaker.pops.iter().filter(|(_, circuit)| is_open(circuit));
        let is_at_limit = is_at_limit(ctx, name);
        let is_overloaded = is_overloaded(ctx, name);
        let states = [
            (
                OutageState::Down,
                drill
                    .filter(|d| d.state == DrillState::Running)
                    .map(|d| d.started),
            ),
            (
                OutageState::Down,
                is_open(&breaker.fleet).then(|| since(&breaker.fleet)),
            ),
            (OutageState::Down, is_unhealthy.then_some(now)),
            (
                OutageState::DownAtPops,
                open_pops.clone().map(|(_, circuit)| since(circuit)).min(),
            ),
            (
                OutageState::Throttled,
                breaker.throttle.map(|throttle| throttle.since),
            ),
            (
                OutageState::Throttled,
                (is_at_limit || is_overloaded).then_some(now),
            ),
            (
                OutageState::Recovering,
                (!breaker.is_steady()).then_some(now),
            ),
        ];
        let worst = states
            .into_iter()
            .find_map(|(state, since)| Some((state, since?)));
        let slow_since = ctx.incidents.slow_since(name);
        let since = match (worst, slow_since) {
            (Some((OutageState::Throttled, since)), Some(slow)) => {
                since.min(slow.max(now - LONGEST_ONSET))
            }
            _ => worst.map_or(now, |(_, since)| since),
        };
        let rates = service.figures.rates;
        let is_rejecting = worst.is_some_and(|(state, _)| state == OutageState::Throttled)
            && service.figures.recent.refused > 0.0;
        let (planned_away, _) = service.moved_and_shed(name.region());
        let is_held_away =
            steering.proposed.is_some() || steering.drains.contains_key(name.region());
        Some(Self {
            state: worst.map(|(state, _)| state),
            since: since.min(now),
            cause: match drill {
                Some(_) => OutageCause::Drill,
                None if is_at_limit && !may_be_in_trouble(&seen) => OutageCause::Limit,
                None if is_overloaded && breaker.is_unrestricted() && !is_unhealthy => {
                    OutageCause::Slow
                }
                None => cause(&seen, is_unhealthy, now),
            },
            pops: open_pops.map(|(pop, _)| pop.to_string()).collect(),
            is_shadow: breaker.mode(policy) == Mode::Shadow,
            drill: drill.map(|drill| [drill.id.clone(), drill.actor.clone(), drill.reason.clone()]),
            failed: rates.failed,
            refused: rates.refused,
            moved: planned_away + ctx.statistics.diversions.moved(name, now),
            is_returning: planned_away > 0.01 && !is_held_away,
            is_failing: is_unhealthy || is_rejecting || are_many_bad(&seen, now),
            priorities: (rates.failed + rates.refused > 0.0)
                .then(|| priorities::rates(ctx, name.service(), now))
                .flatten(),
        })
    }
}

/// Returns whether a quarter of the backend's latest requests have failed or were slow. Fewer may be its
/// ordinary errors.
fn are_many_bad(seen: &BackendSnapshot, now: Timestamp) -> bool {
    let lately = seen.figures.seen_since(now - JUST_NOW).as_slow();
    let bad = lately.failures + lately.overloads + lately.slow;
    bad > 0 && 4 * bad >= lately.requests
}

/// Returns the most common cause of the backend's failed or slow requests in the last few seconds.
fn cause(seen: &BackendSnapshot, is_unhealthy: bool, now: Timestamp) -> OutageCause {
    let failures = seen.figures.failures();
    let lately = seen.figures.seen_since(now - SPAN).counts;
    let counts = [
        (failures.abandoned, OutageCause::Abandoned),
        (failures.grpc, OutageCause::Grpc),
        (failures.http_5xx, OutageCause::Http5xx),
        (lately.overloads, OutageCause::Overload),
        (failures.reset, OutageCause::Reset),
        (failures.timeout, OutageCause::Timeout),
        (failures.connect, OutageCause::Connect),
    ];
    let most = counts.into_iter().filter(|(count, _)| *count > 0);
    let most = most.max_by_key(|(count, _)| *count).map(|(_, cause)| cause);
    let breaker = &seen.breaker;
    match most {
        // If the backend is throttled for being slow, report slowness as the cause rather than the
        // backend's ordinary background errors.
        _ if breaker.is_throttled_as_slow() => OutageCause::Slow,
        None | Some(OutageCause::Abandoned) if breaker.slow && !breaker.is_steady() => {
            OutageCause::Slow
        }
        _ if breaker.throttle.is_some() && breaker.is_steady() => OutageCause::Overload,
        Some(cause) => cause,
        None if is_unhealthy => OutageCause::HealthChecks,
        None if lately.failures > 0 => OutageCause::Failures,
        None => OutageCause::Unspecified,
    }
}
