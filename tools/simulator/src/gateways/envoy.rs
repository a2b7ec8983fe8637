//! A model of Envoy with default outlier detection, least-request load balancing, one priority for
//! each region and no retries. The one exception is `max_ejection_percent`, which is 100 because
//! the default of 10 ejects nothing when there are few endpoints.

use std::{cell::Cell, rc::Rc, time::Duration};

use super::upstream::{ByEndpoint, Upstream};
use crate::{
    model::{
        backends::Backends,
        callers::{Answer, Gateways},
    },
    scenario::{Instance, calls::Call},
};

/// Envoy's default for `consecutive_5xx`.
const IN_A_ROW: u32 = 5;

/// Envoy's defaults for `interval`, `base_ejection_time` and `max_ejection_time`, in seconds.
const INTERVAL: f64 = 10.0;
const BASE_EJECTION: f64 = 30.0;
const MAX_EJECTION: f64 = 300.0;

/// Envoy's defaults for `success_rate_minimum_hosts`, `success_rate_request_volume` and
/// `success_rate_stdev_factor`.
const MINIMUM_HOSTS: usize = 5;
const REQUEST_VOLUME: u32 = 100;
const STDEV_FACTOR: f64 = 1.9;

/// Envoy's defaults for `overprovisioning_factor` and `healthy_panic_threshold`.
const OVERPROVISIONED: f64 = 1.4;
const PANIC_BELOW: f64 = 0.5;

/// Envoy's `connect_timeout`. The route's `timeout` below is longer than any client's timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const ROUTE_TIMEOUT: Duration = Duration::from_secs(65);

pub(super) struct Envoy {
    upstream: Upstream,
    hosts: ByEndpoint<Host>,
    /// The time of each gateway's next outlier detection sweep.
    sweeps: Vec<Cell<f64>>,
}

#[derive(Default)]
struct Host {
    in_flight: Cell<u32>,
    in_a_row: Cell<u32>,
    /// The numbers of successful responses and of all responses since the last sweep.
    answers: Cell<(u32, u32)>,
    ejected_until: Cell<Option<f64>>,
    ejections: Cell<u32>,
}

impl Host {
    fn is_healthy(&self) -> bool {
        self.ejected_until.get().is_none()
    }

    fn record(&self, is_good: bool, now: f64) {
        self.answers
            .update(|(good, all)| (good + u32::from(is_good), all + 1));
        self.in_a_row
            .update(|count| if is_good { 0 } else { count + 1 });
        if self.in_a_row.get() >= IN_A_ROW {
            self.eject(now);
        }
    }

    fn eject(&self, now: f64) {
        self.in_a_row.set(0);
        if self.is_healthy() {
            self.ejections.update(|count| count + 1);
            let span = MAX_EJECTION.min(BASE_EJECTION * f64::from(self.ejections.get()));
            self.ejected_until.set(Some(now + span));
        }
    }
}

/// A guard that counts a request as in flight at a host. Dropping the guard decrements the count,
/// even if the client disconnects.
struct InFlight<'a>(&'a Host);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.in_flight.update(|count| count - 1);
    }
}

impl Envoy {
    pub(super) fn new(backends: &Rc<Backends>) -> Self {
        let first_sweep = |_| Cell::new(fastrand::f64() * INTERVAL);
        Self {
            upstream: Upstream::new(backends, CONNECT_TIMEOUT, ROUTE_TIMEOUT),
            hosts: ByEndpoint::new(backends),
            sweeps: (0..backends.stage.scenario.agents)
                .map(first_sweep)
                .collect(),
        }
    }

    /// Restores hosts whose ejection has expired, and ejects hosts whose success rate is well below
    /// the mean.
    fn sweep(&self, gateway: usize, now: f64) {
        let mut rates = Vec::new();
        for instance in self.upstream.backends.stage.scenario.all_instances() {
            let host = self.hosts.get(gateway, instance);
            let (good, all) = host.answers.take();
            if host.is_healthy() {
                host.ejections.update(|count| count.saturating_sub(1));
                rates.extend(
                    (all >= REQUEST_VOLUME).then(|| (host, f64::from(good) / f64::from(all))),
                );
            }
            host.ejected_until
                .update(|until| until.filter(|until| now < *until));
        }
        if rates.len() < MINIMUM_HOSTS {
            return;
        }
        let count = rates.len() as f64;
        let mean = rates.iter().map(|(_, rate)| rate).sum::<f64>() / count;
        let variance = rates
            .iter()
            .map(|(_, rate)| (rate - mean).powi(2))
            .sum::<f64>()
            / count;
        for (host, rate) in rates {
            if rate < mean - STDEV_FACTOR * variance.sqrt() {
                host.eject(now);
            }
        }
    }

    /// Picks a region according to its health, and then the less busy of two random hosts in that
    /// region.
    pub(super) fn pick(&self, call: &Call, order: &[usize]) -> Instance {
        let gateway = call.agent;
        let backends = &self.upstream.backends;
        let sweep = &self.sweeps[gateway];
        while sweep.get() <= backends.now() {
            self.sweep(gateway, sweep.replace(sweep.get() + INTERVAL));
        }
        let scenario = &backends.stage.scenario;
        let host = |instance: &Instance| self.hosts.get(gateway, *instance);
        let endpoints = scenario.endpoints_at(backends.now());
        let healthy = |region| {
            scenario
                .instances(region)
                .take(endpoints)
                .filter(|instance| host(instance).is_healthy())
        };
        let share = |region| healthy(region).count() as f64 / endpoints as f64;
        let health = |region| (share(region) * OVERPROVISIONED).min(1.0);
        let total: f64 = order.iter().map(|region| health(*region)).sum();
        let panics = |region| total < 1.0 && share(region) < PANIC_BELOW;
        let mut point = fastrand::f64() * total.min(1.0);
        let by_health = order.iter().copied().find(|region| {
            point -= health(*region);
            point < 0.0
        });
        let by_health = by_health.filter(|_| !order.iter().all(|region| panics(*region)));
        let region = by_health.unwrap_or_else(|| order[fastrand::usize(..order.len())]);
        let usable: Vec<_> = if panics(region) || share(region) == 0.0 {
            scenario.instances(region).take(endpoints).collect()
        } else {
            healthy(region).collect()
        };
        if scenario.sticky {
            let now = self.upstream.backends.now();
            let own = scenario.own_endpoint(call.user, usable.iter().copied(), now);
            return own.unwrap_or(usable[0]);
        }
        let [one, other] = [(); 2].map(|()| usable[fastrand::usize(..usable.len())]);
        std::cmp::min_by_key(one, other, |instance| host(instance).in_flight.get())
    }

    pub(super) async fn send(&self, call: &Call, instance: Instance) -> Answer {
        let backends = &self.upstream.backends;
        let host = self.hosts.get(call.agent, instance);
        host.in_flight.update(|count| count + 1);
        let _in_flight = InFlight(host);
        let sent = self.upstream.send(call, instance).await;
        host.record(sent.is_ok_and(|status| status < 500), backends.now());
        let region = instance.region;
        sent.map_or(Answer::Broken, |status| Answer::From { region, status })
    }
}

impl Gateways for Envoy {
    async fn ask(&self, call: &Call) -> Answer {
        let order = self.upstream.backends.stage.order(call.agent);
        self.send(call, self.pick(call, order)).await
    }
}
