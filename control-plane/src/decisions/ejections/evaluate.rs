//! The loop that applies the ejection rule to each backend that has new faults or an ejection.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use fleet_config::{Kind, model::Service};
use fleet_rules::{
    BackendName, Timestamp,
    breaker::TrialCandidate,
    endpoints::{
        fleet::{Change, Inquiry},
        outliers::Peers,
    },
    traffic::{Subject, Table},
};
use rampmeter_api::v1::EventKind;

use super::{Decided, log::Log, words};
use crate::{
    decisions::DecisionContext,
    state::{events, peers::is_connected, shutdown::pause},
};

/// The least time between two evaluations of a backend. It grows with the number of remembered
/// faults, like the cost of an evaluation, up to `IDLE`.
const SPACING: Duration = Duration::from_millis(10);
const FOR_EACH_FAULT: Duration = Duration::from_micros(50);

/// How often a backend with a suspect or an ejection is evaluated although it has no new faults.
const WATCHFUL: Duration = Duration::from_millis(250);

/// How often the loop looks for ejections that it has taken over from another replica.
const IDLE: Duration = Duration::from_secs(1);

/// The time that agents need to answer a question, apart from their round trip. Answers that pass
/// through another replica need `VIA_REPLICA` more. The sum is at most `LONGEST_WAIT`.
const ANSWERED_WITHIN: Duration = Duration::from_millis(100);
const VIA_REPLICA: Duration = Duration::from_millis(200);
const LONGEST_WAIT: Duration = Duration::from_millis(600);

/// When a backend is evaluated next, and what this replica has asked its agents about it.
#[derive(Default)]
struct Watched {
    inquiry: Inquiry,
    due: Option<Timestamp>,
    earliest: Timestamp,
    log: Log,
}

impl Watched {
    fn evaluate_by(&mut self, at: Timestamp) {
        let at = at.max(self.earliest);
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }
}

/// Decides on the ejections of all backends until the process exits.
pub(crate) async fn run(ctx: Arc<DecisionContext>) {
    let ctx = ctx.as_ref();
    let mut all = BTreeMap::<BackendName, Watched>::new();
    loop {
        let now = ctx.clock.now();
        let fleet = ctx.config();
        let service = |name: &BackendName| Some(fleet.as_ref()?.backend(name)?.0);
        for name in ctx.traffic.take_changed() {
            all.entry(name).or_default().evaluate_by(now);
        }
        for name in ctx.ejections.confirm(|name| service(name).is_some(), now) {
            all.entry(name).or_default().evaluate_by(now + WATCHFUL);
        }
        all.retain(|name, one| {
            let is_used = one.due.is_some() || now < one.earliest || !one.inquiry.is_idle(now);
            (is_used || !one.log.is_idle(now)) && service(name).is_some()
        });
        for (name, watched) in &mut all {
            let mut news = watched.log.take_due(name, now);
            if watched.due.take_if(|due| *due <= now).is_some()
                && let Some(service) = service(name)
            {
                news.extend(evaluate(ctx, name, service, watched));
                tokio::task::yield_now().await;
            }
            if !news.is_empty() {
                let event = |(kind, summary)| events::of_backend(ctx, name, kind, summary);
                events::append(ctx, name.clone(), news.into_iter().map(event).collect()).await;
            }
        }
        let next = all.values().filter_map(|one| one.due).min();
        let wait = next.map_or(IDLE, |next| ctx.clock.now().until(next));
        if !pause(ctx, SPACING).await {
            return;
        }
        tokio::select! {
            biased;
            () = ctx.traffic.changed() => {}
            _ = pause(ctx, wait.saturating_sub(SPACING)) => {}
        }
    }
}

/// Evaluates one backend and publishes any change. Returns the events to record.
fn evaluate(
    ctx: &DecisionContext,
    name: &BackendName,
    service: &Service,
    watched: &mut Watched,
) -> Vec<(EventKind, String)> {
    let now = ctx.clock.now();
    let (before, leads) = {
        let state = ctx.ejections.state.lock();
        let before = state.backends.get(name).cloned();
        (before.unwrap_or_default(), now >= state.follows_until)
    };
    let mut decided = before.clone();
    let mut apply = |table: &Table| {
        let members = before.ejections.members(table, now);
        let seen = ctx.snapshots.get(name);
        let peers = Peers {
            table,
            members: &members,
            settings: &service.ejection,
            has_affinity: service.affinity.is_some(),
            admission: (seen.as_ref().and_then(|seen| seen.breaker.throttle))
                .map_or(1.0, |throttle| throttle.admission),
            in_flight: seen.map_or(0, |seen| seen.figures.in_flight),
            now,
        };
        let is_answered = watched.inquiry.is_answered(now);
        inquire(ctx, name, &before, &peers, watched);
        if leads {
            decide(ctx, name, &mut decided, &peers, is_answered)
        } else {
            Vec::new()
        }
    };
    let changes = ctx.traffic.read(name, &mut apply);
    let changes = changes.unwrap_or_else(|| apply(&Table::default()));
    if decided == before {
        return Vec::new();
    }
    let news = changes.into_iter().filter_map(|(key, change)| {
        let one = decided.ejections.endpoints.get(&key)?;
        let (kind, summary) = words::event(name, decided.address(key), one, change);
        tracing::info!(backend = %name, kind = kind.as_str_name(), "{summary}");
        let is_single = watched.log.admits(kind, decided.address(key), now);
        is_single.then_some((kind, summary))
    });
    let news = news.collect();
    decided.changed = now.max(before.changed + Duration::from_millis(1));
    let all = &ctx.ejections;
    all.publish(&mut all.state.lock(), name.clone(), decided, now);
    ctx.shared_resources.hurry();
    news
}

/// Asks this replica's agents for their successes if there is a suspect, and schedules the next
/// evaluation.
fn inquire(
    ctx: &DecisionContext,
    name: &BackendName,
    decided: &Decided,
    peers: &Peers<'_>,
    watched: &mut Watched,
) {
    let now = peers.now;
    let suspects = decided.ejections.suspects(peers);
    let wait = || {
        let sessions = ctx.sessions.connected();
        let round_trip = sessions.iter().map(|session| session.round_trip()).max();
        let via_replica = VIA_REPLICA * u32::from(ctx.peers.has_others(&ctx.name));
        LONGEST_WAIT.min(ANSWERED_WITHIN + round_trip.unwrap_or_default() + via_replica)
    };
    // A backend's only endpoint is asked about once, to learn whether it has siblings.
    let may_ask = peers.table.endpoints().nth(1).is_some() || watched.inquiry.is_idle(now);
    if may_ask && watched.inquiry.ask(&suspects, wait, now) {
        ctx.ejections.ask(name, now);
    }
    let records = peers.table.endpoints().flat_map(|(_, entry)| entry.pops());
    let faults: usize = records.map(|(_, record)| record.faults().len()).sum();
    watched.earliest = now + IDLE.min(SPACING + FOR_EACH_FAULT * faults as u32);
    if let Some(answered) = watched.inquiry.answered_at(now) {
        watched.earliest = answered;
        watched.evaluate_by(answered);
    } else if may_ask && watched.inquiry.is_open(&suspects, now) {
        watched.evaluate_by(now + WATCHFUL);
    }
}

fn decide(
    ctx: &DecisionContext,
    name: &BackendName,
    decided: &mut Decided,
    peers: &Peers<'_>,
    is_answered: bool,
) -> Vec<(u64, Change)> {
    let address = |key| peers.table.get(Subject::Endpoint(key))?.address();
    let is_one_server = |key| address(key).is_some_and(|at| is_one_server(ctx, at));
    let mut changes = Vec::new();
    if is_answered {
        changes = decided.ejections.judge(peers, &is_one_server);
    }
    changes.extend(decided.ejections.test(peers, &|| candidates(ctx, name)));
    let endpoints = &decided.ejections.endpoints;
    decided
        .addresses
        .retain(|key, _| endpoints.contains_key(key));
    for key in endpoints.keys() {
        let text = || address(*key).map(|at| at.to_string()).unwrap_or_default();
        decided.addresses.entry(*key).or_insert_with(text);
    }
    changes
}

/// Returns the agents that could send a trial request: all of this replica's that have traffic, and
/// the busiest of the others.
fn candidates(ctx: &DecisionContext, name: &BackendName) -> Vec<TrialCandidate> {
    let mut all = ctx.statistics.candidates(name, ctx.clock.now());
    if let Some(seen) = ctx.snapshots.get(name) {
        all.extend(seen.figures.candidates.iter().cloned());
    }
    let known = ctx.peers.agents().into_iter().map(|(_, agent)| agent);
    let unable = known.filter(|agent| !Kind::of(&agent.version).can().reads_fleet_file);
    let unable = BTreeSet::from_iter(unable.map(|agent| agent.agent));
    all.retain(|one| !unable.contains(&one.agent));
    all
}

/// Returns whether `address` means the same server to every agent.
pub(super) fn is_one_server(ctx: &DecisionContext, address: SocketAddr) -> bool {
    !address.ip().to_canonical().is_loopback() || is_one_machine(ctx)
}

/// Returns whether all agents run on one machine, so that a loopback address means one server.
fn is_one_machine(ctx: &DecisionContext) -> bool {
    let everywhere = ctx.peers.agents().into_iter().map(|(_, agent)| agent);
    let everywhere = everywhere
        .filter(is_connected)
        .map(|one| (one.agent, one.address));
    let here = ctx.sessions.connected().into_iter();
    let here = here.map(|one| (one.who.agent.clone(), one.who.address.clone()));
    let addresses = BTreeMap::from_iter(everywhere.chain(here)).into_values();
    fit_one_machine(&Vec::from_iter(
        addresses.filter_map(|one| one.parse().ok()),
    ))
}

/// Returns whether agents that listen on these addresses appear to share a machine. They do not if
/// two have the same address, or different IP addresses that other machines can reach.
pub(super) fn fit_one_machine(addresses: &[SocketAddr]) -> bool {
    let ips = addresses.iter().map(SocketAddr::ip);
    let own_ips = BTreeSet::from_iter(ips.filter(|ip| !ip.is_loopback() && !ip.is_unspecified()));
    own_ips.len() <= 1 && BTreeSet::from_iter(addresses).len() == addresses.len()
}
