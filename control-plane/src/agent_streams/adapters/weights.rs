//! Computes the routing weights of one service's regions for one Envoy or HAProxy, from the control
//! plane's active decisions.

use std::{collections::BTreeMap, time::Duration};

use fleet_config::{Kind, model::Service};
use fleet_rules::{
    AgentId, BackendName, PopId, Timestamp,
    ids::{RegionName, ServiceName},
    moves::Usable,
    plan::strategy::Strategy,
    weights::{Region, Weight, Weights},
};

use crate::{
    decisions::{DecisionContext, write_regions},
    state::{config::ActiveConfig, isolation, store_calls},
};

/// How long the store may be unreachable before Envoys and HAProxys stop getting weights. No new
/// decisions are made without the store, so the last ones become stale. Rampmeter's own agents also
/// drop stale decisions.
const STALE_AFTER: Duration = Duration::from_secs(30);

/// The time allowed for a proxy to send a trial request, which tests whether a backend has
/// recovered. After this time, the proxy loses its permission to send that request (the lease).
pub(super) const OFFERED_FOR: Duration = Duration::from_secs(4);

/// The maximum number of different sets of routing weights that `rampctl explain` lists. POPs that
/// have the same weights are listed together as one set.
const POPS_EXPLAINED: usize = 3;

/// The routing weights and trial request permissions that one Envoy or HAProxy gets for one
/// service.
#[derive(Debug, Clone)]
pub(super) struct Steering {
    /// The service's backends, in the order in which the proxy's POP prefers their regions.
    pub(super) backends: Vec<BackendName>,
    /// The weights to apply, or `None` to leave the proxy's own configuration in effect.
    pub(super) weights: Option<Weights>,
    /// The routing weights that would apply if the service were not in SHADOW mode, in which
    /// automatic decisions are reported but not applied.
    pub(super) shadowed: Option<Weights>,
    /// The proxy's leases: permissions to send a trial request that tests whether a backend has
    /// recovered.
    pub(super) leases: Vec<Lease>,
    /// The service's write region, if it has one.
    pub(super) confinement: Option<Confinement>,
}

/// The only region to which a proxy may send a service's requests.
#[derive(Debug, Clone, Copy)]
pub(super) struct Confinement {
    /// The write region, as an index into `Steering::backends`.
    at: Option<usize>,
    /// Whether no region may get requests now.
    pub(super) is_held: bool,
    /// Whether the proxy's own configuration may name another region. The weights must then outlast
    /// the control plane, and the other regions reject requests.
    pub(super) must_last: bool,
    /// Whether this replica has read the fleet's decisions. Until then, the proxy must keep what it
    /// was last told.
    pub(super) is_known: bool,
}

impl Confinement {
    /// Returns `None` if the service's requests may use every region. A proxy cannot tell reads from
    /// writes, so each request counts as a write.
    fn of(
        ctx: &DecisionContext,
        (name, service): (&ServiceName, &Service),
        order: &[RegionName],
    ) -> Option<Self> {
        if service
            .interchangeable_unasked()
            .usable_regions(false, false)
            == Usable::All
        {
            return None;
        }
        let is_known = ctx.write_regions.changed.borrow().is_some();
        // Ask this first, so that a switch that ends between two questions cannot release the requests
        // to the old region.
        let is_switching = write_regions::running_switch(ctx, name.as_str()).is_some();
        let region = write_regions::of_order(ctx, name, service, order);
        let at = order.iter().position(|one| Some(one) == region.as_ref());
        let is_held = is_switching
            || region.is_none_or(|one| write_regions::are_held(ctx, name, service, &one));
        Some(Self {
            at,
            is_held,
            is_known,
            must_last: is_held || at != Some(0) || service.primary.is_some(),
        })
    }

    fn weights(self, plan: Option<&Strategy>, regions: &[Region], now: Timestamp) -> Weights {
        let mut weights = Weights::confined(plan, regions, self.at, now);
        weights.bar(|at| self.is_held || (self.must_last && self.at != Some(at)));
        weights
    }
}

#[derive(Debug, Clone)]
pub(super) struct Lease {
    /// The backend to send the trial request to, as an index into `Steering::backends`.
    pub(super) at: usize,
    pub(super) id: String,
    pub(super) granted: Timestamp,
}

/// The Envoy or HAProxy for which routing weights are being computed.
pub(super) struct TargetProxy<'a> {
    pub(super) kind: Kind,
    pub(super) agent: Option<&'a AgentId>,
    pub(super) pop: &'a PopId,
    /// A function that returns whether the control plane can set the given backend's routing weight
    /// at this proxy.
    pub(super) has: &'a dyn Fn(&BackendName) -> bool,
}

impl Steering {
    /// Computes the routing weights and trial leases (permissions to send a trial request) of
    /// `service` for the proxy `asker`. Returns `None` if no decision about the service affects
    /// that proxy.
    pub(super) fn of(
        ctx: &DecisionContext,
        fleet: &ActiveConfig,
        service: &ServiceName,
        asker: &TargetProxy<'_>,
    ) -> Option<Self> {
        let now = ctx.clock.now();
        let backends = Vec::from_iter(
            fleet
                .file
                .region_order(asker.pop.as_str(), service.as_str())
                .map(|backend| backend.name.clone()),
        );
        let names = Vec::from_iter(backends.iter().map(BackendName::region));
        let steering = ctx.published.steering(service).unwrap_or_default();
        let mut leases = Vec::new();
        let region = |(at, name): (usize, &BackendName)| {
            let recent = ctx
                .proxy_outcomes
                .recent
                .lock()
                .get(name)
                .copied()
                .unwrap_or_default();
            let region = ctx.published.read(name, |breaker, policy| {
                let held = breaker.circuits().flat_map(|(_, circuit)| circuit.leases());
                leases.extend(held.filter(|lease| Some(&lease.agent) == asker.agent).map(
                    |lease| Lease {
                        at,
                        id: lease.id.clone(),
                        granted: lease.expires - policy.trial_timeout,
                    },
                ));
                Region::of(breaker, policy, asker.pop, recent, now)
            });
            let mut region = region.unwrap_or_default();
            region.is_missing = !(asker.has)(name);
            region.is_drained = steering.is_drained(name.region(), now);
            region
        };
        let mut regions = Vec::from_iter(backends.iter().enumerate().map(region));

        let settings = fleet.file.service(service.as_str());
        let order = names
            .iter()
            .filter_map(|name| settings.backends.get_key_value(*name));
        let order = Vec::from_iter(order.map(|(region, _)| region.clone()));
        let confinement = Confinement::of(ctx, (service, settings), &order);
        if let Some(only) = confinement {
            leases.retain(|lease| only.at == Some(lease.at) && !only.is_held);
        }
        let weights_of = |strategy: &Strategy, regions: &[Region]| match confinement {
            Some(only) => {
                let at = only.at.filter(|_| matches!(strategy, Strategy::Planned(_)));
                let plan = at.and_then(|at| steering.strategy_in_write_region(&names, at));
                Some(only.weights(plan.as_ref(), regions, now))
            }
            None => Weights::of(strategy, regions, now),
        };
        let planned = steering.strategy(&names, true, now);
        let (mut weights, shadowed) = if regions.iter().any(|region| region.limits.shadow) {
            // Compute the weights to apply from operators' manual overrides and drains alone,
            // because SHADOW (observe-only) mode reports automatic decisions without applying
            // them.
            let undrained = Strategy::InOrder(steering.undrained(&names, now).into());
            let by_hand = weights_of(&undrained, &regions).filter(|weights| {
                confinement.is_none_or(|only| only.must_last) || has_limits(weights)
            });
            regions
                .iter_mut()
                .for_each(|region| region.limits.shadow = false);
            (by_hand, weights_of(&planned, &regions))
        } else {
            (weights_of(&planned, &regions), None)
        };
        if weights.is_none() && shadowed.is_none() && leases.is_empty() {
            return None;
        }
        let store_unreachable =
            store_calls::unavailable_for(ctx).filter(|_| !isolation::is_isolated(ctx));
        weights.take_if(|_| confinement.is_none() && store_unreachable >= Some(STALE_AFTER));
        if let Some(weights) = weights
            .as_mut()
            .filter(|_| !asker.kind.can().refuses || store_unreachable.is_some())
        {
            weights.lift_refusals();
        }
        Some(Self {
            backends,
            weights,
            shadowed,
            leases,
            confinement,
        })
    }

    /// Returns whether the weights only keep requests in a write region that admits them all. Such
    /// weights do not change as time passes.
    pub(super) fn is_steady(&self) -> bool {
        let mut all = self.weights.iter().chain(&self.shadowed);
        self.confinement.is_some_and(|only| !only.is_held)
            && self.leases.is_empty()
            && !all.any(has_limits)
    }

    /// Returns the routing weight of the backend `name`, or `None` if the control plane sets no
    /// weights for its service.
    pub(super) fn weight(&self, name: &BackendName) -> Option<Weight> {
        let at = self.backends.iter().position(|backend| backend == name)?;
        Some(self.weights.as_ref()?.regions()[at])
    }

    /// Gives a small routing weight to each backend that the proxy may send a trial request to, so
    /// that such a request gets routed there. Only leases (trial permissions) for which `wanted`
    /// returns `true` are used. `demand` is the proxy's rate in requests per second.
    pub(super) fn offer_trials(
        &mut self,
        wanted: impl Fn(&Lease) -> bool,
        demand: f64,
        now: Timestamp,
    ) {
        let Some(weights) = &mut self.weights else {
            return;
        };
        for lease in self
            .leases
            .iter()
            .filter(|lease| now.since(lease.granted) < OFFERED_FOR && wanted(lease))
        {
            weights.offer_trial(lease.at, demand);
        }
    }
}

/// Returns whether a breaker, an override or a plan limits any region.
fn has_limits(weights: &Weights) -> bool {
    let mut all = weights.regions().iter();
    all.any(|weight| weight.limit.is_some() || (weight.refused > 0.0 && !weight.is_barred))
}

/// Returns sentences for `rampctl explain` that state how many agents of each kind there are, and
/// which weights Envoys and HAProxys get. Returns an empty string if the fleet has no Envoys or
/// HAProxys.
pub(crate) fn sentences(ctx: &DecisionContext, fleet: &ActiveConfig, name: &BackendName) -> String {
    let mut counts = BTreeMap::<Kind, usize>::new();
    let mut pops = BTreeMap::<PopId, Kind>::new();
    for (_, agent) in ctx.peers.agents() {
        let kind = Kind::of(&agent.version);
        *counts.entry(kind).or_default() += 1;
        if !kind.can().reads_fleet_file {
            pops.entry(agent.pop)
                .and_modify(|known| *known = kind.min(*known))
                .or_insert(kind);
        }
    }
    if counts.keys().all(|kind| *kind == Kind::Gateway) {
        return String::new();
    }
    let counts = Vec::from_iter(
        counts
            .iter()
            .map(|(kind, count)| format!("{count} {}", kind.as_str())),
    );
    let mut text = format!(" Agents by kind: {}.", counts.join(", "));
    let mut told = BTreeMap::<String, Vec<String>>::new();
    let service = fleet
        .file
        .services
        .get_key_value(name.service())
        .map(|(service, _)| service);
    for (pop, kind) in &pops {
        let asker = TargetProxy {
            kind: *kind,
            agent: None,
            pop,
            has: &|_| true,
        };
        let steering = service.and_then(|service| Steering::of(ctx, fleet, service, &asker));
        if let Some(words) = steering.as_ref().and_then(in_words) {
            told.entry(words).or_default().push(pop.to_string());
        }
    }
    for (words, pops) in told.iter().take(POPS_EXPLAINED) {
        text.push_str(&format!(
            " Envoys and HAProxys at {} {words}.",
            super::some(pops.iter())
        ));
    }
    text
}

fn in_words(steering: &Steering) -> Option<String> {
    let (verb, weights) = match &steering.shadowed {
        Some(weights) => (
            "are in SHADOW mode, and would otherwise get the weights",
            weights,
        ),
        None => ("get the weights", steering.weights.as_ref()?),
    };
    let each = steering
        .backends
        .iter()
        .zip(weights.regions())
        .map(|(name, weight)| {
            let refused = (weight.refused > 0.0 && weight.share > 0.0).then(|| {
                format!(
                    " (Envoys reject {:.0} % of these requests)",
                    weight.refused * 100.0
                )
            });
            format!(
                "{} {:.0} %{}",
                name.region(),
                weight.share * 100.0,
                refused.unwrap_or_default()
            )
        });
    Some(format!("{verb} {}", Vec::from_iter(each).join(", ")))
}
