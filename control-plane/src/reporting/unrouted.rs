//! Reports the requests that match no route, across all replicas.

use fleet_config::secrets::Sight;
use prost::Message;
use rampmeter_api::v1;

use crate::decisions::DecisionContext;

/// Returns the rate of requests that match no route, summed over all replicas. Only admins see
/// the example's path, because it may be that of a route which was removed by mistake.
pub(crate) fn unrouted(ctx: &DecisionContext, sight: &Sight) -> v1::Unrouted {
    let mut all = ctx.route_usage.unrouted(ctx.clock.now());
    for (_, theirs) in ctx
        .shared_resources
        .of_others(|snapshot| v1::Unrouted::decode(&*snapshot.unrouted).ok())
    {
        all.requests_per_second += theirs.requests_per_second;
        all.example = all.example.max(theirs.example);
    }
    if *sight != Sight::All
        && let Some(path) = all.example.find('/')
    {
        all.example.replace_range(path.., "/…");
    }
    all
}

/// Returns a warning for `rampctl status` if more than 1% of requests match no route. Smaller
/// amounts are normal, because scanners always request unknown paths.
pub(crate) fn problem(ctx: &DecisionContext, sight: &Sight) -> Option<String> {
    let v1::Unrouted {
        requests_per_second: lost,
        example,
        ..
    } = unrouted(ctx, sight);
    let all = lost
        + ctx
            .snapshots
            .services
            .all()
            .iter()
            .map(|(_, seen)| seen.figures.demand().total())
            .sum::<f64>();
    (100.0 * lost > all).then(|| {
        format!(
            "{lost:.1} requests/s match no route and get 404, such as {example}: check recent \
         changes with `rampctl config --history`"
        )
    })
}
