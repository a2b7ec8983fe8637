//! Simulates one rollout in a fleet.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use fastrand::Rng;

use super::{
    flow::{Flow, Harm},
    mix::{Mix, Sort},
};
use crate::{Timestamp, rollout::*, traffic::Method};

/// The requests per second that each service gets at an average agent.
const RATES: [f64; 5] = [12.0, 30.0, 2.0, 0.2, 0.03];
pub(super) const QUIET: usize = 4;

/// The length of each stage, in steps of half a second.
pub(super) const STAGE: u64 = 60;
/// The steps at which the first stage begins, all agents get the file, and the simulation ends.
pub(super) const START: u64 = 2 * STAGE;
pub(super) const COMMIT: u64 = START + 2 * STAGE;
const END: u64 = COMMIT + 3 * STAGE;

const MIN_REQUESTS: f64 = 20.0;

/// A client that is not among the usual ones, and shares its group with the first of them.
const NEW_CLIENT: usize = CLIENT_GROUPS;

/// Each kind of harm, with words from its description. All but the last can be caused by an outage.
pub(super) const HARMS: [(Harm, &str); 8] = [
    (Harm::Answers(ResponseClass::Failed), "failed"),
    (Harm::Answers(ResponseClass::Refused), "rejected"),
    (Harm::Answers(ResponseClass::ClientError), "4xx"),
    (Harm::Slows, "as long"),
    (Harm::Hangs, "as long"),
    (Harm::NeedsRetry, "needed a retry"),
    (Harm::FailsInTrailers, "failed"),
    (Harm::Answers(ResponseClass::Unrouted), "no route"),
];

/// A problem that the change does not cause.
#[derive(Debug, Clone)]
pub(super) struct Outage {
    steps: Range<u64>,
    harm: Harm,
    services: Range<usize>,
    /// The share of requests that go wrong in each of the four POPs.
    shares: [f64; 4],
    /// The only requests that go wrong, as when a database accepts no writes.
    only: Option<Sort>,
}

#[derive(Debug, Clone)]
pub(super) struct Scenario {
    pub(super) agents: usize,
    pub(super) clients: usize,
    pub(super) changed: Range<usize>,
    /// What the file does to the changed services, and the step from which it does so.
    pub(super) harm: Option<(Harm, u64)>,
    pub(super) lowers_quota: bool,
    pub(super) allows_rejections: bool,
    /// Whether the POP of the stages is the only one that uses its region.
    pub(super) has_own_region: bool,
    pub(super) outage: Option<Outage>,
    /// What happens to one client that floods the agents with the new file.
    pub(super) noisy_client: Option<Harm>,
    /// A further client that the file denies, and whether the old file served that client.
    pub(super) denied_client: Option<bool>,
    /// Whether the services have several routes, methods and paths, and agents report them.
    pub(super) has_routes: bool,
    /// The factor by which the services' traffic differs from [`RATES`].
    pub(super) load: f64,
    /// The only requests that the file harms.
    pub(super) only: Option<Sort>,
    /// An effect that the dry run predicts for all routes, and whether the author confirms it.
    pub(super) predicted: Option<(Effect, bool)>,
    /// The timeout that the file introduces.
    pub(super) timeout: Option<Duration>,
    pub(super) has_other_routes: bool,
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
            denied_client: None,
            has_routes: false,
            load: 1.0,
            only: None,
            predicted: None,
            timeout: None,
            has_other_routes: false,
        }
    }
}

impl Scenario {
    /// Returns a harmless change to one or all services. Every second one meets an outage, which
    /// hits at least one changed service in the region of the stages.
    pub(super) fn harmless(seed: u64) -> Self {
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
            only: (dice.u8(..3) == 0).then_some(Sort::Write),
        };
        Self {
            agents: [20, 8, 4, 40, 2][seed as usize % 5],
            clients: [1, CLIENT_GROUPS][dice.usize(..2)],
            changed,
            // The control plane does not blame limits while open breakers reject requests.
            lowers_quota: dice.bool()
                && !matches!(outage.harm, Harm::Answers(ResponseClass::Refused)),
            has_own_region,
            outage: seed.is_multiple_of(2).then_some(outage),
            has_routes: true,
            load: [1.0, 0.3, 0.05][dice.usize(..3)],
            predicted: [Some(Effect::Deny), Some(Effect::Move), None][dice.usize(..3)]
                .map(|effect| (effect, false)),
            timeout: (dice.u8(..3) == 0).then_some(Duration::from_secs(20)),
            has_other_routes: dice.u8(..4) == 0,
            ..Self::default()
        }
    }

    /// Simulates the rollout. If it is rolled back, returns the step and the reason.
    pub(super) fn rollback(&self, seed: u64) -> Option<(u64, String)> {
        let dice = &mut Rng::with_seed(seed);
        let mixes: [_; RATES.len()] = std::array::from_fn(|service| {
            if self.has_routes {
                Mix::random(service, seed)
            } else {
                Mix::default()
            }
        });
        let mut flows = Vec::from_iter((0..self.agents).map(|agent| {
            let services = RATES.iter().zip(&mixes);
            Vec::from_iter(
                services.map(|(rate, mix)| Flow::new(self.load * rate, mix.at_agent(agent), dice)),
            )
        }));
        let (predicted, route_changes) = self.predictions(&mixes);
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
                for flow in flows.iter_mut().flatten() {
                    flow.tracker.begin_stage();
                    flow.routes.begin_stage(flow.now);
                }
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
                    (flow.now, flow.is_staged) = (now, report.has_file && step < COMMIT);
                    flow.mix.cuts_hanging_requests = has_change && self.timeout.is_some();
                    flow.step(
                        self.harm_at(step, agent % 4, service, has_change),
                        self.clients,
                        dice,
                    );
                    if has_change && self.noisy_client.is_some() {
                        for _ in 0..20 {
                            let kind = flow.mix.pick();
                            flow.request(kind, self.noisy_client, NEW_CLIENT, dice);
                        }
                    }
                    if let Some(served_before) = self.denied_client {
                        let is_denied = has_change || !served_before;
                        let harm = is_denied.then_some(Harm::Own(Effect::Deny));
                        let kind = flow.mix.pick();
                        flow.request(kind, harm, NEW_CLIENT, dice);
                    }
                    flow.tracker.observe(&flow.totals, flow.is_staged, now);
                }
                if step >= START && dice.f64() < 0.7 {
                    report.services = self.windows(flows);
                    report.routes = self.routes(flows);
                }
            }
            evidence.update(reports.iter());
            evidence.predicted = predicted.clone();
            evidence.route_changes = route_changes.clone();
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
    ) -> Option<(Harm, f64, Option<Sort>)> {
        match (self.harm, &self.outage) {
            (Some((harm, from)), _) if has_change && step >= from => Some((harm, 1.0, self.only)),
            (_, Some(outage))
                if outage.steps.contains(&step) && outage.services.contains(&service) =>
            {
                Some((outage.harm, outage.shares[pop], outage.only))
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

    fn routes(&self, flows: &[Flow]) -> BTreeMap<String, RouteEvidence> {
        let changed = self.changed.clone().filter(|_| self.has_routes);
        let reports = changed.map(|service| {
            let flow = &flows[service];
            let keys = flow.mix.routes().map(|(key, _)| key);
            (format!("s{service}"), flow.routes.evidence(keys))
        });
        reports.collect()
    }

    /// Returns what the control plane reads from the two fleet files.
    fn predictions(&self, mixes: &[Mix]) -> (Arc<Predicted>, Arc<BTreeMap<u64, RouteChange>>) {
        let (mut predicted, mut changes) = (Predicted::default(), BTreeMap::new());
        for (key, has_access_rule) in mixes.iter().flat_map(Mix::routes) {
            if let Some((effect, is_confirmed)) = self.predicted {
                (Method::ALL.into_iter())
                    .for_each(|method| predicted.insert(key, method, effect, is_confirmed));
            }
            let mut impossible_before = Effect::ALL.to_vec();
            impossible_before.retain(|effect| *effect != Effect::Deny || !has_access_rule);
            let change = RouteChange {
                name: format!("route {key}"),
                impossible_before,
                shorter_timeout: self.timeout,
            };
            changes.insert(key, change);
        }
        (Arc::new(predicted), Arc::new(changes))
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
            service.criteria.allows_lock_out = self.predicted.is_some_and(|(_, is)| is);
            if step >= COMMIT {
                if let Some(routes) = evidence.routes.get_mut(name) {
                    *routes = routes.with_baseline(&last_stage.routes[name]);
                }
                service.criteria.has_other_routes = self.has_other_routes;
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
