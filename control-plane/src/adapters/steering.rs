//! One service's weights for one proxy, from the decisions in force.

use std::{collections::BTreeMap, time::Duration};

use breaker_core::{
    AgentId, BackendName, PopId, Timestamp,
    ids::ServiceName,
    plan::strategy::Strategy,
    weights::{Region, Weight, Weights},
};
use fleet_config::Kind;

use crate::{config::Fleet, plane::Plane};

/// Without a store nobody decides. After this time the last decisions are stale, as at agents.
const STALE_AFTER: Duration = Duration::from_secs(30);

/// A trial is offered for this long; then its lease goes back.
pub(super) const OFFERED_FOR: Duration = Duration::from_secs(4);

/// POPs whose weights `explain` names.
const POPS_EXPLAINED: usize = 3;

/// The decisions about one service, as they concern one proxy.
#[derive(Debug, Clone)]
pub(super) struct Steering {
    /// In its POP's order.
    pub(super) backends: Vec<BackendName>,
    /// `None`: its own configuration stands.
    pub(super) weights: Option<Weights>,
    /// The weights that SHADOW holds back.
    pub(super) shadowed: Option<Weights>,
    /// The leases that it holds.
    pub(super) leases: Vec<Lease>,
}

#[derive(Debug, Clone)]
pub(super) struct Lease {
    /// The backend's place.
    pub(super) at: usize,
    pub(super) id: String,
    pub(super) granted: Timestamp,
}

/// The proxy that asks.
pub(super) struct Asker<'a> {
    pub(super) kind: Kind,
    pub(super) agent: Option<&'a AgentId>,
    pub(super) pop: &'a PopId,
    /// Whether it takes a weight for a backend.
    pub(super) has: &'a dyn Fn(&BackendName) -> bool,
}

impl Steering {
    /// `None` while nothing is decided that concerns the proxy.
    pub(super) fn of(
        plane: &Plane,
        fleet: &Fleet,
        service: &ServiceName,
        asker: &Asker<'_>,
    ) -> Option<Self> {
        let now = plane.clock.now();
        let backends = Vec::from_iter(
            fleet
                .config
                .region_order(asker.pop, service)
                .map(|backend| backend.name.clone()),
        );
        let names = Vec::from_iter(backends.iter().map(BackendName::region));
        let steering = plane.table.steering(service).unwrap_or_default();
        let mut leases = Vec::new();
        let region = |(at, name): (usize, &BackendName)| {
            let recent = plane
                .adapters
                .recent()
                .get(name)
                .copied()
                .unwrap_or_default();
            let region = plane.table.read(name, |breaker, policy| {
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
            (region.is_missing, region.is_drained) =
                (!(asker.has)(name), steering.is_drained(name.region(), now));
            region
        };
        let mut regions = Vec::from_iter(backends.iter().enumerate().map(region));

        let planned = steering.strategy(&names, true, now);
        let (mut weights, shadowed) = match regions.iter().any(|region| region.limits.shadow) {
            false => (Weights::of(&planned, &regions, now), None),
            true => {
                // Only what operators have done by hand.
                let by_hand = Weights::of(
                    &Strategy::InOrder(steering.undrained(&names, now).into()),
                    &regions,
                    now,
                );
                regions
                    .iter_mut()
                    .for_each(|region| region.limits.shadow = false);
                (by_hand, Weights::of(&planned, &regions, now))
            }
        };
        if weights.is_none() && shadowed.is_none() && leases.is_empty() {
            return None;
        }
        let store_away = plane.store_away_for();
        weights.take_if(|_| store_away >= Some(STALE_AFTER));
        if let Some(weights) = weights
            .as_mut()
            .filter(|_| !asker.kind.can().refuses || store_away.is_some())
        {
            weights.lift_refusals();
        }
        Some(Self {
            backends,
            weights,
            shadowed,
            leases,
        })
    }

    /// The weight of a backend, if the service has weights.
    pub(super) fn weight(&self, name: &BackendName) -> Option<Weight> {
        let at = self.backends.iter().position(|backend| backend == name)?;
        Some(self.weights.as_ref()?.regions()[at])
    }

    /// Gives the backends of leases that are still `wanted` a few of so many requests a second.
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

/// For `explain`: the kinds of agents, if not all are gateways, and the weights of those that take weights.
pub(crate) fn sentences(plane: &Plane, fleet: &Fleet, name: &BackendName) -> String {
    let (mut counts, mut pops) = (
        BTreeMap::<Kind, usize>::new(),
        BTreeMap::<PopId, Kind>::new(),
    );
    for (_, agent) in plane.peers.agents() {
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
        .config
        .services
        .get_key_value(name.service())
        .map(|(service, _)| service);
    for (pop, kind) in &pops {
        let asker = Asker {
            kind: *kind,
            agent: None,
            pop,
            has: &|_| true,
        };
        let steering = service.and_then(|service| Steering::of(plane, fleet, service, &asker));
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
        Some(weights) => ("would, without SHADOW, get the weights", weights),
        None => ("get the weights", steering.weights.as_ref()?),
    };
    let each = steering
        .backends
        .iter()
        .zip(weights.regions())
        .map(|(name, weight)| {
            let refused = (weight.refused > 0.0)
                .then(|| format!(" (Envoys refuse {:.0} % of that)", weight.refused * 100.0));
            format!(
                "{} {:.0} %{}",
                name.region(),
                weight.share * 100.0,
                refused.unwrap_or_default()
            )
        });
    Some(format!("{verb} {}", Vec::from_iter(each).join(", ")))
}
