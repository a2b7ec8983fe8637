//! Tests when the contingency limit starts and ends.

use super::*;

/// Sends up to 20 requests/s for `seconds`. Each ends with `class` after `latency`. Returns the
/// concurrency limit of the first region.
fn limit_after(rig: &mut Rig, seconds: u32, latency: Duration, class: OutcomeClass) -> Option<u32> {
    for _ in 0..20 * seconds {
        let permit = rig.info(&RequestInfo::default());
        rig.pass(millis(50));
        if let Ok(mut permit) = permit {
            permit.waited_for(latency);
            permit.finish(class, None);
        }
    }
    rig.service().regions[0].shared.learned_slots.limit()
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
        assert_eq!(
            limit_after(&mut rig, 5, millis(200), OutcomeClass::Success),
            None
        );

        if has_lost_its_replica {
            rig.control.disconnected(None);
            rig.pass(millis(20));
            rig.connect();
        }
        let limit = limit_after(&mut rig, 2, millis(1500), OutcomeClass::ClientGone);
        // A fifth of the planned 100 requests/s needs about four slots at 200 ms.
        assert_eq!(
            limit.is_some_and(|slots| (3..=5).contains(&slots)),
            has_lost_its_replica,
            "{limit:?}"
        );
        assert_eq!(
            limit_after(&mut rig, 20, millis(200), OutcomeClass::Success),
            None
        );
    }
}
