//! Lists the endpoints that do worse than their siblings, whether or not the fleet has ejected them.

use std::net::SocketAddr;

use fleet_config::model::Service;
use fleet_rules::{
    BackendName, Timestamp,
    endpoints::{
        fleet::{Scope, Spared},
        outliers::{Member, NearMiss, Outlier, Peers},
    },
    rules::Exception,
    traffic::{Entry, Subject, Table, WINDOW},
};

use super::{Decided, evaluate::is_one_server};
use crate::decisions::DecisionContext;

/// An endpoint that does clearly worse than its siblings.
#[derive(Debug, Clone)]
pub(crate) struct Faulty {
    pub(crate) address: String,
    pub(crate) outlier: Outlier,
    /// The POPs that avoid the endpoint, or the reason why none does.
    pub(crate) ejection: Result<Scope, Spared>,
    /// Whether the endpoint has only served the POPs that do not avoid it.
    pub(crate) serves_others: bool,
}

/// Returns a backend's faulty endpoints.
pub(crate) fn faulty(
    ctx: &DecisionContext,
    name: &BackendName,
    service: &Service,
    now: Timestamp,
) -> Vec<Faulty> {
    let decided = ctx.ejections.state.lock().backends.get(name).cloned();
    let decided = decided.unwrap_or_default();
    let read = |table: &Table| {
        let mut all = ejected(&decided, table);
        all.extend(spared(ctx, &decided, table, service, now));
        all
    };
    let found = ctx.traffic.read(name, read);
    found.unwrap_or_else(|| read(&Table::default()))
}

fn ejected(decided: &Decided, table: &Table) -> Vec<Faulty> {
    let all = decided.out().map(|(address, one)| {
        let entry = table.get(Subject::Endpoint(one.outlier.key));
        let pops = entry.into_iter().flat_map(Entry::pops);
        let mut others = pops.filter(|(pop, _)| !one.scope.includes(pop));
        Faulty {
            address: address.to_owned(),
            outlier: one.outlier,
            ejection: Ok(one.scope.clone()),
            serves_others: others.any(|(_, record)| {
                record.faults().is_empty() && record.last_served() > Some(one.outlier.at)
            }),
        }
    });
    all.collect()
}

fn spared(
    ctx: &DecisionContext,
    decided: &Decided,
    table: &Table,
    service: &Service,
    now: Timestamp,
) -> Vec<Faulty> {
    let records = table.endpoints().flat_map(|(_, entry)| entry.pops());
    let mut latest = records.filter_map(|(_, record)| record.faults().last());
    if !latest.any(|fault| now.since(fault.at) < WINDOW) {
        return Vec::new();
    }
    let members = decided.ejections.members(table, now);
    let spared = decided
        .ejections
        .spared(&peers(table, &members, service, now));
    let all = spared.into_iter().filter_map(|(key, (outlier, why))| {
        let address = table.get(Subject::Endpoint(key))?.address()?;
        let why = match why {
            Spared::Undecided if !is_one_server(ctx, address) => {
                Spared::By(Exception::LoopbackAddress)
            }
            why => why,
        };
        Some(Faulty {
            address: address.to_string(),
            outlier,
            ejection: Err(why),
            serves_others: false,
        })
    });
    all.collect()
}

const fn peers<'a>(
    table: &'a Table,
    members: &'a [Member],
    service: &'a Service,
    now: Timestamp,
) -> Peers<'a> {
    Peers {
        table,
        members,
        settings: &service.ejection,
        has_affinity: service.affinity.is_some(),
        in_flight: 0,
        admission: 1.0,
        now,
    }
}

/// Returns the endpoints that have many faults but stay in use, with their addresses.
pub(crate) fn near_misses(
    ctx: &DecisionContext,
    name: &BackendName,
    service: &Service,
    now: Timestamp,
) -> Vec<(SocketAddr, NearMiss)> {
    let decided = ctx.ejections.state.lock().backends.get(name).cloned();
    let ejections = decided.unwrap_or_default().ejections;
    let found = ctx.traffic.read(name, |table| {
        let members = ejections.members(table, now);
        // Nobody expects the ejection of a backend's only endpoint.
        let has_siblings = table.endpoints().nth(1).is_some();
        let all = ejections
            .near_misses(&peers(table, &members, service, now))
            .into_iter()
            .filter(|_| has_siblings);
        all.filter_map(|one| Some((table.get(Subject::Endpoint(one.key))?.address()?, one)))
            .collect()
    });
    found.unwrap_or_default()
}

/// Returns whether an endpoint has served a request after its last fault, and after it was last found
/// to be an outlier.
pub(crate) fn has_recovered(ctx: &DecisionContext, name: &BackendName, one: &Outlier) -> bool {
    let recovered = ctx.traffic.read(name, |table| {
        let entry = table.get(Subject::Endpoint(one.key));
        let records = || entry.into_iter().flat_map(Entry::pops).map(|(_, one)| one);
        let faults = records().filter_map(|record| record.faults().last());
        let last_fault = faults.map(|fault| fault.at).max();
        records().any(|record| record.last_served() > last_fault.max(Some(one.at)))
    });
    recovered.unwrap_or(true)
}
