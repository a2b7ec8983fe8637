//! Tests when the contingency limit starts and ends.

use std::collections::VecDeque;

use fleet_rules::backpressure::Phase;

use super::*;

/// Sends up to 20 requests/s for `seconds`, and returns whether the first region then has a contingency
/// limit. Requests take `latency`, and end with `class`.
fn is_limited_after(rig: &mut Rig, seconds: u32, latency: Duration, class: OutcomeClass) -> bool {
    let mut in_flight = VecDeque::new();
    for _ in 0..20 * seconds {
        let permit = rig.info(&RequestInfo::default()).ok();
        in_flight.extend(permit.map(|permit| (rig.elapsed + latency, permit)));
        rig.pass(millis(50));
        while let Some((_, mut permit)) = in_flight.pop_front_if(|(end, _)| *end <= rig.elapsed) {
            if class == OutcomeClass::Success {
                permit.answered(latency);
            } else {
                permit.answered_error(latency);
                permit.waited_for(latency);
            }
            permit.finish(class, None);
        }
    }
    rig.control.backends["pay/a"].limit_phase() == Phase::Contingency
}

#[test]
fn only_an_overload_that_no_replica_saw_begin_gets_a_contingency_limit() {
    for has_lost_its_replica in [false, true] {
        let mut rig = Rig::of(three_regions(""));
        rig.connect();
        rig.steer(plan([(1.0, 0.0), (0.0, 0.0), (0.0, 0.0)]));
        let mut size = v1::PopSize::default();
        (size.pop, size.agents) = ("fra1".to_owned(), 5);
        let mut status = v1::ReplicaStatus::default();
        status.pops.push(size);
        rig.control.take_replica_status(status);
        assert!(!is_limited_after(
            &mut rig,
            5,
            millis(200),
            OutcomeClass::Success
        ));

        if has_lost_its_replica {
            rig.control.disconnected(None);
            rig.pass(millis(20));
            rig.connect();
        }
        let is_limited = is_limited_after(&mut rig, 4, millis(1500), OutcomeClass::ClientGone);
        assert_eq!(is_limited, has_lost_its_replica);
        assert!(!is_limited_after(
            &mut rig,
            30,
            millis(200),
            OutcomeClass::Success
        ));
    }
}
