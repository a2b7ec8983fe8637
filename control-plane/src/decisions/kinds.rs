//! Moves failing kinds of request to other regions for the whole fleet.
//!
//! Every replica receives all agents' samples, so each applies [the rule](fleet_rules::kinds) and
//! tells its own agents. A replica that has missed a change adopts it from the [journal](super::learned).

mod moved;
mod suspects;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use fleet_rules::{
    BackendName, Timestamp,
    kinds::fleet::{Change, Context, Kinds, Move},
    policy::Mode,
    report_requests::pace,
};
use rampmeter_api::{convert::duration, v1};

pub(crate) use self::moved::MovedKinds;
use self::{moved::Moves, suspects::Suspects};
use crate::{
    aggregation::traffic::traced::Traced,
    decisions::{DecisionContext, learned::SAVED_WITHIN},
    state::{config::ActiveConfig, events, shutdown::pause},
};

/// The interval between two evaluations.
const EVERY: Duration = Duration::from_millis(100);

/// The time that an outcome needs from an agent to every replica, besides its wait for a report.
const UNDER_WAY: Duration = Duration::from_millis(200);

/// Replicas that read the same outcomes make the same change within this time.
const SAME_WITHIN: Duration = Duration::from_secs(1);

/// The interval at which unchanged moves are sent again, and how long they apply without that.
const REPEATED_EVERY: Duration = Duration::from_secs(10);
const VALID_FOR: Duration = Duration::from_secs(30);

/// The state of the backends that have recent failures or moved kinds.
#[derive(Debug, Default)]
struct Backends {
    known: BTreeMap<BackendName, Known>,
    /// The highest number of a session that has been sent the current moves.
    newest_session: Option<u64>,
}

#[derive(Debug, Default)]
struct Known {
    kinds: Kinds,
    /// The moves that agents were last sent, or `None` if they were not asked for a sample.
    sent: Option<Vec<Move>>,
    sent_at: Timestamp,
    /// When a kind last moved, returned or was tested.
    changed: Timestamp,
}

/// Evaluates the agents' samples and sends the decisions, until the process shuts down.
pub(crate) async fn run(ctx: Arc<DecisionContext>) {
    let ctx = ctx.as_ref();
    let mut backends = Backends::default();
    let mut suspects = Suspects::default();
    while pause(ctx, EVERY).await {
        let Some(fleet) = ctx.config() else { continue };
        let traced = ctx.traffic.take_traced();
        let suspected = suspects.take_new(&traced, ctx.clock.now());
        backends.adopt(ctx.moved_kinds.take_restored(), ctx.clock.now());
        let changes = backends.decide(ctx, &fleet, traced);
        backends.tell(ctx);
        let sent = backends.known.iter().filter_map(|(name, known)| {
            let (list, changed) = (known.sent.clone()?, known.changed);
            Some((name.clone(), Moves { list, changed }))
        });
        ctx.moved_kinds.show(sent.collect());
        for (name, change) in changes {
            let summary = describe(&fleet, &name, &change);
            tracing::info!(backend = %name, "{summary}");
            if ctx.ejections.leads(ctx.clock.now()) {
                // Released clients know no better kind for traffic that changes its region.
                let event = events::of_backend(ctx, &name, v1::EventKind::PlanChanged, summary);
                events::append(ctx, name, vec![event]).await;
            }
        }
        suspects::record(ctx, &fleet, suspected).await;
    }
}

impl Backends {
    /// Adopts the saved moves wherever this one has missed a change, or has judged differently.
    fn adopt(&mut self, restored: BTreeMap<BackendName, Moves>, now: Timestamp) {
        for (name, copy) in restored {
            let known = self.known.entry(name).or_default();
            let kinds = |moves: &[Move]| BTreeSet::from_iter(moves.iter().map(|one| one.kind));
            // A test changes both lists at the same time, so their ages cannot show an earlier difference.
            let differs = copy.changed + SAME_WITHIN >= known.changed
                && now.since(known.changed) > SAVED_WITHIN
                && kinds(&copy.list) != kinds(known.kinds.moves());
            if differs || copy.changed > known.changed + SAME_WITHIN {
                known.kinds.adopt(copy.list, now);
                known.changed = copy.changed;
            }
        }
    }

    fn decide(
        &mut self,
        ctx: &DecisionContext,
        fleet: &ActiveConfig,
        mut traced: BTreeMap<BackendName, Traced>,
    ) -> Vec<(BackendName, Change)> {
        for name in traced.keys() {
            self.known.entry(name.clone()).or_default();
        }
        self.known.retain(|name, _| fleet.backend(name).is_some());
        if self.known.is_empty() {
            return Vec::new();
        }
        let moved = self.known.iter().flat_map(|(name, known)| {
            known
                .kinds
                .moves()
                .iter()
                .map(|one| (name.clone(), one.kind))
        });
        let moved = Vec::from_iter(moved);
        for (name, _) in &moved {
            for sibling in fleet.file.service(name.service()).backends.values() {
                self.known.entry(sibling.name.clone()).or_default();
            }
        }
        let agents = agents(ctx);
        let mut changes = Vec::new();
        for (name, known) in &mut self.known {
            let service = fleet.file.service(name.service());
            if service.backends.len() < 2
                || service.interchangeable.reads_follow_writes()
                || service.breaker.mode != Mode::Enforce
            {
                known.kinds = Kinds::default();
                continue;
            }
            let siblings = moved
                .iter()
                .filter(|(other, _)| other != name && other.service() == name.service());
            let context = Context {
                policy: &service.breaker,
                elsewhere: &Vec::from_iter(siblings.map(|(_, kind)| *kind)),
                agents,
                delay: pace::hot_reports(ctx.sessions.count()) + UNDER_WAY,
                now: ctx.clock.now(),
            };
            let news = traced.remove(name).unwrap_or_default();
            let before = known.kinds.moves().to_vec();
            let changed = known.kinds.update(news.failures, &news.outcomes, &context);
            if known.kinds.moves() != before {
                known.changed = context.now;
            }
            changes.extend(changed.into_iter().map(|change| (name.clone(), change)));
        }
        changes
    }

    /// Sends the moves that have changed or are due again to all agents, and the others to the agents
    /// that have just connected.
    fn tell(&mut self, ctx: &DecisionContext) {
        let now = ctx.clock.now();
        let mut sessions = None;
        for (name, known) in &mut self.known {
            let moves = known
                .kinds
                .is_traced()
                .then(|| known.kinds.moves().to_vec());
            if moves.is_none() && known.sent.is_none() {
                continue;
            }
            let is_due = moves != known.sent || now.since(known.sent_at) >= REPEATED_EVERY;
            if is_due {
                (known.sent, known.sent_at) = (moves, now);
            }
            let mut message = None;
            for session in sessions.get_or_insert_with(|| ctx.sessions.connected()) {
                if is_due || Some(session.number) > self.newest_session {
                    let message =
                        message.get_or_insert_with(|| wire(name, &known.kinds, agents(ctx), now));
                    session.allowances.put_moved_kinds(message.clone());
                }
            }
        }
        let numbers = sessions.iter().flatten().map(|session| session.number);
        self.newest_session = self.newest_session.max(numbers.max());
        self.known.retain(|_, known| !known.kinds.is_idle());
    }
}

fn agents(ctx: &DecisionContext) -> u32 {
    let everywhere: u32 = ctx.peers.population().values().sum();
    everywhere.max(ctx.sessions.count() as u32)
}

fn wire(name: &BackendName, kinds: &Kinds, agents: u32, now: Timestamp) -> v1::MovedKinds {
    let mut message = v1::MovedKinds {
        backend: name.to_string(),
        valid_for: kinds.is_traced().then(|| duration(VALID_FOR)),
        agents,
        ..Default::default()
    };
    for one in kinds.moves() {
        let kind = v1::MovedKind {
            kind: one.kind,
            test_in: Some(duration(one.test_at.since(now))),
            test: one.test_at.as_millis(),
        };
        message.kinds.push(kind);
    }
    message
}

fn describe(fleet: &ActiveConfig, name: &BackendName, change: &Change) -> String {
    let (kind, group) = match change {
        Change::Moved(failing) => (failing.kind, failing.group),
        Change::Served(moved) | Change::Unused(moved) => (moved.kind, moved.group),
    };
    let mut requests = fleet
        .requests_in(group)
        .unwrap_or_else(|| "requests".to_owned());
    if kind != u64::from(group) {
        // The whole hash would let a reader test guesses for the URL.
        requests = format!("{requests} for one URL (hash {:04x})", kind >> 48);
    }
    match change {
        Change::Moved(failing) => format!(
            "{requests} go to other regions first: {} of {} failed at {name}",
            failing.failures, failing.requests
        ),
        Change::Served(_) => format!("{requests} return to {name}, which served a test request"),
        Change::Unused(_) => format!("{requests} return to {name}, because none came to test it"),
    }
}
