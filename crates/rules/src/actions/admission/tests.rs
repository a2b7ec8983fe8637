use super::*;

const NOW: Timestamp = Timestamp::from_millis(60_000);
const RAMP: Duration = Duration::from_secs(10);

/// Returns a closed circuit whose ramp admits the given share of requests at [`NOW`].
fn closed(admission: f64) -> Circuit {
    Circuit::Closed {
        since: NOW,
        ramp: Some(Ramp {
            from: admission,
            from_at: NOW,
            duration: RAMP,
        }),
        trips: 0,
        last_open: Duration::ZERO,
        served: Duration::ZERO,
        served_at: NOW,
    }
}

fn open() -> Circuit {
    Circuit::Open {
        since: NOW,
        until: NOW + RAMP,
        trips: 1,
    }
}

fn limits(mode: Mode, decision: PopDecision<'_>, local: &Circuit) -> Limits {
    Limits::of(
        mode,
        Some(decision),
        Some(LocalCircuit::new(local, RAMP)),
        NOW,
    )
}

#[test]
fn the_strictest_of_fleet_pop_throttle_and_local_breaker_binds() {
    use RejectionReason::{Local, Open, Ramp, Throttle};
    let all = || closed(1.0);
    for (fleet, pop, throttle, local, expected) in [
        (all(), all(), None, all(), None),
        (closed(0.8), closed(0.3), None, all(), Some((0.3, Ramp))),
        (closed(0.3), closed(0.8), None, all(), Some((0.3, Ramp))),
        (closed(0.8), all(), Some(0.5), all(), Some((0.5, Throttle))),
        (all(), all(), Some(0.5), closed(0.2), Some((0.2, Local))),
        (all(), open(), Some(0.5), all(), Some((0.0, Open))),
        (open(), all(), None, open(), Some((0.0, Open))),
        (closed(0.5), all(), None, open(), Some((0.0, Local))),
    ] {
        let decision = PopDecision::new(&fleet, Some(&pop), throttle, RAMP);
        let limits = limits(Mode::Enforce, decision, &local);
        assert_eq!(limits.binding(NOW, false), expected, "{limits:?}");
    }
}

#[test]
fn a_plan_stands_in_for_the_fleet_s_ramp_only() {
    let fleet = closed(0.3);
    let pop = closed(0.8);
    let decision = PopDecision::new(&fleet, Some(&pop), None, RAMP);
    let binding = limits(Mode::Enforce, decision, &closed(1.0)).binding(NOW, true);
    assert_eq!(binding, Some((0.8, RejectionReason::Ramp)));
}

#[test]
fn of_a_stale_decision_only_ramps_apply() {
    let fleet = open();
    let pop = closed(0.8);
    let stale = PopDecision::new(&fleet, Some(&pop), Some(0.1), RAMP).with_fresh(false);
    let admission = |local| limits(Mode::Enforce, stale, &local).admission(NOW);
    assert_eq!([admission(closed(1.0)), admission(open())], [0.8, 0.0]);
}

#[test]
fn a_mode_overrules_every_breaker() {
    let admission = |mode, circuit: Circuit| {
        let decision = PopDecision::new(&circuit, None, None, RAMP);
        limits(mode, decision, &circuit).admission(NOW)
    };
    for mode in [Mode::Shadow, Mode::ForcedClosed, Mode::Disabled] {
        assert_eq!(admission(mode, open()), 1.0, "{mode:?}");
    }
    assert_eq!(admission(Mode::ForcedOpen, closed(1.0)), 0.0);
}
