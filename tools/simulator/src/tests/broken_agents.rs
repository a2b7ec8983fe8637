//! Tests that agents whose own path to a backend is broken take it from nobody else.

use super::{breakers::NEAR, played::Played};
use crate::scenario::{
    calls::Caller,
    trouble::Fault::{Errors, Mistakes},
};

/// The agents with a broken path. Everybody else sees 1 % of the requests fail.
struct Broken<'a> {
    agents: &'a [usize],
    /// The share of all requests that is added to their own.
    attract: f64,
    /// The share of their requests that fails after the warm-up.
    share: f64,
    status: u16,
}

impl<'a> Broken<'a> {
    fn new(agents: &'a [usize], attract: f64) -> Self {
        Self {
            agents,
            attract,
            share: 1.0,
            status: 500,
        }
    }

    fn play(&self, fleet: &str, seed: u64) -> Played {
        let line = format!("healthy regions=2 warm=4 end=12 {NEAR} {fleet}");
        Played::edited(&line, seed, |stage| {
            let mut rng = fastrand::Rng::with_seed(seed);
            for call in &mut stage.calls {
                if rng.f64() < self.attract {
                    call.agent = *rng.choice(self.agents).unwrap();
                }
                if self.agents.contains(&call.agent) && rng.f64() < self.share {
                    call.caller = Caller::Mistaken;
                }
            }
            let (rate, share, status) = (0.0, 0.01, self.status);
            stage.scenario.troubles = vec![
                Mistakes { rate, status }.lasting(f64::INFINITY),
                Errors { share, status }.lasting(f64::INFINITY).after(-4.0),
            ];
        })
    }
}

/// Returns for whom the control plane has opened the breaker.
fn opened_for(played: &Played) -> Vec<String> {
    let mut all = Vec::from_iter(played.openings().iter().map(|line| {
        let (_, rest) = line.message.split_once(" opened for ").unwrap();
        rest.split_once(':').unwrap().0.to_owned()
    }));
    all.sort();
    all.dedup();
    all
}

#[test]
fn one_or_two_broken_agents_with_most_of_the_traffic_open_nothing() {
    for broken in [Broken::new(&[7], 0.6), Broken::new(&[6, 7], 0.8)] {
        for seed in 1..=3 {
            let played = broken.play("agents=20 pops=4 rate=200", seed);
            assert_eq!(opened_for(&played), [""; 0]);
        }
    }
}

/// A canary version on one host per POP fails every request.
#[test]
fn one_broken_agent_in_every_pop_opens_nothing() {
    let agents = Vec::from_iter(0..20);
    let played = Broken::new(&agents, 0.0).play("agents=60 pops=20 rate=500", 1);
    assert_eq!(opened_for(&played), [""; 0]);
    // Five POPs have only one host, so no other agent there can contradict its failures.
    let played = Broken::new(&agents, 0.0).play("agents=35 pops=20 rate=500", 1);
    assert!(!opened_for(&played).contains(&"the fleet".to_owned()));
}

#[test]
fn a_broken_pop_is_opened_for_itself_alone() {
    for seed in 1..=3 {
        let broken = Broken::new(&[2, 6, 10, 14, 18], 0.0);
        let played = broken.play("agents=20 pops=4 rate=200", seed);
        assert_eq!(opened_for(&played), ["POP pop2 only"]);
    }
}

#[test]
fn less_than_half_of_the_pops_open_it_for_themselves_alone() {
    let agents = Vec::from_iter((0..100).filter(|agent| agent % 20 < 8));
    let played = Broken::new(&agents, 0.0).play("agents=100 pops=20 rate=1000 end=8", 1);
    let pops = Vec::from_iter((0..8).map(|pop| format!("POP pop{pop} only")));
    assert_eq!(opened_for(&played), pops);
}

#[test]
fn the_rejections_at_one_agent_or_pop_throttle_nobody_else() {
    for (agents, attract) in [(&[7][..], 0.5), (&[2, 6, 10, 14, 18], 0.0)] {
        let broken = Broken {
            share: 0.6,
            status: 503,
            ..Broken::new(agents, attract)
        };
        let played = broken.play("agents=20 pops=4 rate=400", 1);
        assert_eq!(played.events("the throttle admits"), []);
    }
}
