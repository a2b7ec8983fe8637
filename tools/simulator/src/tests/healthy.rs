//! Tests the model of long polls, that needless moves count as losses, and that one client's errors
//! leave a healthy service alone.

use super::{assert_near, score, stage};
use crate::{
    gateways::Side::{Plain, Rampmeter},
    log::Log,
    score::{Score, mean},
};

#[test]
fn a_poll_lasts_until_a_task_arrives() {
    let wait = |scenario, from: f64| {
        let stage = stage(scenario);
        let calls = stage.calls.iter();
        let polls = calls.filter(|call| (from..from + 5.0).contains(&call.at));
        mean(polls.filter_map(|call| call.polls_for()))
    };
    // Three tasks per second end the polls of eight workers, or of 32.
    assert_near(wait("polls", 5.0), 2.7, 1.5);
    assert!(wait("workers", 20.0) > 6.0);
    assert!(wait("lull after=0", 0.0) > 15.0);
    let plain = score(Plain, "lull+workers regions=2");
    assert!(plain.good == 100.0 && plain.waited < 0.1, "{plain:?}");
}

#[test]
fn a_move_is_a_loss_once_the_fault_is_long_over() {
    // The plain proxy avoids east for 10 s, but has a reason only for the first 6 s.
    let blip = score(Plain, "blip status=0 lasts=1 regions=2 end=35");
    assert_near(blip.needless, 20.0, 5.0);
    assert!(blip.served() > 98.0, "{blip:?}");
    let dead = score(Plain, "dead status=0 regions=2 end=35");
    assert!(dead.moved > 98.0 && dead.needless == 0.0, "{dead:?}");
}

#[test]
fn errors_that_follow_a_client_open_no_breaker_and_eject_nothing() {
    // An agent sends a request that got 503 on to the standby, which gets no other requests.
    for scenario in [
        "mistakes agents=2",
        "mistakes agents=2 status=503 requests=web",
    ] {
        let (stage, log) = (stage(scenario), Log::default());
        let run = Rampmeter.simulate(&stage, Some(&log)).unwrap();
        let words = ["opened", "breaker changed", "ejecting", "throttle"];
        let mut lines = log.lines();
        lines.retain(|line| {
            !line.is_explanation() && words.iter().any(|word| line.message.contains(word))
        });
        assert!(lines.is_empty(), "{scenario}: {lines:?}");
        assert_eq!(Score::of(&stage, &run).good, 100.0, "{scenario}");
    }
}
