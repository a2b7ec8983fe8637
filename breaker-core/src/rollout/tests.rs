//! Tests rollouts in randomly generated fleets, whose agents differ in load, traffic mix, error
//! rate and distance, and whose reports arrive late.

use std::{ops::Range, time::Duration};

use fastrand::Rng;

use super::*;
use crate::Timestamp;

/// The requests per second that each service gets at an average agent.
const RATES: [f64; 5] = [12.0, 30.0, 2.0, 0.2, 0.03];
const QUIET: usize = 4;

/// The length of each stage, in steps of half a second.
const STAGE: u64 = 60;
/// The steps at which the first stage begins, all agents get the file, and the simulation ends.
const START: u64 = 2 * STAGE;
const COMMIT: u64 = START + 2 * STAGE;
const END: u64 = COMMIT + 3 * STAGE;

const MIN_REQUESTS: f64 = 20.0;

#[derive(Debug, Clone, Copy)]
enum Harm {
    Answers(ResponseClass),
    Slows,
    Hangs,
    NeedsRetry,
    FailsInTrailers,
}

/// Each kind of harm, with words from its description. All but the last can be caused by an outage.
const HARMS: [(Harm, &str); 8] = [
    (Harm::Answers(ResponseClass::Failed), "failed"),
    (Harm::Answers(ResponseClass::Refused), "rejected"),
    (Harm::Answers(ResponseClass::ClientError), "4xx"),
    (Harm::Slows, "as long"),
    (Harm::Hangs, "as long"),
    (Harm::NeedsRetry, "needed a retry"),
    (Harm::FailsInTrailers, "failed"),
    (Harm::Answers(ResponseClass::Unrouted), "no route"),
];

/// One service's traffic at one agent.
#[derive(Default)]
struct Flow {
    rate: f64,
    failing: f64,
    client_errors: f64,
    latency: f64,
    totals: Totals,
    tracker: ResponseTracker,
}

impl Flow {
    fn new(rate: f64, dice: &mut Rng) -> Self {
        Self {
            rate: rate * (0.5 + dice.f64()),
            failing: 0.1 * dice.f64().powi(6),
            client_errors: 0.3 * dice.f64().powi(4),
            latency: 0.005 + 0.2 * dice.f64(),
            ..Self::default()
        }
    }

    fn step(&mut self, harm: Option<(Harm, f64)>, clients: usize, dice: &mut Rng) {
        for _ in 0..(self.rate * dice.f64() + dice.f64()) as u32 {
            let harm = harm.filter(|(_, share)| dice.f64() < *share);
            self.request(harm.map(|(harm, _)| harm), dice.usize(..clients), dice);
        }
    }

    fn request(&mut self, harm: Option<Harm>, client: usize, dice: &mut Rng) {
        let totals = &mut self.totals;
        totals.started += 1;
        totals.clients[client].started += 1;
        let mut latency = self.latency * (0.2 - dice.f64().max(1e-9).ln());
        let mut answer = match dice.f64() {
            luck if luck < self.failing => ResponseClass::Failed,
            luck if luck < self.failing + self.client_errors => ResponseClass::ClientError,
            _ => ResponseClass::Served,
        };
        match harm {
            Some(Harm::Answers(instead)) => answer = instead,
            Some(Harm::Hangs) => return,
            _ if answer != ResponseClass::Served => {}
            Some(Harm::Slows) => latency += 10.0 * self.latency + 0.3,
            Some(Harm::NeedsRetry) => totals.retried += 1,
            Some(Harm::FailsInTrailers) => totals.late_errors[ResponseClass::Failed as usize] += 1,
            None => totals.clients[client].served_well += 1,
        }
        totals.answers[answer as usize] += 1;
        totals.clients[client].client_errors += u64::from(answer == ResponseClass::ClientError);
        totals.latencies[bucket_of(Duration::from_secs_f64(latency))] +=
            u64::from(answer == ResponseClass::Served);
    }
}

/// A problem that the change does not cause.
#[derive(Debug, Clone)]
struct Outage {
    steps: Range<u64>,
    harm: Harm,
    services: Range<usize>,
    /// The share of requests that go wrong in each of the four POPs.
    shares: [f64; 4],
}

#[derive(Debug, Clone)]
struct Scenario {
    agents: usize,
    clients: usize,
    changed: Range<usize>,
    /// What the file does to the changed services, and the step from which it does so.
    harm: Option<(Harm, u64)>,
    lowers_quota: bool,
    allows_rejections: bool,
    /// Whether the POP of the stages is the only one that uses its region.
    has_own_region: bool,
    outage: Option<Outage>,
    /// What happens to one client that floods the agents with the new file.
    noisy_client: Option<Harm>,
}

impl Default for Scenario {
    fn default() -> Self {
        Self {
            agents: 8,
            clients: CLIENT_GROUPS,
            changed: 0..1,
            harm: None,
            lowers_quota: false,
            allows_rejections: false,
            has_own_region: false,
            outage: None,
            noisy_client: None,
        }
    }
}

impl Scenario {
    /// Returns a harmless change to one or all services. Every second one meets an outage, which
    /// hits at least one changed service in the region of the stages.
    fn harmless(seed: u64) -> Self {
        let dice = &mut Rng::with_seed(!seed);
        let service = dice.usize(..RATES.len());
        let [changed, services] = [(); 2].map(|()| match dice.u8(..4) {
            0 => 0..RATES.len(),
            _ => service..service + 1,
        });
        let has_own_region = dice.u8(..3) == 0;
        let pops = dice.usize(2 - usize::from(has_own_region)..=4);
        let start = dice.u64(START - 10..COMMIT + STAGE);
        let share = 0.05 + 1.5 * dice.f64();
        let outage = Outage {
            steps: start..start + dice.u64(2..100),
            harm: HARMS[dice.usize(..HARMS.len() - 1)].0,
            services,
            shares: std::array::from_fn(|pop| {
                f64::from(pop < pops) * share * (0.6 + 0.4 * dice.f64())
            }),
        };
        Self {
            agents: [20, 8, 4][seed as usize % 3],
            clients: [1, CLIENT_GROUPS][dice.usize(..2)],
            changed,
            // The control plane does not blame limits while open breakers reject requests.
            lowers_quota: dice.bool()
                && !matches!(outage.harm, Harm::Answers(ResponseClass::Refused)),
            has_own_region,
            outage: seed.is_multiple_of(2).then_some(outage),
            ..Self::default()
        }
    }

    /// Simulates the rollout. If it is rolled back, returns the step and the reason.
    fn rollback(&self, seed: u64) -> Option<(u64, String)> {
        let dice = &mut Rng::with_seed(seed);
        let mut flows =
            Vec::from_iter((0..self.agents).map(|_| RATES.map(|rate| Flow::new(rate, dice))));
        let mut reports = vec![AgentReport::default(); self.agents];
        let [mut evidence, mut last_stage] = <[Evidence; 2]>::default();
        let mut evaluator = StageEvaluator::default();
        for step in 0..END {
            let now = Timestamp::from_millis(500 * (step + 1));
            if let Some(stage) = [START, START + STAGE, COMMIT]
                .iter()
                .position(|first| *first == step)
            {
                last_stage = std::mem::take(&mut evidence);
                evaluator.begin_stage();
                flows
                    .iter_mut()
                    .flatten()
                    .for_each(|flow| flow.tracker.begin_stage());
                reports = Vec::from_iter((0..self.agents).map(|agent| AgentReport {
                    pop: (agent % 4).to_string(),
                    has_file: [agent == 0, agent % 4 == 0, true][stage],
                    was_tester: step == COMMIT && agent % 4 == 0,
                    ..AgentReport::default()
                }));
            }
            for (agent, (flows, report)) in flows.iter_mut().zip(&mut reports).enumerate() {
                for (service, flow) in flows.iter_mut().enumerate() {
                    let has_change = report.has_file && self.changed.contains(&service);
                    flow.step(
                        self.harm_at(step, agent % 4, service, has_change),
                        self.clients,
                        dice,
                    );
                    if has_change && self.noisy_client.is_some() {
                        (0..20).for_each(|_| flow.request(self.noisy_client, 0, dice));
                    }
                    flow.tracker
                        .observe(&flow.totals, report.has_file && step < COMMIT, now);
                }
                if step >= START && dice.f64() < 0.7 {
                    report.services = self.windows(flows);
                }
            }
            evidence.update(reports.iter());
            self.set_criteria(step, &mut evidence, &last_stage);
            if let Some(why) = evaluator.verdict(&evidence, now) {
                return Some((step, why));
            }
        }
        None
    }

    fn harm_at(
        &self,
        step: u64,
        pop: usize,
        service: usize,
        has_change: bool,
    ) -> Option<(Harm, f64)> {
        match (self.harm, &self.outage) {
            (Some((harm, from)), _) if has_change && step >= from => Some((harm, 1.0)),
            (_, Some(outage))
                if outage.steps.contains(&step) && outage.services.contains(&service) =>
            {
                Some((outage.harm, outage.shares[pop]))
            }
            _ => None,
        }
    }

    fn windows(&self, flows: &[Flow]) -> Vec<(String, Windows)> {
        let name = |service| {
            if self.changed.contains(&service) {
                format!("s{service}")
            } else {
                UNAFFECTED.to_owned()
            }
        };
        flows
            .iter()
            .enumerate()
            .map(|(service, flow)| (name(service), flow.tracker.windows()))
            .collect()
    }

    /// Does the control plane's part of the evaluation.
    fn set_criteria(&self, step: u64, evidence: &mut Evidence, last_stage: &Evidence) {
        let has_whole_pop = self.agents <= 4 || step >= START + STAGE;
        for (name, service) in evidence
            .services
            .iter_mut()
            .filter(|(name, _)| *name != UNAFFECTED)
        {
            service.criteria.allows_rejections = self.allows_rejections;
            if step >= COMMIT {
                let last_stage = last_stage.services[name];
                service.use_baseline(&last_stage.into_baseline(MIN_REQUESTS));
                service.criteria.reference = Reference::Past;
                service.criteria.is_last_chance = true;
                service.criteria.is_verified = last_stage.staged.requests >= MIN_REQUESTS;
                service.criteria.limits.reject = self.lowers_quota;
            } else if service.others.requests == 0.0 || (self.has_own_region && has_whole_pop) {
                service.criteria.reference = Reference::OtherRegions;
            }
        }
    }
}

#[test]
fn at_most_two_of_200_harmless_changes_are_taken_back_although_half_meet_an_outage() {
    let wrongly = Vec::from_iter((0..200).filter_map(|seed| {
        let scenario = Scenario::harmless(seed);
        let (step, why) = scenario.rollback(seed)?;
        Some(format!("seed {seed}, step {step}: {why}: {scenario:?}"))
    }));
    println!("{} of 200 are rolled back", wrongly.len());
    assert!(wrongly.len() <= 2, "{wrongly:#?}");
}

#[test]
fn each_harm_is_found_within_seconds_also_by_a_fleet_of_one() {
    for (harm, words) in HARMS {
        for (seed, agents) in (0..10).zip([20, 1].into_iter().cycle()) {
            let scenario = Scenario {
                agents,
                harm: Some((harm, START)),
                ..Scenario::default()
            };
            let (step, why) = scenario.rollback(seed).unwrap();
            let seconds = (step - START) / 2;
            assert!(
                seconds <= 6 && why.contains("for s0") && why.contains(words),
                "{harm:?} after {seconds} s: {why}"
            );
        }
    }
}

#[test]
fn harm_to_a_quiet_service_is_found_once_all_agents_have_the_file() {
    let missed = Vec::from_iter((0..40).filter(|seed| {
        let scenario = Scenario {
            changed: QUIET..QUIET + 1,
            harm: Some((HARMS[*seed as usize % 3].0, START)),
            ..Scenario::default()
        };
        scenario
            .rollback(*seed)
            .is_none_or(|(step, _)| step > COMMIT + 2 * STAGE)
    }));
    assert!(missed.len() <= 2, "{missed:?}");
}

#[test]
fn rejections_after_the_commit_are_blamed_only_on_a_limit_that_was_not_meant_to_reject() {
    for (lowers_quota, allows_rejections, is_rolled_back) in [
        (true, false, true),
        (true, true, false),
        (false, false, false),
    ] {
        for seed in 0..10 {
            let scenario = Scenario {
                harm: Some((Harm::Answers(ResponseClass::Refused), COMMIT + 10)),
                lowers_quota,
                allows_rejections,
                ..Scenario::default()
            };
            assert_eq!(
                scenario.rollback(seed).is_some(),
                is_rolled_back,
                "{seed}: {scenario:?}"
            );
        }
    }
}

#[test]
fn one_client_causes_no_rollback_unless_it_is_the_only_one() {
    for (seed, (harm, _)) in (0..).zip(HARMS) {
        for clients in [1, 3, CLIENT_GROUPS] {
            let scenario = Scenario {
                clients,
                noisy_client: Some(harm),
                lowers_quota: true,
                ..Scenario::default()
            };
            let rollback = scenario.rollback(seed);
            assert_eq!(
                rollback.is_some(),
                clients == 1,
                "{scenario:?}: {rollback:?}"
            );
        }
    }
}

#[test]
fn a_failing_health_check_is_blamed_only_if_the_endpoints_serve_requests() {
    for (failing, is_rolled_back) in [(0.0, true), (1.0, false)] {
        let mut evaluator = StageEvaluator::default();
        let verdict = (0..10_u32).find_map(|second| {
            let mut evidence = Evidence::default();
            let service = evidence.services.entry("pay".to_owned()).or_default();
            service.criteria.fails_health_checks = true;
            service.staged.requests = 100.0 + f64::from(second);
            service.staged.failed = failing * f64::from(second);
            evaluator.verdict(&evidence, Timestamp::from_millis((1000 * second).into()))
        });
        assert_eq!(verdict.is_some(), is_rolled_back);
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
