//! How a backend is at one moment, as far as its outage cares.

use std::time::Duration;

use breaker_core::{BackendName, Circuit, Mode, Timestamp, steering::DrillState};
use rampmeter_api::{
    convert::backend::since,
    v1::{OutageCause, OutageState},
};

use crate::{board::Seen, config::Fleet, decide::probes, figures::SPAN, plane::Plane};

/// After a drill, its breaker is closed within this time. What is open for longer is a real outage.
const AFTER_DRILL: Duration = Duration::from_secs(10);

/// Refusals at a configured limit are an outage from this share of a service's requests on.
const REFUSED_AT_LIMIT: f64 = 0.1;

/// One look at a backend.
#[derive(Debug, Clone, Default)]
pub(super) struct Situation {
    /// `None`: its breaker admits everything.
    pub(super) state: Option<OutageState>,
    /// When that state began.
    pub(super) since: Timestamp,
    /// `Unspecified`: no request went wrong lately.
    pub(super) cause: OutageCause,
    pub(super) pops: Vec<String>,
    pub(super) is_shadow: bool,
    /// Id, actor and reason of a drill that runs there or has just ended.
    pub(super) drill: Option<[String; 3]>,
    /// Requests of its service a second, over the last [`SPAN`].
    pub(super) failed: f64,
    pub(super) refused: f64,
    /// Requests a second that go to other regions.
    pub(super) moved: f64,
    /// The plan is bringing its traffic back.
    pub(super) is_returning: bool,
}

/// A cheap test: `false` means that no outage begins, unless by a drill or a configured limit.
pub(super) fn may_be_in_trouble(seen: &Seen) -> bool {
    !seen.breaker.is_unrestricted() || seen.figures.endpoints.iter().any(|view| view.unhealthy > 0)
}

/// Whether agents refuse many requests, and one a second at least, at a limit of the fleet file.
pub(super) fn is_at_limit(plane: &Plane, name: &BackendName) -> bool {
    plane
        .board
        .services
        .get(name.service())
        .is_some_and(|service| {
            let least = (REFUSED_AT_LIMIT * service.figures.demand().total()).max(1.0);
            service.figures.rates.refused >= least
                && plane
                    .figures
                    .diversions
                    .refused_at_limit(name, plane.clock.now())
                    >= least
        })
}

impl Situation {
    /// `None` before this replica has looked at the backend. One that left the fleet file is well.
    pub(super) fn of(
        plane: &Plane,
        fleet: &Fleet,
        name: &BackendName,
        now: Timestamp,
    ) -> Option<Self> {
        let Some(policy) = fleet.config.policy(name) else {
            return Some(Self::default());
        };
        let seen = plane
            .board
            .get(name)
            .filter(|seen| seen.evidence.is_some())?;
        let service = plane.board.services.get(name.service()).unwrap_or_default();
        let (breaker, steering) = (&seen.breaker, &service.steering);
        let drill = steering.drill.as_ref().filter(|drill| {
            drill.backend == *name
                && (drill.state == DrillState::Running || now.since(drill.ends) < AFTER_DRILL)
        });
        let unhealthy = probes::unhealthy(&fleet.config, name, &seen.figures);
        let is_unhealthy = probes::is_hopeless(&fleet.config, name, &unhealthy, None);
        let is_open = |circuit: &Circuit| !matches!(circuit, Circuit::Closed { .. });
        let open_pops = breaker.pops.iter().filter(|(_, circuit)| is_open(circuit));
        let is_at_limit = is_at_limit(plane, name);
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
            (OutageState::Throttled, is_at_limit.then_some(now)),
            (
                OutageState::Recovering,
                (!breaker.is_steady()).then_some(now),
            ),
        ];
        let worst = states
            .into_iter()
            .find_map(|(state, since)| Some((state, since?)));
        let (planned_away, _) = service.moved_and_shed(name.region());
        let is_held_away =
            steering.proposed.is_some() || steering.drains.contains_key(name.region());
        Some(Self {
            state: worst.map(|(state, _)| state),
            since: worst.map_or(now, |(_, since)| since.min(now)),
            cause: match drill {
                Some(_) => OutageCause::Drill,
                None if is_at_limit && !may_be_in_trouble(&seen) => OutageCause::Limit,
                None => cause(&seen, is_unhealthy, now),
            },
            pops: open_pops.map(|(pop, _)| pop.to_string()).collect(),
            is_shadow: breaker.mode(policy) == Mode::Shadow,
            drill: drill.map(|drill| [drill.id.clone(), drill.actor.clone(), drill.reason.clone()]),
            failed: service.figures.rates.failed,
            refused: service.figures.rates.refused,
            moved: planned_away + plane.figures.diversions.moved(name, now),
            is_returning: planned_away > 0.01 && !is_held_away,
        })
    }
}

/// How most bad requests of the last seconds ended.
fn cause(seen: &Seen, is_unhealthy: bool, now: Timestamp) -> OutageCause {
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
        // Everyday errors are not why it is throttled.
        _ if breaker.is_metered_for_slowness() => OutageCause::Slow,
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
