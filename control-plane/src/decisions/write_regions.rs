//! Decides where the writes go of services whose regions are not interchangeable.
//!
//! The decision is a journal record, so it survives the loss of the store and never expires. It
//! changes only through a **switch**:
//!
//! 1. A replica records the switch's target, under a new term.
//! 2. Each agent holds new writes, finishes those in flight, and confirms that term.
//! 3. Each replica tells the others which of its agents have not confirmed.
//! 4. When none is left, the replica that began the switch makes the target the placement, and
//!    agents release the writes.
//!
//! This needs no compare-and-set. If two replicas begin switches at once, agents follow the higher
//! term, and that switch needs every agent's confirmation too.

mod checkers;
mod confirmations;
mod drive;
mod moves;
mod placement;
mod publish;
mod roles;
mod switch;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use fleet_config::model::Service;
use fleet_rules::{
    AgentId, BackendName, Timestamp,
    ids::{RegionName, ServiceName},
};
use parking_lot::Mutex;
use prost::Message;
use rampmeter_api::{store::UsageSnapshot, v1};
use tokio::sync::{Notify, watch};

pub(crate) use self::{
    drive::run,
    moves::{
        Change, Request, after_drain, after_undrain, begin, catch_up, failed_changes, for_plan,
        out_of_reach, proposal, share_of_reads, status, to_region, until_settled,
    },
};
use super::DecisionContext;
use crate::{
    state::{config::ActiveConfig, events::Caller, sessions::Session},
    store::ReplicaId,
};

/// This replica's part in the switches and role checks of all services.
#[derive(Debug, Default)]
pub(crate) struct WriteRegions {
    /// What this replica's agents are told, or `None` until the journal has been read.
    pub(crate) changed: watch::Sender<Option<Arc<Published>>>,
    state: Mutex<State>,
    /// Held while records are written and published, so that agents never see a switch that the
    /// store has not accepted.
    deciding: tokio::sync::Mutex<()>,
    wake: Notify,
}

/// The decisions and the results of role checks, as agents get them.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Published {
    decisions: BTreeMap<String, v1::WriteRegion>,
    claims: BTreeMap<String, v1::RoleClaims>,
    /// The services whose role check each agent runs.
    checkers: Arc<BTreeMap<AgentId, Vec<String>>>,
    /// The encoded message with `decisions` and `claims`, which is the same for all agents.
    message: Bytes,
}

#[derive(Debug, Default)]
struct State {
    /// The agents that have confirmed each running switch, by service and term.
    confirmed: BTreeMap<(String, u64), BTreeSet<AgentId>>,
    /// The agents that each service's running switch waits for, in the whole fleet.
    unconfirmed: BTreeMap<(String, u64), Vec<String>>,
    /// The latest results of each checking agent, with the number of its session.
    results: BTreeMap<AgentId, (u64, Vec<v1::RoleClaims>)>,
    /// When each recently changed decision was published.
    recent: BTreeMap<String, Timestamp>,
    /// The operators whose switches this replica has begun, for the events.
    callers: BTreeMap<(String, u64), Caller>,
    /// The switches that this replica has begun while it was isolated.
    begun_isolated: BTreeSet<(String, u64)>,
    own: v1::WriteRegionsSnapshot,
    others: Vec<(ReplicaId, v1::WriteRegionsSnapshot)>,
}

impl Published {
    /// Returns the encoded message for an agent that was last sent `before`, if it needs one.
    pub(crate) fn news(&self, before: &Self, agent: &AgentId) -> Option<Bytes> {
        let checked = self.checked_by(agent);
        let is_same = self.message == before.message && checked == before.checked_by(agent);
        if is_same || self.decisions.is_empty() {
            return None;
        }
        if checked.is_empty() {
            return Some(self.message.clone());
        }
        // Concatenated messages decode as one.
        let own = v1::ConnectResponse {
            write_regions: Some(Box::new(v1::WriteRegions {
                checked_services: checked.to_vec(),
                ..v1::WriteRegions::default()
            })),
            ..Default::default()
        };
        Some([&self.message[..], &own.encode_to_vec()].concat().into())
    }

    /// Returns the services whose role check `agent` runs.
    fn checked_by(&self, agent: &AgentId) -> &[String] {
        self.checkers.get(agent).map_or(&[], Vec::as_slice)
    }
}

impl WriteRegions {
    fn published(&self) -> Arc<Published> {
        self.changed.borrow().clone().unwrap_or_default()
    }

    /// Records that an agent holds a service's writes for the switch `term`, and has none in flight.
    pub(crate) fn confirm(&self, agent: &AgentId, service: &str, term: u64) {
        let published = self.published();
        let decision = published.decisions.get(service);
        let running = decision.and_then(v1::WriteRegion::running_switch);
        if running.is_some_and(|switch| switch.term() == term) {
            let state = &mut *self.state.lock();
            let confirmed = state.confirmed.entry((service.to_owned(), term));
            if confirmed.or_default().insert(agent.clone()) {
                self.wake.notify_one();
            }
        }
    }

    /// Takes an agent's report. Only the results of the checks that it was asked to run count.
    pub(crate) fn record(&self, session: &Session, mut report: v1::WriteRegionsReport) {
        let agent = &session.who.agent;
        let published = self.published();
        let checked = published.checked_by(agent);
        report.claims.retain(|one| checked.contains(&one.service));
        report.claims.sort_by(|a, b| a.service.cmp(&b.service));
        report.claims.dedup_by(|a, b| a.service == b.service);
        let mut state = self.state.lock();
        state
            .results
            .insert(agent.clone(), (session.number, report.claims));
        drop(state);
        for confirmation in report.confirmations {
            self.confirm(agent, &confirmation.service, confirmation.term);
        }
        self.wake.notify_one();
    }

    /// Returns this replica's encoded snapshot, and whether others should read it soon.
    pub(super) fn snapshot(&self) -> (Vec<u8>, bool) {
        let own = &self.state.lock().own;
        (own.encode_to_vec(), !own.switches.is_empty())
    }

    /// Takes the other replicas' snapshots.
    pub(super) fn learn(&self, others: &[(ReplicaId, UsageSnapshot)]) {
        let others = others.iter().map(|(replica, usage)| {
            let snapshot = v1::WriteRegionsSnapshot::decode(&usage.write_regions[..]);
            (replica.clone(), snapshot.unwrap_or_default())
        });
        let others = Vec::from_iter(others);
        let mut state = self.state.lock();
        if state.others != others {
            state.others = others;
            self.wake.notify_one();
        }
    }
}

/// Returns the write region of the POPs that prefer a service's regions in `order`. Returns `None`
/// if the service has no write region, or those POPs do not use it.
pub(crate) fn of_order(
    ctx: &DecisionContext,
    name: &ServiceName,
    service: &Service,
    order: &[RegionName],
) -> Option<RegionName> {
    let first = order.first().filter(|_| service.has_write_region())?;
    let published = ctx.write_regions.published();
    let decision = published.decisions.get(name.as_str());
    let region = match decision.and_then(|decision| decision.placement.as_ref()) {
        Some(placement) => placement.region_of(first.as_str()),
        None => service.primary.as_ref().unwrap_or(first).as_str(),
    };
    order.iter().find(|one| one.as_str() == region).cloned()
}

/// Returns whether a backend gets the writes of any POP.
pub(crate) fn is_write_region(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    backend: &BackendName,
) -> bool {
    let service = fleet.file.services.get_key_value(backend.service());
    let service = service.filter(|(_, service)| service.has_write_region());
    service.is_some_and(|(name, service)| {
        let orders = fleet.orders(name).into_iter();
        orders
            .filter_map(|order| of_order(ctx, name, service, &order))
            .any(|region| region.as_str() == backend.region())
    })
}

/// Returns whether writes may not go to their write `region` now, because a switch is running or
/// the region fails its role check.
pub(crate) fn are_held(
    ctx: &DecisionContext,
    name: &ServiceName,
    service: &Service,
    region: &RegionName,
) -> bool {
    let published = ctx.write_regions.published();
    let claims = published.claims.get(name.as_str());
    let lacks_role = claims.is_some_and(|claims| !claims.has(region.as_str()));
    service.has_write_region() && (lacks_role || running_switch(ctx, name.as_str()).is_some())
}

/// Returns the term of a service's running switch.
pub(crate) fn running_switch(ctx: &DecisionContext, service: &str) -> Option<u64> {
    let published = ctx.write_regions.published();
    let switch = published.decisions.get(service)?.running_switch();
    switch.map(v1::WriteSwitch::term)
}

fn with_write_region(fleet: &ActiveConfig) -> impl Iterator<Item = (&ServiceName, &Service)> {
    let services = fleet.file.services.iter();
    services.filter(|(_, service)| service.has_write_region())
}

fn service_of<'a>(
    fleet: &'a ActiveConfig,
    record: &v1::WriteRegion,
) -> Option<(&'a ServiceName, &'a Service)> {
    let found = fleet.file.services.get_key_value(record.service.as_str());
    found.filter(|(_, service)| service.has_write_region())
}
