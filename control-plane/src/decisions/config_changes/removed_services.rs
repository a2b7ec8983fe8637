//! Finds services that a new file removes while they still have traffic. Removing such a service
//! must be confirmed, so that a truncated file cannot cause an outage.

use std::{collections::HashSet, fmt, sync::Arc};

use fleet_config::{
    files::{File, Files},
    model::{self, Route, Service},
};
use fleet_rules::ids::ServiceName;

use super::Revision;
use crate::{
    aggregation::AggregationContext,
    state::{StateContext, config::ActiveConfig, peers::roster},
};

/// Services that may still have traffic, each with its measured demand in requests per second. The
/// demand is 0 if it is unknown.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct InUse(Vec<(ServiceName, f64)>);

impl InUse {
    /// Returns the services that still have traffic in `live` but are missing from the new
    /// configuration, `next`. A service that is only renamed and keeps all its routes is not
    /// included.
    pub(super) fn dropped(
        ctx: &AggregationContext,
        live: &model::Fleet,
        next: &model::Fleet,
    ) -> Self {
        let keys: HashSet<_> = next.routes().map(|entry| entry.route.key()).collect();
        let dropped = live.services.iter().filter(|(name, service)| {
            let gone = |route: &Route| !keys.contains(&route.key());
            !next.services.contains_key(*name) && service.routes.iter().any(gone)
        });
        let used = dropped.filter_map(|(name, service)| {
            let wanted = wanted(ctx, name, service)?;
            Some((name.clone(), wanted))
        });
        Self(used.collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &ServiceName> {
        self.0.iter().map(|(name, _)| name)
    }

    /// Returns whether any of these services can now be removed, because it has no traffic or is
    /// fully drained.
    pub(super) fn may_one_go(&self, ctx: &AggregationContext, live: &model::Fleet) -> bool {
        let is_used = |name: &ServiceName| {
            let service = live.services.get(name);
            service.is_some_and(|service| wanted(ctx, name, service).is_some())
        };
        self.0.iter().any(|(name, _)| !is_used(name))
    }

    /// Copies these still-used services from the active configuration into the new revision,
    /// `next`, so that they are not removed. Returns `None` if they conflict with the rest of
    /// `next`.
    pub(super) fn kept_in(&self, next: Revision, live: &ActiveConfig) -> Option<Revision> {
        let names = Vec::from_iter(self.0.iter().map(|(name, _)| name.as_str()));
        let text = fleet_config::with_services_of(&next.text, &live.yaml, &names)?;
        let kept = Files::parse(&[File::new("", &text)])
            .and_then(|files| files.assemble(None))
            .ok()?
            .0;
        let same = |(name, service): (_, &Service)| kept.services.get(name) == Some(service);
        let rest_is_same = kept.pops == next.file.pops && next.file.services.iter().all(same);
        rest_is_same.then(|| Revision {
            file: Arc::new(kept),
            text,
            ..next
        })
    }
}

/// Formats the services as `payments (45 requests/s), search (2 requests/s)`.
impl fmt::Display for InUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (name, wanted)) in self.0.iter().enumerate() {
            let comma = if index > 0 { ", " } else { "" };
            let digits = if *wanted < 10.0 { 1 } else { 0 };
            if *wanted > 0.0 {
                write!(f, "{comma}{name} ({wanted:.digits$} requests/s)")?;
            } else {
                write!(
                    f,
                    "{comma}{name} (its traffic is unknown while reports are missing)"
                )?;
            }
        }
        Ok(())
    }
}

/// Returns a service's demand in requests per second over the last ten seconds. Returns `None` if
/// the service can be removed safely, because it has no traffic or all its regions are drained.
fn wanted(ctx: &AggregationContext, name: &ServiceName, service: &Service) -> Option<f64> {
    let seen = ctx
        .snapshots
        .services
        .get(name.as_str())
        .unwrap_or_default();
    let drains = &seen.steering.drains;
    let drained = service.backends.keys().all(|r| drains.contains_key(r));
    let wanted = seen.figures.demand().total() + seen.figures.rates.over_quota;
    (!drained && (wanted > 0.0 || may_have_unreported_traffic(ctx, name))).then_some(wanted)
}

/// Returns whether the service had requests within the last day, and too many reports are missing
/// to tell that they have stopped.
fn may_have_unreported_traffic(ctx: &StateContext, name: &ServiceName) -> bool {
    let had_requests = {
        let tables = ctx.journal.lock();
        !tables.is_read || tables.peaks.of(name.as_str()).next().is_some()
    };
    had_requests && (roster::is_starting(ctx) || roster::is_a_pop_mostly_missing(ctx))
}
