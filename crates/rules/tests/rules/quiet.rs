//! Tests that occasional errors do not add up to open a low-traffic backend's breaker, even though
//! its evidence covers a long period.

use fleet_rules::{
    AgentId, Breaker, BreakerPolicy, Counts, PopId, Timestamp, Window,
    controller::{Controller, Observations},
    evidence::Baseline,
    verdict::{FleetView, PopView},
    window::reach,
};

const WEEK_MS: u64 = 7 * 24 * 3_600_000;

/// Returns how often the breaker opens within `span_ms`, when one of the agents sends a request
/// every `apart_ms`.
fn openings((pops, per_pop): (usize, usize), apart_ms: u64, errors: f64, span_ms: u64) -> usize {
    let policy = BreakerPolicy::default();
    let mut dice = fastrand::Rng::with_seed(apart_ms);
    let mut agents = Vec::from_iter((0..pops * per_pop).map(|n| {
        (
            AgentId::new(&format!("a{n}")).expect("a name"),
            Window::default(),
        )
    }));
    let start = Timestamp::default();
    let mut openings = 0;
    for now in (1..span_ms / apart_ms).map(|nth| Timestamp::from_millis(nth * apart_ms)) {
        let failures = u64::from(dice.f64() < errors);
        agents[dice.usize(..pops * per_pop)].1.record(
            now,
            Counts {
                requests: 1,
                failures,
                ..Counts::default()
            },
        );
        if failures == 0 {
            continue;
        }
        let kept = reach(agents.iter().map(|(_, window)| window), policy.window, now);
        agents
            .iter_mut()
            .for_each(|(_, window)| window.compact(now, kept));
        let pops = agents.chunks(per_pop).enumerate().map(|(n, agents)| {
            let agents = agents.iter().map(|(id, window)| (id, window));
            PopView::of_agents(
                PopId::new(&format!("p{n}")).expect("a name"),
                agents,
                &policy,
                Baseline::default(),
                start,
            )
        });
        let view = FleetView {
            pops: pops.collect(),
            baseline: Baseline::default(),
            agents_known: 1,
            agents_reporting: 1,
        };
        let mut observed = Observations::new(&view, 0.5);
        let mut breaker = Breaker::new(1, start);
        observed.demand = Some(1e3 / apart_ms as f64);
        Controller::default()
            .evaluate(&observed, &policy)
            .run(&mut breaker, &(), now);
        if !breaker.is_steady() {
            openings += 1;
            agents
                .iter_mut()
                .for_each(|(_, window)| *window = Window::default());
        }
    }
    openings
}

#[test]
fn five_errors_in_a_hundred_open_nothing_in_a_week() {
    for (fleet, apart_ms) in [
        ((2, 2), 1000),
        ((1, 1), 2000),
        ((1, 2), 5000),
        ((4, 3), 60_000),
    ] {
        assert_eq!(
            openings(fleet, apart_ms, 0.05, WEEK_MS),
            0,
            "{fleet:?}, {apart_ms} ms apart"
        );
        assert!(
            openings(fleet, apart_ms, 1.0, 101 * apart_ms) >= 10,
            "a dead one opens"
        );
    }
}
