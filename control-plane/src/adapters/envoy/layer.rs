//! Writes weights as an Envoy's runtime keys. These three kinds of keys are all that is ever sent.

use std::{collections::BTreeMap, time::Duration};

use super::clusters::Steered;
use crate::adapters::proxy::Proxy;

/// The sum of a service's weights. None is 0, as a route whose weights all are stops matching; one request in so many
/// may thus reach a region that is out.
const WHOLE: f64 = 1e8;

/// How long a layer outlives the control plane, if it refuses requests or gives weights only.
const TTL_REFUSING: Duration = Duration::from_secs(3);
const TTL_MOVING: Duration = Duration::from_secs(30);

/// One Envoy's runtime layer.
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
            // Whole thousandths, so that a ramp does not change the layer with every report.
            let share = ((weight.share * 1e3).ceil() * part * WHOLE / 1e3).max(1.0);
            layer.keys.insert(
                format!("rampmeter.{}.{cluster}", backend.service()),
                share as u64,
            );
            // Envoy takes whole percents.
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

    /// `None`: an empty layer may stay.
    pub(super) fn ttl(&self) -> Option<Duration> {
        (!self.keys.is_empty()).then_some(if self.refuses {
            TTL_REFUSING
        } else {
            TTL_MOVING
        })
    }
}
