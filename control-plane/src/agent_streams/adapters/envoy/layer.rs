//! Converts the control plane's routing weights to Envoy runtime keys. Only three kinds of key are
//! ever sent: cluster weights, maintenance mode and `max_requests`.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::ids::ServiceName;

use super::clusters::Steered;
use crate::agent_streams::adapters::proxy::Proxy;

/// The total to which the routing weights of a service's Envoy clusters are scaled. A weight is at
/// least 1, because an Envoy route stops matching when all its weights are 0. A region that should
/// get no traffic may therefore still get one request in 100 million. The exception is the standby of
/// a write region, which gets 0.
const WHOLE: f64 = 1e8;

/// The times after which Envoy discards the control plane's settings (the runtime layer) unless
/// they are sent again. `TTL_REFUSING` applies if the settings make Envoy reject requests, and
/// `TTL_MOVING` if they only set routing weights.
const TTL_REFUSING: Duration = Duration::from_secs(3);
const TTL_MOVING: Duration = Duration::from_secs(30);

/// An Envoy runtime layer: the settings, as keys and values, through which one Envoy applies the
/// control plane's decisions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Layer {
    pub(super) keys: BTreeMap<String, u64>,
    /// The term of each switch of a write region for which the layer rejects requests.
    pub(super) switches: BTreeMap<ServiceName, u64>,
    ttl: Option<Duration>,
}

impl Layer {
    pub(super) fn of(proxy: &Proxy, steered: &Steered) -> Self {
        let mut layer = Self::default();
        if proxy.steered.is_empty() {
            return layer;
        }
        layer.switches.clone_from(&proxy.switches);
        let weights = steered
            .clusters
            .iter()
            .filter_map(|(cluster, (backend, part))| {
                let steering = proxy.steered.get(backend.service())?;
                Some((cluster, backend, part, steering, steering.weight(backend)?))
            });
        // A layer expires as a whole, which could send writes back to an old write region. A layer
        // that prevents this never expires, and so has no rejections that must end with the control
        // plane.
        let mut confinements = weights
            .clone()
            .filter_map(|(.., steering, _)| steering.confinement);
        let must_last = confinements.any(|only| only.must_last);
        for (cluster, backend, part, steering, mut weight) in weights {
            if must_last && !weight.has_lasting_rejections() {
                (weight.refused, weight.is_one_at_a_time) = (0.0, false);
            }
            let is_standby = steering.confinement.is_some() && weight.share <= 0.0;
            let mut others = steering.weights.iter().flat_map(|all| all.regions());
            let least = if is_standby && others.any(|other| other.share > 0.0) {
                0.0
            } else {
                1.0
            };
            // Round the backend's share of traffic up to thousandths. Without rounding, the Envoy
            // would be sent a new weight after every load report while traffic ramps up.
            let share = ((weight.share * 1e3).ceil() * part * WHOLE / 1e3).max(least);
            layer.keys.insert(
                format!("rampmeter.{}.{cluster}", backend.service()),
                share as u64,
            );
            // Convert the fraction of requests to reject to a whole percentage, because Envoy's
            // maintenance mode, which rejects them, accepts only whole percentages.
            let refused = (weight.refused * 100.0 + 1e-6) as u64;
            if refused > 0 {
                layer
                    .keys
                    .insert(format!("upstream.maintenance_mode.{cluster}"), refused);
            }
            if weight.is_one_at_a_time {
                let key = format!("circuit_breakers.{cluster}.default.max_requests");
                layer.keys.insert(key, proxy.in_flight(backend) + 1);
            }
            let ttl = if refused > 0 || weight.is_one_at_a_time {
                Some(TTL_REFUSING)
            } else {
                steering.confinement.is_none().then_some(TTL_MOVING)
            };
            layer.ttl = layer
                .ttl
                .into_iter()
                .chain(ttl)
                .min()
                .filter(|_| !must_last);
        }
        layer
    }

    /// Returns how long Envoy should keep these runtime settings unless they are sent again.
    /// Returns `None` if they must not expire, or need not.
    pub(super) const fn ttl(&self) -> Option<Duration> {
        self.ttl
    }
}
