//! Publishes the status that this replica sends to its agents.

use std::{sync::Arc, time::Duration};

use rampmeter_api::v1;
use tokio::time::Instant;

use super::{StateContext, isolation, shutdown::pause, stores};

/// The interval at which the status is checked for changes.
const EVERY: Duration = Duration::from_millis(500);
/// The interval at which agents are recounted. It is longer because every change is sent to every
/// agent.
const RECOUNT_EVERY: Duration = Duration::from_secs(5);

/// Keeps the published status current until the process shuts down.
pub(crate) async fn run(ctx: Arc<StateContext>) {
    let ctx = ctx.as_ref();
    let mut isolation = ctx.isolation.subscribe();
    let mut status = v1::ReplicaStatus::default();
    let mut counted = Instant::now();
    loop {
        status.isolated = isolation::is_isolated(ctx);
        status.store = stores::own(ctx);
        status.superseded = stores::others(ctx).iter().any(|other| other.is_successor);
        if !status.isolated && counted.elapsed() >= RECOUNT_EVERY {
            counted = Instant::now();
            status.pops = pop_sizes(ctx);
        }
        if **ctx.replica_status.borrow() != status {
            ctx.replica_status.send_replace(Arc::new(status.clone()));
        }
        tokio::select! {
            biased;
            goes_on = pause(ctx, EVERY) => if !goes_on { return },
            _ = isolation.changed() => {}
        }
    }
}

fn pop_sizes(ctx: &StateContext) -> Vec<v1::PopSize> {
    let sizes = ctx
        .peers
        .population()
        .into_iter()
        .map(|(pop, agents)| v1::PopSize {
            pop: pop.to_string(),
            agents,
        });
    sizes.collect()
}
