//! Measures the effect of a failover drill (a simulated outage of one region) across all replicas,
//! and finds the breakers that must be reset after the drill ends.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{
    Breaker, Circuit, PopId, Timestamp,
    explain::steering::drill as in_words,
    ids::RegionName,
    report_requests::pace,
    steering::{ClientOutcomes, Drill, DrillObservation, DrillState},
};
use rampmeter_api::convert::histogram::{self, Buckets};

use crate::{
    aggregation::{
        AggregationContext,
        snapshots::{Snapshots, services::ServiceSnapshot},
    },
    state::config::ActiveConfig,
    store::{CallerView, ServiceView},
};

const SECOND: Duration = Duration::from_secs(1);

/// The time to allow for agents' reports to arrive when measuring the traffic before a failover
/// drill. At that stage, agents report only once per second.
const CALM_DELAY: Duration = Duration::from_secs(2);

/// A margin for late reports during a failover drill. All agents' reports about a given moment are
/// assumed to have arrived after one report interval plus this margin.
const HOT_DELAY: Duration = Duration::from_millis(150);

/// The minimum number of requests needed to compute a p99 latency.
const SLOWEST_OF: u64 = 20;

/// The time limit for resetting a breaker that a failover drill opened, measured from the end of
/// the drill. After this time, the breaker will have recovered by itself.
const UNDONE_WITHIN: Duration = Duration::from_secs(10);

/// How long after a failover drill ends the breaker can still be reopened by the failures of
/// requests that the drill delayed.
const STRAGGLERS: Duration = Duration::from_secs(2);

/// Measures the current effect of a running drill. `figures` are the service's statistics, summed
/// over all replicas.
pub(crate) fn observe(
    ctx: &AggregationContext,
    fleet: &ActiveConfig,
    drill: &Drill,
    figures: &ServiceView,
) -> DrillObservation {
    let counts = figures.drill.as_ref().filter(|(id, _)| *id == drill.id);
    let delay = if drill.report.before.is_empty() {
        CALM_DELAY
    } else {
        HOT_DELAY + pace::hot_reports(ctx.sessions.count())
    };
    let from = ctx.clock.now() - delay - SECOND;
    DrillObservation {
        open: is_open(ctx, fleet, drill),
        recent: callers(&figures.recent),
        total: counts
            .map(|(_, counts)| callers(counts))
            .unwrap_or_default(),
        latency_p99: latency_p99(&figures.latency),
        rates: rates(&ctx.snapshots, fleet, drill, from),
        rates_since: Some(from),
    }
}

/// Returns a service's most recent failover drill. If the drill is still running, its report is
/// updated with the current measurements.
pub(crate) fn shown(
    ctx: &AggregationContext,
    fleet: &ActiveConfig,
    seen: &ServiceSnapshot,
) -> Option<Drill> {
    let steering = &seen.steering;
    let Some(drill) = steering.running_drill() else {
        return steering.drill.clone();
    };
    let now = ctx.clock.now();
    let seen = observe(ctx, fleet, drill, &seen.figures);
    let mut drill = drill.clone();
    drill.report = drill.report_with(&seen, steering.plan.as_ref(), now);
    drill.report.summary = in_words(&drill, "");
    Some(drill)
}

/// Returns whether a failover drill has just ended and left its backend's breaker in need of a
/// reset. This can be true a second time if the drill's last failing requests reopen the breaker.
/// The result depends only on stored state, so any replica can do the reset.
pub(crate) fn left_behind(drill: &Drill, breaker: &Breaker, now: Timestamp) -> bool {
    let ended = drill.state != DrillState::Running && now.since(drill.ends) < UNDONE_WITHIN;
    ended
        && breaker.circuits().any(|(_, circuit)| match circuit {
            Circuit::Closed { since, .. } => *since < drill.ends,
            Circuit::Open { since, .. } | Circuit::HalfOpen { since, .. } => {
                *since < drill.ends + STRAGGLERS
            }
        })
}

/// Returns whether the breaker of the drill's backend rejects all requests from every POP that the
/// drill covers.
fn is_open(ctx: &AggregationContext, fleet: &ActiveConfig, drill: &Drill) -> bool {
    let (Some(seen), Some(policy)) = (
        ctx.snapshots.get(&drill.backend),
        fleet.policy(&drill.backend),
    ) else {
        return false;
    };
    let now = ctx.clock.now();
    let closed = |pop: &PopId| seen.breaker.admission(policy, Some(pop), now) > 0.0;
    if drill.pops.is_empty() {
        !fleet.file.pops.keys().any(closed)
    } else {
        !drill.pops.iter().any(closed)
    }
}

fn callers(view: &CallerView) -> ClientOutcomes {
    ClientOutcomes {
        succeeded: view.succeeded,
        failed: view.failed,
        refused: view.refused,
    }
}

fn latency_p99(latency: &[(u32, u32)]) -> Option<Duration> {
    let counts = latency.iter().map(|(b, n)| (*b, u64::from(*n)));
    let buckets: Buckets = counts.collect();
    let enough = buckets.values().sum::<u64>() >= SLOWEST_OF;
    let micros = enough.then(|| histogram::quantile(&buckets, 0.99))??;
    Some(Duration::from_micros(micros))
}

/// Returns how many requests each region of the drill's service received in the second that starts
/// at `from`. Requests that the drill deliberately made fail are included.
fn rates(
    snapshots: &Snapshots,
    fleet: &ActiveConfig,
    drill: &Drill,
    from: Timestamp,
) -> BTreeMap<RegionName, f64> {
    let service = fleet.file.services.get(drill.backend.service());
    let backends = service.into_iter().flat_map(|service| &service.backends);
    let rate = |(region, backend): (&RegionName, &fleet_config::model::Backend)| {
        let seen = snapshots.get(&backend.name)?;
        let pops = seen.figures.fleet.pops.iter();
        let requests: u64 = pops
            .map(|pop| {
                let since = pop.total.total_since(from);
                let later = pop.total.total_since(from + SECOND);
                since.saturating_sub(later).requests
            })
            .sum();
        Some((region.clone(), requests as f64 / SECOND.as_secs_f64()))
    };
    backends.filter_map(rate).collect()
}

#[cfg(test)]
mod tests {
    use fleet_rules::{
        BackendName, BreakerPolicy,
        breaker::Input,
        steering::{AbortConditions, DrillReport, Fault},
    };

    use super::*;

    const ENDED: Timestamp = Timestamp::from_millis(1_000_000);

    fn drill(state: DrillState) -> Drill {
        Drill {
            id: "d".to_owned(),
            backend: BackendName::parse("pay/us-east").expect("a valid name"),
            fault: Fault::Dead,
            share: 1.0,
            pops: [].into(),
            guard: AbortConditions {
                min_success_rate: 0.5,
                max_latency_p99: None,
                grace: SECOND,
            },
            success_rate: 0.99,
            state,
            actor: String::new(),
            reason: String::new(),
            started: ENDED - SECOND,
            ends: ENDED,
            report: DrillReport::default(),
        }
    }

    fn in_state(fleet: Circuit) -> Breaker {
        let mut breaker = Breaker::new(1, Timestamp::default());
        breaker.fleet = fleet;
        breaker
    }

    fn open(since: Timestamp) -> Breaker {
        in_state(Circuit::Open {
            since,
            until: since + SECOND * 60,
            trips: 1,
        })
    }

    #[test]
    fn what_a_drill_opened_is_reset_once_and_what_fails_afterwards_is_not() {
        let ended = drill(DrillState::Passed);
        let now = ENDED + SECOND;
        let opened = open(ENDED - SECOND);
        assert!(left_behind(&ended, &opened, now));
        assert!(!left_behind(&drill(DrillState::Running), &opened, now));
        assert!(!left_behind(&ended, &opened, now + SECOND * 60));
        let step = opened.step(Input::Reset, &BreakerPolicy::default(), now);
        let reset = step.next.expect("a change");
        assert!(!left_behind(&ended, &reset, now));
        let straggler = open(ENDED + SECOND);
        assert!(left_behind(&ended, &straggler, now));
        let ill = open(ENDED + SECOND * 3);
        assert!(!left_behind(&ended, &ill, ENDED + SECOND * 4));
        // Reset even a breaker that never opened, so that the drill's failures do not count later.
        let unnoticed = Breaker::new(1, ENDED - SECOND * 9);
        assert!(left_behind(&ended, &unnoticed, now));
    }

    #[test]
    fn a_p99_needs_requests() {
        assert_eq!(latency_p99(&[]), None);
        assert_eq!(latency_p99(&[(40, 10)]), None);
        assert!(latency_p99(&[(40, 1000)]).is_some());
    }
}
