//! Tests rollouts in randomly generated fleets, whose agents differ in load, traffic mix, error
//! rate and distance, and whose reports arrive late.

use std::time::Duration;

use fastrand::Rng;

use super::*;
use crate::Timestamp;

const SERVICES: usize = 4;

/// The length of the baseline period and of each of the two stages, in steps of half a second.
const STAGE: u64 = 60;

#[derive(Debug, Clone, Copy)]
enum Harm {
    Answers(ResponseClass),
    Slows,
    Hangs,
}

const HARMS: [Harm; 6] = [
    Harm::Answers(ResponseClass::Failed),
    Harm::Answers(ResponseClass::Refused),
    Harm::Answers(ResponseClass::ClientError),
    Harm::Slows,
    Harm::Hangs,
    Harm::Answers(ResponseClass::Unrouted),
];

#[derive(Default)]
struct Flow {
    rate: f64,
    failing: f64,
    client_errors: f64,
    latency: f64,
    totals: Totals,
    meter: ResponseTracker,
}

impl Flow {
    fn turn(&mut self, harm: Option<(Harm, f64)>, dice: &mut Rng) {
        for _ in 0..(self.rate * dice.f64() + dice.f64()) as u32 {
            self.totals.started += 1;
            let mut latency = self.latency * (0.2 - dice.f64().max(1e-9).ln());
            let mut answer = match dice.f64() {
                luck if luck < self.failing => ResponseClass::Failed,
                luck if luck < self.failing + self.client_errors => ResponseClass::ClientError,
                _ => ResponseClass::Served,
            };
            match harm.filter(|(_, share)| dice.f64() < *share) {
                Some((Harm::Answers(instead), _)) => answer = instead,
                Some((Harm::Slows, _)) => latency += 10.0 * self.latency + 0.3,
                Some((Harm::Hangs, _)) => continue,
                None => {}
            }
            self.totals.answers[answer as usize] += 1;
            self.totals.latencies[bucket_of(Duration::from_secs_f64(latency))] +=
                u64::from(answer == ResponseClass::Served);
        }
    }
}

/// Simulates a rollout, and returns the second at which it is rolled back and the reason. `file` is
/// the harm done to the first service. An outage hits one or all services at two to four POPs, each
/// to a different degree.
fn taken_back(
    seed: u64,
    agents: usize,
    file: Option<Harm>,
    has_outage: bool,
) -> Option<(u64, String)> {
    let dice = &mut Rng::with_seed(seed);
    let mut flow = |service: usize| Flow {
        rate: [12.0, 30.0, 2.0, 0.2][service] * (0.5 + dice.f64()),
        failing: 0.1 * dice.f64().powi(6),
        client_errors: 0.3 * dice.f64().powi(4),
        latency: 0.005 + 0.2 * dice.f64(),
        ..Flow::default()
    };
    let mut fleet = Vec::from_iter((0..agents).map(|_| {
        (
            std::array::from_fn::<_, SERVICES, _>(&mut flow),
            AgentReport::default(),
        )
    }));
    let start = dice.u64(STAGE - 10..3 * STAGE);
    let harm = HARMS[dice.usize(..5)];
    let hit = dice.usize(..=SERVICES);
    let pops = dice.usize(2..=4);
    let outage = start..start + dice.u64(2..100);
    let share = 0.05 + 1.5 * dice.f64();
    let shares = [(); 4].map(|()| share * (0.6 + 0.4 * dice.f64()));
    let mut evidence = Evidence::default();
    let mut judge = StageEvaluator::default();
    for turn in 0..3 * STAGE {
        let now = Timestamp::from_millis(500 * (turn + 1));
        for (number, (flows, witness)) in fleet.iter_mut().enumerate() {
            let pop = number % 4;
            if turn % STAGE == 0 {
                (evidence, judge) = Default::default();
                flows.iter_mut().for_each(|flow| flow.meter.begin_stage());
                *witness = AgentReport {
                    pop: pop.to_string(),
                    has_file: [false, number == 0, pop == 0][(turn / STAGE) as usize],
                    ..AgentReport::default()
                };
            }
            for (service, flow) in flows.iter_mut().enumerate() {
                let is_hit = has_outage
                    && outage.contains(&turn)
                    && pop < pops
                    && [service, SERVICES].contains(&hit);
                let by_file = file
                    .filter(|_| witness.has_file && service == 0)
                    .map(|harm| (harm, 1.0));
                flow.turn(by_file.or(is_hit.then_some((harm, shares[pop]))), dice);
                flow.meter.observe(&flow.totals, witness.has_file, now);
            }
            if dice.f64() < 0.7 {
                witness.services = Vec::from_iter(
                    flows
                        .iter()
                        .enumerate()
                        .map(|(service, flow)| (format!("s{service}"), flow.meter.windows())),
                );
            }
        }
        evidence.update(fleet.iter().map(|(_, witness)| witness));
        if let Some(why) = judge.verdict(&evidence, now) {
            return Some(((turn - STAGE) / 2, why));
        }
    }
    None
}

#[test]
fn at_most_two_of_200_harmless_changes_are_taken_back_although_half_meet_an_outage() {
    let wrongly =
        Vec::from_iter((0..200).filter_map(|seed| {
            taken_back(seed, [20, 8, 4][seed as usize % 3], None, seed % 2 == 0)
        }));
    println!("{} of 200 are taken back", wrongly.len());
    assert!(wrongly.len() <= 2, "{wrongly:#?}");
}

#[test]
fn each_harm_is_found_within_seconds_also_by_a_fleet_of_one() {
    for (harm, words) in HARMS.into_iter().zip([
        "failed", "rejected", "4xx", "as long", "as long", "no route",
    ]) {
        for (seed, agents) in (0..10).zip([20, 1].into_iter().cycle()) {
            let (seconds, why) = taken_back(seed, agents, Some(harm), false).unwrap();
            assert!(
                seconds <= 6 && why.contains("for s0") && why.contains(words),
                "{harm:?} after {seconds} s: {why}"
            );
        }
    }
}

#[test]
fn agents_that_vanish_condemn_a_file_unless_others_vanish_too() {
    for (vanished, expected) in [
        ([0, 1], true),
        ([1, 1], true),
        ([15, 1], false),
        ([3, 0], false),
    ] {
        let evidence = Evidence {
            agents: [19, 1],
            vanished,
            ..Evidence::default()
        };
        let mut judge = StageEvaluator::default();
        let verdicts = [0, 2000].map(|at| {
            judge
                .verdict(&evidence, Timestamp::from_millis(at))
                .is_some()
        });
        assert_eq!(verdicts, [false, expected], "{vanished:?}");
    }
}

#[test]
fn the_first_stage_has_the_least_busy_agent_that_the_change_is_about() {
    let agents = [
        ("idle", "a", 1.0, 0.0),
        ("busy", "b", 900.0, 90.0),
        ("fit", "c", 100.0, 20.0),
        ("other", "c", 120.0, 20.0),
    ];
    let agents = agents.map(|(name, pop, requests, affected)| Candidate {
        name: name.to_owned(),
        pop: pop.to_owned(),
        requests,
        affected,
    });
    assert_eq!(
        Stages::choose(&agents),
        Stages {
            agents: vec!["fit".to_owned()],
            pop: Some("c".to_owned())
        }
    );
    assert_eq!(Stages::choose(&agents[2..]).pop, None);
}

#[test]
fn a_latency_lies_in_its_bucket() {
    for took in [128, 191, 192, 1000, 77_777, 60_000_000].map(Duration::from_micros) {
        assert!(
            (bucket_start(bucket_of(took))..bucket_start(bucket_of(took) + 1)).contains(&took),
            "{took:?}"
        );
    }
}
