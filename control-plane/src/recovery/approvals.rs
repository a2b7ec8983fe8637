//! Carries the approval of a failover plan from an isolated replica into the shared store.
//!
//! The approved plan exists only in that replica's memory. The journal therefore records the
//! approved routes, and agents carry the record in their backups. A replica that gets the record
//! approves its own proposal, provided that the proposal needs no other route.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use fleet_rules::{Plan, ids::RegionName, steering::SteeringInput};
use rampmeter_api::store::Approval;
use tokio::time::Instant;

use crate::{
    decisions::{DecisionContext, commit::ServiceRecord},
    state::{
        StateContext, commands, config, isolation::is_isolated, journal, lost_decisions,
        shutdown::pause, store_calls,
    },
    store::SyncRequest,
};

/// How long an approval waits for a matching proposal in the shared store. The wait is limited so
/// that the approval cannot apply to a later outage.
const REPEATED_WITHIN: Duration = Duration::from_secs(30);

/// Records that an operator has just approved the active plan in `known`.
pub(crate) fn note(ctx: &StateContext, known: &ServiceRecord) {
    let mut approval = Approval {
        service: known.name.to_string(),
        ..Default::default()
    };
    // An approval in the shared store needs no repeating, and only cancels earlier ones.
    if is_isolated(ctx) {
        approval.routes = Vec::from_iter(routes(known.steering.plan.as_ref()));
    }
    let tables = &mut *ctx.journal.lock();
    let after = tables
        .approvals
        .get(&approval.service)
        .map_or(0, |before| before.time_ms + 2);
    approval.time_ms = ctx.clock.now().as_millis().max(after);
    commands::put(ctx, tables, approval);
}

/// Returns whether the plan in `known` follows an approval that the shared store still lacks.
pub(super) fn is_pending_in(ctx: &StateContext, known: &ServiceRecord) -> bool {
    let approvals = &ctx.journal.lock().approvals;
    approvals
        .get(known.name.as_str())
        .is_some_and(|approval| covers(approval, known.steering.plan.as_ref()))
}

/// Repeats pending approvals until the process shuts down.
pub(crate) async fn run(ctx: Arc<DecisionContext>) {
    let ctx = ctx.as_ref();
    let mut waiting = BTreeMap::new();
    while pause(ctx, journal::EVERY).await {
        let before = std::mem::take(&mut waiting);
        for mut approval in pending(ctx) {
            let is_active = repeat(ctx, &approval).await == Some(true);
            if !*ctx.store_up.borrow() {
                continue;
            }
            let service = &approval.service;
            let since = before.get(service).copied().unwrap_or_else(Instant::now);
            if !is_active && since.elapsed() < REPEATED_WITHIN {
                waiting.insert(approval.service, since);
                continue;
            }
            if !is_active {
                let text = format!(
                    "a plan for {service} was approved while the store was unreachable, but the \
                     whole fleet needs a different plan: `rampctl plan {service}`"
                );
                lost_decisions::report(ctx, &format!("{service} approval"), text).await;
            }
            // Advance the time by only 1 ms, so that any later approval wins the merge.
            approval.routes.clear();
            approval.time_ms += 1;
            ctx.journal.lock().approvals.merge(approval);
        }
    }
}

fn pending(ctx: &StateContext) -> Vec<Approval> {
    let approvals = &ctx.journal.lock().approvals;
    approvals
        .all()
        .filter(|one| !one.routes.is_empty())
        .cloned()
        .collect()
}

/// Approves the service's proposal if `approval` covers it. Returns whether the active plan now
/// follows the approval, or `None` if the service cannot be read.
async fn repeat(ctx: &DecisionContext, approval: &Approval) -> Option<bool> {
    let fleet = ctx.config()?;
    let (name, service) = fleet
        .file
        .services
        .get_key_value(approval.service.as_str())?;
    let request = SyncRequest {
        services: vec![name.clone()],
        ..SyncRequest::default()
    };
    let mut known = ServiceRecord::of(store_calls::sync(ctx, request).await.ok()?.services.pop()?);
    if covers(approval, known.steering.proposed.as_ref()) {
        let settings = config::settings(service);
        let commit = known.try_commit(
            ctx,
            &settings,
            SteeringInput::Approve,
            ctx.clock.now(),
            None,
        );
        commit.await.ok()?;
    }
    Some(covers(approval, known.steering.plan.as_ref()))
}

/// Returns whether `plan` uses only approved routes.
fn covers(approval: &Approval, plan: Option<&Plan>) -> bool {
    let used = routes(plan);
    !used.is_empty() && used.iter().all(|route| approval.routes.contains(route))
}

/// Returns the routes that `plan` uses, in the format of [`Approval::routes`].
fn routes(plan: Option<&Plan>) -> BTreeSet<String> {
    let mut routes = BTreeSet::new();
    for (order, origin) in plan.iter().flat_map(|plan| &plan.origins) {
        let from = Vec::from_iter(order.iter().map(RegionName::as_str)).join(",");
        let used = order
            .iter()
            .zip(&origin.shares)
            .filter(|(_, share)| **share > 0.0);
        routes.extend(used.map(|(region, _)| format!("{from}>{region}")));
    }
    routes
}
