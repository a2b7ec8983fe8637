//! Parses `split` and `mirror`, which send or copy a share of a route's requests to other services.

use fleet_rules::ids::ServiceName;

use crate::{
    diff::{Shown, branch, leaf},
    located::Services,
    model::Route,
    read::At,
    units::show_share,
    values::share,
};

/// The maximum number of services that one route's `split` or `mirror` may send requests to.
const MAX_TARGETS: usize = 16;

/// The target services of a split or mirror, sorted by name, each with its share of requests.
pub type Shares = Vec<(ServiceName, f64)>;

/// Parses a mapping from target services to shares, as used by `mirror` and `split`.
pub(crate) fn shares(at: &At<'_>) -> Option<Shares> {
    let entries = Vec::from_iter(at.fields()?.named());
    if !(1..=MAX_TARGETS).contains(&entries.len()) {
        at.error(format_args!(
            "{} services: use 1 to {MAX_TARGETS}, for example {{payments-v2: 5%}}",
            entries.len()
        ));
    }
    let target = |(name, at): &(&str, At<'_>)| {
        let name = ServiceName::new(name).inspect_err(|error| at.error(error));
        name.ok().zip(share(at))
    };
    let mut shares = Vec::from_iter(entries.iter().filter_map(target));
    shares.sort_by(|a, b| a.0.cmp(&b.0));
    Some(shares)
}

/// Parses `split`, checking that its shares add up to at most 100 %.
pub(crate) fn read(at: &At<'_>) -> Option<Shares> {
    let shares = shares(at)?;
    let sum: f64 = shares.iter().map(|(_, share)| share).sum();
    if sum > 1.0 + 1e-9 {
        at.error(format_args!(
            "the shares add up to {}: use 100% at most; the route's own service gets the rest",
            show_share(sum)
        ));
    }
    Some(shares)
}

pub(crate) fn show(shares: &Shares) -> Option<Shown> {
    let each = shares
        .iter()
        .map(|(name, of)| (name, leaf(show_share(*of))));
    (!shares.is_empty()).then(|| branch(each))
}

/// Checks the `split` and `mirror` settings of all routes. Each target must be a service other than
/// the route's own, and sending requests to the target must not bypass the target's `access`
/// checks.
pub(crate) fn check(services: &Services<'_>) {
    for (name, service) in services {
        for (at, route) in &service.routes {
            let splits = route.split.iter().map(|(target, _)| ("split", target));
            let mirrors = route.mirror.iter().map(|(target, _)| ("mirror", target));
            for (key, target) in splits.chain(mirrors) {
                check_target(at, key, [name, target], route, services);
            }
            warn_of_idle_mirror(at, route);
            let settings = &service.settings;
            let knows_users = settings.priority.shed_key.is_some() || settings.affinity.is_some();
            if !route.split.is_empty() && !knows_users {
                at.warn(
                    "split assigns each request at random, because the service does not identify \
                     users: set priority.shed_key or affinity to keep users on one version",
                );
            }
        }
    }
}

fn warn_of_idle_mirror(at: &At<'_>, route: &Route) {
    let is_read = |method: &String| ["GET", "HEAD", "OPTIONS"].contains(&method.as_str());
    let has_reads = route.methods.is_empty() || route.methods.iter().any(is_read);
    match (route.mirror.is_empty(), route.mirror_writes) {
        (true, true) => at.warn("mirror_writes has no effect without mirror"),
        (false, false) if !has_reads => at.warn(
            "mirror copies nothing, because the route matches only writes: set mirror_writes: \
             true if the target has its own data",
        ),
        _ => {}
    }
}

fn check_target(
    at: &At<'_>,
    key: &str,
    [name, target]: [&ServiceName; 2],
    route: &Route,
    services: &Services<'_>,
) {
    let access_of = |name| &services[name].settings.filters.access;
    match services.get(target) {
        None if at.report.is_partial => {}
        // When an agent parses the file, an unknown target service is only a warning. The service
        // may have been left out of this agent's fleet file because it requires a newer agent
        // version.
        None if at.report.lenient => at.warn(format_args!(
            "{key} ignores the target {target}, which is not available to this agent"
        )),
        None => at.error(format_args!(
            "{key} names {target}, which is not a service in this file"
        )),
        Some(_) if target == name => {
            at.error(format_args!(
                "{key} names the route's own service: name another one"
            ));
        }
        Some(_)
            if ![&None, access_of(name), &route.filters.access].contains(&access_of(target)) =>
        {
            at.error(format_args!(
                "{key} would bypass the access of {target}: give both services the same access"
            ));
        }
        Some(_) => {}
    }
}
