//! Holds the demand on each quota across all replicas. The granting loop writes this replica's
//! demand here, and each sync with the store writes the other replicas' demand. The granting loop,
//! the sync, the status API and the metrics all read the result.

use std::collections::BTreeMap;

use fleet_rules::{ids::ServiceName, quota::Claim};
use metrics_export::{Families, Labels};
use parking_lot::Mutex;
use rampmeter_api::v1;

use super::spent::Spent;
use crate::{
    decisions::DecisionContext,
    state::config::ActiveConfig,
    store::{QuotaView, ReplicaId},
};

/// The maximum number of a service's quota keys that are shared with other replicas, busiest first.
/// Each key adds a few tens of bytes to every sync.
const KEYS_SENT: usize = 1_000;

/// The demand on a quota key is shared with other replicas only if it reaches this fraction of the
/// quota's rate. A replica can handle a key with less demand on its own.
const SENT_FROM: f64 = 0.05;

/// The maximum number of a service's quota keys that are shown to operators, busiest first.
const KEYS_SHOWN: usize = 100;

/// One replica's demand and admitted rate for each of a service's quota keys, indexed by the key's
/// hash.
pub(crate) type Views = BTreeMap<u64, QuotaView>;

/// The demand on every service's quota, at this replica and at the other replicas.
#[derive(Debug, Default)]
pub(crate) struct Quotas {
    demand: Mutex<BTreeMap<ServiceName, ServiceDemand>>,
    pub(crate) spent: Spent,
}

#[derive(Debug, Default)]
struct ServiceDemand {
    own: Views,
    /// The demand reported by other replicas, or `None` until it has been read from the store.
    others: Option<BTreeMap<ReplicaId, Views>>,
    granted: f64,
    reserved: f64,
}

impl Quotas {
    /// Returns this replica's quota demand for a service, to be shared with other replicas.
    pub(crate) fn snapshot(&self, service: &ServiceName, rate: f64) -> Views {
        let quotas = self.demand.lock();
        let own = quotas.get(service).map(|q| &q.own).into_iter().flatten();
        let sent = own.filter(|(key, view)| **key == 0 || view.wanted >= SENT_FROM * rate);
        most_wanted(sent.map(|(key, view)| (*key, *view)), KEYS_SENT)
            .into_iter()
            .collect()
    }

    /// Stores the quota demand that other replicas have reported for a service.
    pub(crate) fn learn<'a>(
        &self,
        service: &ServiceName,
        others: impl Iterator<Item = (&'a ReplicaId, &'a Views)>,
    ) {
        let others = others.map(|(replica, views)| (replica.clone(), views.clone()));
        self.demand
            .lock()
            .entry(service.clone())
            .or_default()
            .others = Some(others.collect());
    }

    /// Returns the other replicas' demand for each quota key, or `None` until it has been read from
    /// the store.
    pub(super) fn others(
        &self,
        service: &ServiceName,
    ) -> Option<BTreeMap<u64, Vec<(ReplicaId, QuotaView)>>> {
        let quotas = self.demand.lock();
        let others = quotas.get(service)?.others.as_ref()?;
        let mut keys = BTreeMap::<u64, Vec<_>>::new();
        for (replica, views) in others {
            for (key, view) in views {
                keys.entry(*key).or_default().push((replica.clone(), *view));
            }
        }
        Some(keys)
    }

    /// Returns the fleet-wide demand of a service's busiest quota key, in requests per second.
    pub(crate) fn busiest(&self, service: &ServiceName) -> Option<f64> {
        let quotas = self.demand.lock();
        let mut keys = BTreeMap::<u64, f64>::new();
        let ServiceDemand { own, others, .. } = quotas.get(service)?;
        for (key, view) in others
            .iter()
            .flat_map(BTreeMap::values)
            .chain([own])
            .flatten()
        {
            *keys.entry(*key).or_default() += view.wanted;
        }
        keys.into_values().reduce(f64::max)
    }

    /// Publishes the demand that this replica measured for a service, and the rates that it granted
    /// and reserved.
    pub(super) fn show(&self, service: &ServiceName, own: Views, granted: f64, reserved: f64) {
        let mut quotas = self.demand.lock();
        let of_service = quotas.entry(service.clone()).or_default();
        of_service.own = own;
        of_service.granted = granted;
        of_service.reserved = reserved;
    }

    /// Drops the quota data of the services for which `keep` returns `false`, because they no
    /// longer have a quota.
    pub(super) fn retain(&self, keep: impl Fn(&ServiceName) -> bool) {
        self.demand.lock().retain(|name, _| keep(name));
        self.spent.retain(keep);
    }
}

/// Converts a replica's view of a quota to a `Claim` (a demand and a number of agents), which is
/// the input for dividing the quota's rate.
pub(super) fn claim(view: &QuotaView) -> Claim {
    Claim {
        agents: view.agents,
        wanted: view.wanted,
    }
}

/// Sums the quota demand of several replicas.
pub(super) fn sum<'a>(views: impl Iterator<Item = &'a QuotaView>) -> QuotaView {
    views.fold(QuotaView::default(), |sum, view| QuotaView {
        wanted: sum.wanted + view.wanted,
        admitted: sum.admitted + view.admitted,
        agents: sum.agents + view.agents,
    })
}

fn most_wanted(
    views: impl Iterator<Item = (u64, QuotaView)>,
    most: usize,
) -> Vec<(u64, QuotaView)> {
    let mut views: Vec<_> = views.collect();
    views.sort_by(|(_, a), (_, b)| b.wanted.total_cmp(&a.wanted));
    views.truncate(most);
    views
}

/// Returns a service's quota usage across all replicas for the status API, busiest key first.
pub(crate) fn status(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    service: &ServiceName,
) -> Vec<v1::QuotaStatus> {
    let of_service = fleet.file.services.get(service);
    let Some(throttle) = of_service.and_then(|s| s.quota.as_ref()) else {
        return Vec::new();
    };
    let mut keys = BTreeMap::<u64, QuotaView>::new();
    let quotas = ctx.quotas.demand.lock();
    if let Some(of_service) = quotas.get(service) {
        let others = of_service.others.iter().flat_map(BTreeMap::values);
        for (key, view) in [&of_service.own].into_iter().chain(others).flatten() {
            let total = keys.entry(*key).or_default();
            *total = sum([&*total, view].into_iter());
        }
    }
    // If the quota applies separately to each key, key 0 stands for requests without a key. Show
    // that entry only if there are such requests.
    let shown = keys
        .into_iter()
        .filter(|(key, view)| throttle.key.is_none() || *key != 0 || view.wanted > 0.0);
    most_wanted(shown, KEYS_SHOWN)
        .into_iter()
        .map(|(key, view)| v1::QuotaStatus {
            key: hex(key),
            rate: throttle.rate,
            wanted_per_second: view.wanted,
            admitted_per_second: view.admitted,
            agents: view.agents,
        })
        .collect()
}

/// Formats a quota key's hash for display. Returns an empty string for 0, which means no key.
pub(super) fn hex(key: u64) -> String {
    match key {
        0 => String::new(),
        key => format!("{key:016x}"),
    }
}

/// Adds this replica's quota metrics to `all` for export.
pub(crate) fn add_metrics(ctx: &DecisionContext, all: &mut Families) {
    let quotas = ctx.quotas.demand.lock();
    type Value = fn(&ServiceDemand) -> f64;
    let gauges: [(&str, &str, Value); 4] = [
        (
            "wanted",
            "Requests per second that arrived at this replica's agents and are subject to the \
             service's quota.",
            |q| sum(q.own.values()).wanted,
        ),
        (
            "admitted",
            "Requests per second that the quota admitted at this replica's agents.",
            |q| sum(q.own.values()).admitted,
        ),
        (
            "granted",
            "Part of the service's quota that is granted to this replica's agents, in requests \
             per second.",
            |q| q.granted,
        ),
        (
            "reserved",
            "Part of the service's quota that is reserved for agents that have stopped \
             reporting, in requests per second.",
            |q| q.reserved,
        ),
    ];
    for (what, help, value) in gauges {
        let name = format!("rampmeter_control_quota_{what}_per_second");
        let values = quotas
            .iter()
            .map(|(service, of)| (Labels::of([service.as_str()]), value(of)));
        all.gauge(name, help).by(&["service"], values);
    }
}
