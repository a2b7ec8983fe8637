//! Carries out a scenario's [orders](Order) through the replicas' API, and tells the invariants what an
//! operator would conclude from each response.

use std::{sync::Arc, time::Duration};

use control_plane::simulation::WholeReplica;
use rampmeter_api::{
    convert::duration,
    v1::{self, fleet_service_server::FleetService},
};
use tonic::{Code, Request, Status};

use super::rampmeter::Cluster;
use crate::{
    invariants::writes::{Move, Outcome, Placement},
    model::{Clock, Stage},
    scenario::{
        REGIONS, SERVICE,
        orders::{Action, Order},
    },
};

const REASON: &str = "simulated";

/// The duration of a drain that the operator ends, in seconds. If that fails, the drain expires.
const LONG_DRAIN: f64 = 30.0;

pub(super) struct Operator<'a> {
    pub(super) stage: &'a Stage,
    pub(super) clock: Clock,
    pub(super) cluster: &'a Cluster,
}

impl Operator<'_> {
    pub(super) async fn run(&self) {
        let scenario = &self.stage.scenario;
        for order in scenario
            .orders
            .iter()
            .filter(|_| scenario.has_write_region())
        {
            self.clock.reach(order.at).await;
            match order.action {
                Action::Move { to, force } => self.move_writes(order, to, force).await,
                Action::Drain {
                    region,
                    lasts,
                    expires,
                } => self.drain(order, region, lasts, expires).await,
                Action::Approve { within } => self.approve(order, within).await,
            }
        }
    }

    async fn move_writes(&self, order: &Order, to: Option<usize>, force: bool) {
        let request = v1::MoveWriteRegionRequest {
            service: SERVICE.to_owned(),
            region: to.map_or("", |at| REGIONS[at]).to_owned(),
            force,
            reason: REASON.to_owned(),
            ..Default::default()
        };
        let to = to.map_or_else(|| Placement::home(self.stage), Placement::all_in);
        let call = |replica: &WholeReplica| replica.move_write_region(request);
        self.command(order, (to, force), call, |_| Outcome::Accepted)
            .await;
    }

    async fn drain(&self, order: &Order, region: usize, lasts: f64, expires: bool) {
        let before = self.cluster.invariants.writes.lock().possible_placement();
        let expires_in = Duration::from_secs_f64(if expires { lasts } else { LONG_DRAIN });
        let request = v1::DrainRegionRequest {
            region: REGIONS[region].to_owned(),
            reason: REASON.to_owned(),
            expires_in: Some(duration(expires_in)),
            ..Default::default()
        };
        let call = |replica: &WholeReplica| replica.drain_region(request);
        let may_stay = |warnings: &[String]| warnings.iter().any(|one| one.contains("stay in"));
        let read = |response: &v1::DrainRegionResponse| {
            if may_stay(&response.warnings) {
                Outcome::Rejected
            } else {
                Outcome::Accepted
            }
        };
        let other = Placement::all_in(1 - region);
        let drained = self.command(order, (other, false), call, read).await;
        self.clock.reach(self.clock.now() + lasts).await;
        if expires {
            return;
        }
        let request = v1::ClearDrainRequest {
            region: REGIONS[region].to_owned(),
            reason: REASON.to_owned(),
            ..Default::default()
        };
        let call = |replica: &WholeReplica| replica.clear_drain(request);
        // The end of a drain also returns the writes that an earlier drain of the region has moved.
        let is_first =
            !self.stage.scenario.orders.iter().any(|earlier| {
                earlier.at < order.at && matches!(earlier.action, Action::Drain { .. })
            });
        let back = if is_first {
            before
        } else {
            before.or(Placement::all_in(region))
        };
        let read = |response: &v1::ClearDrainResponse| match drained {
            Outcome::Accepted if !may_stay(&response.warnings) => Outcome::Accepted,
            _ => Outcome::Unknown,
        };
        self.command(order, (back, false), call, read).await;
    }

    /// Approves the first plan that is proposed. Only the first region has faults, so the writes must
    /// go to the second.
    async fn approve(&self, order: &Order, within: f64) {
        let end = self.clock.now() + within;
        while self.clock.now() < end {
            if let Some(plan) = self.proposed_plan(order).await {
                let request = v1::ApprovePlanRequest {
                    service: SERVICE.to_owned(),
                    version: plan.version,
                    reason: REASON.to_owned(),
                    ..Default::default()
                };
                let call = |replica: &WholeReplica| replica.approve_plan(request);
                let to = (Placement::all_in(1), false);
                self.command(order, to, call, |_| Outcome::Accepted).await;
                return;
            }
            self.clock.reach(self.clock.now() + 1.0).await;
        }
    }

    async fn proposed_plan(&self, order: &Order) -> Option<v1::Plan> {
        let reader = self.replica(order)?.api().reader();
        let name = SERVICE.to_owned();
        let request = Request::new(v1::GetServiceRequest { name });
        let service = reader.get_service(request).await.ok()?;
        service.into_inner().proposed_plan
    }

    fn replica(&self, order: &Order) -> Option<Arc<WholeReplica>> {
        let running = self.cluster.running();
        running.get(order.via.checked_rem(running.len())?).cloned()
    }

    /// Makes one call, which asks to move the writes `to` a placement. `read` interprets its success.
    async fn command<T, F: Future<Output = Option<Result<T, Status>>>>(
        &self,
        order: &Order,
        (to, force): (Placement, bool),
        call: impl FnOnce(&WholeReplica) -> F,
        read: impl FnOnce(&T) -> Outcome,
    ) -> Outcome {
        // A call must not keep a killed replica alive.
        let Some(response) = self.replica(order).map(|replica| call(&replica)) else {
            return Outcome::Rejected;
        };
        let begun = self.clock.now();
        let response = response.await;
        let outcome = match &response {
            Some(Ok(response)) => read(response),
            Some(Err(error)) if has_moved_nothing(error) => Outcome::Rejected,
            Some(Err(_)) | None => Outcome::Unknown,
        };
        let error = response.as_ref().and_then(|one| one.as_ref().err());
        let error = error.map(Status::message);
        tracing::info!(error, "simulator: {order}: {outcome:?}");
        self.cluster.invariants.writes.lock().add(Move {
            to,
            during: begun..self.clock.now(),
            outcome,
            is_forced: force || self.stage.scenario.role_check,
        });
        outcome
    }
}

/// Returns whether an error tells the operator that the writes are where they were.
fn has_moved_nothing(error: &Status) -> bool {
    let is_open = ["not known", "unknown"]
        .iter()
        .any(|words| error.message().contains(words));
    error.code() == Code::FailedPrecondition && !is_open
}
