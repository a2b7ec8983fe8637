//! Checks the end of a scenario with several replicas: replicas and agents agree, `status` is true, and traffic has
//! returned. Each check applies only if the faults that could excuse it ended early enough.

use std::collections::BTreeSet;

use rampmeter_api::v1::{self, fleet_service_server::FleetService};
use tonic::Request;

use super::Invariants;
use crate::{
    gateways::rampmeter::Cluster,
    model::{
        Stage,
        callers::{Answer, Run},
    },
    scenario::{
        Scenario,
        failover::Interchangeable,
        map::Map,
        mishaps::{Process, ProcessFault, SETTLES_WITHIN},
        partial::{Partial, Scope},
        trouble::Fault,
    },
    score::Score,
};

/// The seconds after the last fault within which traffic must have returned, and `status` must be calm. A
/// trial may fail just before a fault ends. The breaker then stays open for up to 66 s, trials take a few
/// seconds, the ramp takes 30 s, and the `LAST` seconds are measured.
pub(crate) const RETURNS_WITHIN: f64 = 105.0;

/// The last seconds of a scenario, whose requests show whether traffic has returned.
const LAST: f64 = 5.0;

/// The percentage that means all requests, because a sum of two shares may be rounded down.
const ALL: f64 = 99.999;

/// The percentage of the last requests that must be served while a fault lasts. Trial requests may fail.
const SERVED_BESIDE_FAULT: f64 = 90.0;

/// The replicas must agree at one of this many moments, half a second apart, because a decision takes time
/// to reach all of them.
const CHECKS: u32 = 8;

/// What one replica tells an operator.
#[derive(Debug)]
struct Status {
    fleet: v1::GetFleetResponse,
    /// Each backend's breaker, ejections and moved kinds of request.
    decisions: Vec<String>,
    /// The most POPs for which one backend's breaker is open or half-open.
    shut_pops: usize,
}

impl Invariants {
    /// Waits for the end of the scenario, and checks what its replicas tell operators. `held` returns all
    /// agents' decisions.
    pub(crate) async fn check_replicas(
        &self,
        scenario: &Scenario,
        cluster: &Cluster,
        held: impl Fn() -> Vec<v1::Decision>,
    ) -> anyhow::Result<()> {
        if scenario.end_of(Fault::is_in_rampmeter) + SETTLES_WITHIN > scenario.end {
            return Ok(());
        }
        let mut untrue = Vec::new();
        for check in (0..CHECKS).rev() {
            self.clock
                .reach(scenario.end - f64::from(check) / 2.0)
                .await;
            let (mut all, mut ignored) = (Vec::new(), None);
            for replica in cluster.running() {
                let reader = replica.api().reader();
                let fleet = reader.get_fleet(Request::new(Default::default())).await?;
                let backends = reader
                    .list_backends(Request::new(Default::default()))
                    .await?;
                let backends = backends.into_inner().backends;
                let is_current = |held: &v1::Decision| {
                    backends
                        .iter()
                        .any(|one| one.name == held.backend && one.version == held.version)
                };
                ignored = ignored.or(held().into_iter().find(|held| !is_current(held)));
                let breakers = backends
                    .iter()
                    .map(|one| format!("{}: {:?} {:?}", one.name, one.state(), one.version));
                let shut_pops = backends.iter().map(|one| {
                    let is_shut = |pop: &&v1::PopState| pop.state() != v1::BreakerState::Closed;
                    one.pops.iter().filter(is_shut).count()
                });
                all.push(Status {
                    shut_pops: shut_pops.max().unwrap_or(0),
                    fleet: fleet.into_inner(),
                    decisions: breakers.chain(replica.learned()).collect(),
                });
            }
            untrue = Vec::from_iter(all.iter().filter_map(|status| status.untruth(scenario)));
            let views = BTreeSet::from_iter(all.iter().map(|status| &status.decisions));
            untrue.extend((views.len() > 1).then(|| format!("the replicas disagree: {views:?}")));
            untrue.extend(ignored.map(|held| {
                format!(
                    "an agent holds {:?} of {}, unlike {views:?}",
                    held.version, held.backend
                )
            }));
            if untrue.is_empty() {
                break;
            }
        }
        untrue.dedup();
        for violation in untrue {
            self.require(false, || violation);
        }
        Ok(())
    }

    /// Checks what clients got.
    pub(crate) fn check_clients(&self, stage: &Stage, run: &Run) {
        let scenario = &stage.scenario;
        let harms_clients = |fault: &Fault| {
            let is_of_agent = matches!(
                fault,
                Fault::Process(ProcessFault {
                    of: Process::Agent,
                    ..
                })
            );
            is_of_agent || !fault.is_in_rampmeter()
        };
        if !scenario
            .troubles
            .iter()
            .any(|one| harms_clients(&one.fault))
        {
            let score = Score::of(stage, run);
            // A switch may hold writes for longer than their clients wait.
            let good = match (scenario.moves_writes(), scenario.has_write_region()) {
                (true, _) => score.reads_served,
                (false, true) => score.served(),
                (false, false) => score.good,
            };
            self.require(good >= ALL, || {
                format!(
                    "only {good:.1} % of a healthy backend's requests were served in their region"
                )
            });
        }
        let last = Score::during(stage, run, scenario.end - LAST..scenario.end);
        if is_calm(scenario) {
            let strays = self.strays(stage, run);
            self.require(last.served() >= ALL && strays == 0, || {
                format!(
                    "traffic has not returned: {:.0} % is served, and {strays} requests move",
                    last.served(),
                )
            });
        } else if let Some(served) =
            lasting_fault(scenario).and_then(|it| avoiding(scenario, it, &last))
        {
            self.require(served >= SERVED_BESIDE_FAULT, || {
                format!("only {served:.0} % is served, although the fault can be avoided")
            });
        }
    }

    /// Counts the last requests that were served outside the region which gets them while all is well.
    fn strays(&self, stage: &Stage, run: &Run) -> usize {
        let (scenario, placement) = (&stage.scenario, self.writes.lock().possible_placement());
        let all = stage.calls.iter().zip(&run.outcomes);
        let last = all.filter(|(call, _)| call.at >= scenario.end - LAST);
        let strays = last.filter(|(call, outcome)| {
            let Answer::From { region, .. } = outcome.answer else {
                return false;
            };
            let first = stage.order(call.agent)[0];
            let is_write = !call.kind.method.is_safe();
            if scenario.reads_follow_writes() || (is_write && scenario.has_write_region()) {
                !placement.allows(first, region)
            } else {
                region != first
            }
        });
        strays.count()
    }
}

/// Returns the percentage served among the requests that are allowed to avoid a lasting fault, or `None` if
/// no request is.
fn avoiding(scenario: &Scenario, fault: Partial, score: &Score) -> Option<f64> {
    match scenario.interchangeable {
        _ if fault.scope != Scope::Region => Some(score.served()),
        Interchangeable::True => Some(score.served()),
        Interchangeable::ForRepeatable => Some(score.reads_served),
        // One failing URL does not make a write region down.
        Interchangeable::Unset => (fault.urls == 0).then_some(score.reads_served),
        Interchangeable::False => None,
    }
}

impl Status {
    /// Returns the first thing in this status that is not true at the end of `scenario`.
    fn untruth(&self, scenario: &Scenario) -> Option<String> {
        let fleet = &self.fleet;
        // Agents that have handed over their traffic stay connected.
        let rollouts = scenario
            .troubles
            .iter()
            .filter(|one| one.fault == Fault::NewAgents);
        let agents = scenario.agents * (1 + rollouts.count());
        let counts = [
            fleet.agents,
            fleet.agents_in_sync,
            fleet.replicas.len() as u32,
        ];
        if counts.map(|count| count as usize) != [agents, agents, scenario.replicas] {
            return Some(format!(
                "status counts {counts:?} agents, agents in sync and replicas"
            ));
        }
        if !fleet.store_available {
            return Some("status says that the store is unavailable".to_owned());
        }
        let is_closed_for = |pops: usize| {
            fleet.backends_open + fleet.backends_half_open == 0 && self.shut_pops < pops
        };
        let is_closed = is_closed_for(scenario.pops);
        if is_calm(scenario) && !(is_closed && fleet.problems.is_empty()) {
            return Some(format!(
                "status is not calm: {:?} {:?}",
                fleet.problems, self.decisions
            ));
        }
        // A POP does not notice the fault of a region that gets none of its requests.
        let users = pops_that_use_east(scenario);
        let fault = lasting_fault(scenario).filter(|_| users > 0)?;
        // A region that fails its health checks gets no requests, so its breaker has no reason to open.
        let mut problems = fleet.problems.iter();
        let is_avoided = problems.any(|problem| problem.contains("health checks"));
        let fits = match fault.scope {
            Scope::Region => !is_closed_for(users) || is_avoided,
            _ => is_closed,
        };
        // A popular URL can fail enough of a region's requests to open its breaker.
        if fault.urls == 0 && !fits {
            return Some(format!(
                "the breakers do not fit the fault: {:?}",
                self.decisions
            ));
        }
        let is_named = fleet
            .problems
            .iter()
            .any(|problem| problem.contains("east"));
        (!is_named).then(|| format!("status does not name the fault: {:?}", fleet.problems))
    }
}

/// Returns how many POPs send requests to east, wherever the writes may have moved.
fn pops_that_use_east(scenario: &Scenario) -> usize {
    if !scenario.moves_writes() && scenario.primary != Some(1) {
        return scenario.pops;
    }
    let map = Map::of(scenario);
    let reads_there = |pop: &usize| !scenario.reads_follow_writes() && map.order(*pop)[0] == 0;
    (0..scenario.pops).filter(reads_there).count()
}

/// Returns whether all faults ended long before the end of the scenario.
fn is_calm(scenario: &Scenario) -> bool {
    scenario.end_of(|_| true) + RETURNS_WITHIN <= scenario.end
}

/// Returns the backend's only fault, if it never ends, a standby can avoid it, and Rampmeter's own faults
/// ended long ago.
fn lasting_fault(scenario: &Scenario) -> Option<Partial> {
    let mut faults = scenario
        .troubles
        .iter()
        .filter(|one| !one.fault.is_in_rampmeter());
    let only = faults.next().filter(|_| faults.next().is_none())?;
    let is_avoidable = scenario.regions > 1 && !only.everywhere && only.lasts.is_infinite();
    match only.fault {
        Fault::Partial(partial) if is_avoidable && partial.share == 1.0 => {
            (scenario.end_of(Fault::is_in_rampmeter) + RETURNS_WITHIN <= scenario.end)
                .then_some(partial)
        }
        _ => None,
    }
}
