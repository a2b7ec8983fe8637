//! Converts the control plane's routing weights to Envoy runtime keys. Only three kinds of key are
//! ever sent: cluster weights, maintenance mode and `max_requests`.

use std::{collections::BTreeMap, time::Duration};

use super::clusters::Steered;
use crate::agent_streams::adapters::proxy::Proxy;

/// The total to which the routing weights of a service's Envoy clusters are scaled. Every weight is
/// at least 1, because an Envoy route stops matching when all its weights are 0. A region that
/// should get no traffic may therefore still get one request in 100 million.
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
    refuses: bool,
}

impl Layer {
    pub(super) fn of(proxy: &Proxy, steered: &Steered) -> Self {
        let mut layer = Self::default();
        if proxy.steered.is_empty() {
            return layer;
        }
        for (cluster, (backend, part)) in &steered.clusters {
            let steering = proxy.steered.get(backend.service());
            let Some(weight) = steering.and_then(|steering| steering.weight(backend)) else {
                continue;
            };
            // Round the backend's share of traffic up to thousandths. Without rounding, the Envoy
            // would be sent a new weight after every load report while traffic ramps up.
            let share = ((weight.share * 1e3).ceil() * part * WHOLE / 1e3).max(1.0);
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
            layer.refuses |= refused > 0 || weight.is_one_at_a_time;
        }
        layer
    }

    /// Returns how long Envoy should keep these runtime settings unless they are sent again.
    /// Returns `None` if there are no settings, because nothing then needs to expire.
    pub(super) fn ttl(&self) -> Option<Duration> {
        (!self.keys.is_empty()).then_some(if self.refuses {
            TTL_REFUSING
        } else {
            TTL_MOVING
        })
    }
}
