//! Adds up the calls between services, to tell whether a service is slow or fails because of a service
//! that it calls. This module does no I/O and reads no clock.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{Timestamp, ids::ServiceName};
use rampmeter_api::{convert::attempts::service_tag, v1};

use crate::{aggregation::snapshots::Snapshots, state::config::ActiveConfig};

/// The time in which the weight of a request falls to 1/e.
const FADES_IN: Duration = Duration::from_secs(3);

/// How long calls are remembered. A caller whose breaker is open makes one only with each trial.
const KEPT_FOR: Duration = Duration::from_mins(5);

/// The maximum number of calling services that are remembered for one service.
const MAX_CALLERS: usize = 256;

/// The part of a service's latency that may be unexplained, because agents report at different times.
const UNEXPLAINED: f64 = 0.2;

/// For each service, its requests by the tag of the calling service.
#[derive(Debug, Default)]
pub(crate) struct Calls(BTreeMap<ServiceName, BTreeMap<u32, Sums>>);

/// The fading sums of the fields of `CallsRow`, with times in seconds.
#[derive(Debug, Clone, Copy, Default)]
struct Sums {
    waited: f64,
    unserved: f64,
    sent: f64,
    at_backend: f64,
    failed: f64,
    at: Timestamp,
}

impl Sums {
    fn add(&mut self, other: Self) {
        let at = self.at.max(other.at);
        let weight = |then| (-at.since(then).div_duration_f64(FADES_IN)).exp();
        let (own, theirs) = (weight(self.at), weight(other.at));
        *self = Self {
            waited: own * self.waited + theirs * other.waited,
            unserved: own * self.unserved + theirs * other.unserved,
            sent: own * self.sent + theirs * other.sent,
            at_backend: own * self.at_backend + theirs * other.at_backend,
            failed: own * self.failed + theirs * other.failed,
            at,
        };
    }

    fn sum<'a>(all: impl IntoIterator<Item = &'a Self>, at: Timestamp) -> Self {
        let mut sum = Self {
            at,
            ..Self::default()
        };
        all.into_iter().for_each(|one| sum.add(*one));
        sum
    }
}

impl Calls {
    pub(super) fn add(&mut self, service: &ServiceName, rows: &[v1::CallsRow], at: Timestamp) {
        for row in rows.iter().take(MAX_CALLERS) {
            let callers = self.0.entry(service.clone()).or_default();
            let fits = callers.len() < MAX_CALLERS || callers.contains_key(&row.caller);
            let caller = if fits { row.caller } else { 0 };
            callers.entry(caller).or_default().add(Sums {
                waited: row.waited_us as f64 / 1e6,
                unserved: row.unserved as f64,
                sent: row.sent as f64,
                at_backend: row.at_backend_us as f64 / 1e6,
                failed: row.failed as f64,
                at,
            });
        }
    }

    /// Adds the calls in an agent's report, if the fleet file has its service.
    pub(super) fn record(
        &mut self,
        fleet: &ActiveConfig,
        report: &v1::AttemptsReport,
        at: Timestamp,
    ) {
        if let Some((name, _)) = fleet.file.services.get_key_value(report.service.as_str()) {
            self.add(name, &report.calls, at);
        }
    }

    pub(super) fn expire(&mut self, now: Timestamp) {
        self.0.retain(|_, callers| {
            callers.retain(|_, sums| now.since(sums.at) < KEPT_FOR);
            !callers.is_empty()
        });
    }

    /// Returns the service that accounts for the slowness of `service`, whose normal latency is `usual`
    /// seconds. The calls must take most of the time, and the rest must not be longer than normal. A
    /// service with a queue of its own therefore waits for nobody.
    pub(crate) fn waits_for(&self, service: &str, usual: f64) -> Option<&ServiceName> {
        let (own, callee, calls) = self.most(service, |calls| calls.waited)?;
        let rest = own.at_backend - calls.waited;
        let is_explained = rest <= usual * own.sent + UNEXPLAINED * own.at_backend;
        (calls.waited > rest && is_explained).then_some(callee)
    }

    /// Returns the service whose failures and rejections account for most failures of `service`.
    pub(crate) fn fails_for(&self, service: &str) -> Option<&ServiceName> {
        let (own, callee, calls) = self.most(service, |calls| calls.unserved)?;
        let is_failing = own.failed > own.sent / 100.0;
        (is_failing && calls.unserved > own.failed / 2.0).then_some(callee)
    }

    /// Returns the requests to `service`, and the other service whose calls from it measure highest.
    fn most(&self, service: &str, measure: fn(&Sums) -> f64) -> Option<(Sums, &ServiceName, Sums)> {
        let own = Sums::sum(self.0.get(service)?.values(), Timestamp::default());
        let tag = service_tag(service);
        let others = self.0.iter().filter(|(name, _)| name.as_str() != service);
        let called = others.filter_map(|(name, callers)| Some((name, callers.get(&tag)?)));
        let called = called.map(|(name, calls)| (name, Sums::sum([calls], own.at)));
        let (callee, calls) = called.max_by(|a, b| measure(&a.1).total_cmp(&measure(&b.1)))?;
        Some((Sums::sum([&own], calls.at), callee, calls))
    }
}

/// Returns the normal latency of a service's slowest region, in seconds.
pub(crate) fn usual_latency(snapshots: &Snapshots, fleet: &ActiveConfig, service: &str) -> f64 {
    let backends = fleet.file.service(service).backends.values();
    let usual = backends.map(|backend| snapshots.queue(&backend.name).usual);
    usual.fold(0.0, f64::max)
}

/// Follows `next` from `service`, and returns the services on the way. A cycle ends the chain.
pub(crate) fn chain(service: &str, next: impl Fn(&str) -> Option<ServiceName>) -> Vec<ServiceName> {
    let mut chain = Vec::<ServiceName>::new();
    while let Some(callee) = next(chain.last().map_or(service, ServiceName::as_str))
        && callee.as_str() != service
        && !chain.contains(&callee)
    {
        chain.push(callee);
    }
    chain
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds 100 requests from `caller` to `service`, which take `ms` each, and of which `failed` fail.
    fn add(calls: &mut Calls, [caller, service]: [&str; 2], ms: u64, failed: u64, second: u64) {
        let mut row = v1::CallsRow {
            caller: service_tag(caller),
            sent: 100,
            ..Default::default()
        };
        (row.waited_us, row.at_backend_us) = (100_000 * ms, 100_000 * ms);
        (row.unserved, row.failed) = (failed, failed);
        let name = ServiceName::new(service).expect("a name");
        calls.add(&name, &[row], Timestamp::from_millis(1000 * second));
    }

    #[test]
    fn a_service_waits_for_its_callee_unless_it_has_a_queue_of_its_own() {
        for (orders, stock, usual, expected) in [
            (720, 700, 0.07, true),
            (1200, 700, 0.55, true),
            (1200, 700, 0.07, false),
            (720, 50, 0.7, false),
        ] {
            let mut calls = Calls::default();
            add(&mut calls, ["", "orders"], orders, 0, 1);
            add(&mut calls, ["orders", "stock"], stock, 0, 1);
            add(&mut calls, ["other", "stock"], 5000, 0, 1);
            let found = calls.waits_for("orders", usual);
            assert_eq!(found.is_some(), expected, "{orders} {stock} {usual}");
            assert_eq!(calls.waits_for("stock", usual), None);
        }
    }

    #[test]
    fn failures_lead_to_the_end_of_the_chain_while_the_calls_fail() {
        let mut calls = Calls::default();
        let blamed = |calls: &Calls| {
            let chain = chain("checkout", |name| calls.fails_for(name).cloned());
            Vec::from_iter(chain.iter().map(ServiceName::as_str)).join(" ")
        };
        add(&mut calls, ["", "checkout"], 1, 90, 1);
        add(&mut calls, ["checkout", "orders"], 1, 90, 1);
        add(&mut calls, ["orders", "stock"], 1, 90, 1);
        add(&mut calls, ["orders", "prices"], 1, 5, 1);
        add(&mut calls, ["stock", "orders"], 1, 60, 1);
        assert_eq!(blamed(&calls), "orders stock");
        add(&mut calls, ["", "checkout"], 1, 90, 20);
        assert_eq!(blamed(&calls), "");
    }
}
