//! Adds response headers that tell operators when a replica does not speak for the whole fleet, or
//! could lose a change.

use std::{sync::Arc, time::Duration};

use rampmeter_api::{REACHED_HEADER, WARNING_HEADER};
use tokio::time::{Instant, sleep};
use tonic::codegen::http::{HeaderMap, HeaderValue};

use crate::{
    auth::rules,
    decisions::DecisionContext,
    recovery::{RecoveryContext, backup::receipts},
    state::{StateContext, isolation, sessions::Session, stores},
};

/// The methods whose effect agents acknowledge.
const COMMANDS: [&str; 6] = [
    "ApprovePlan",
    "ClearDrain",
    "ClearOverride",
    "DrainMovableServices",
    "DrainRegion",
    "OverrideBackend",
];
/// How long a command at an isolated replica waits for acknowledgements, and how often it checks.
const ACKNOWLEDGED_WITHIN: Duration = Duration::from_secs(2);
const CHECK_EVERY: Duration = Duration::from_millis(20);
/// The maximum number of agents in one list, which keeps the header small.
const NAMED: usize = 20;

const NO_BACKUP: &str = "no agent has a backup of this change yet, so a restart of the control plane \
     would lose it; a Redis as --store prevents that";

/// The kind of call that a response belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Call {
    /// A change whose effect agents acknowledge.
    Command,
    /// Any other change of the fleet's decisions or configuration.
    Change,
    /// A call about tokens or revocations, which the `--pki` directory keeps too.
    Credentials,
    Other,
}

impl Call {
    /// Returns `None` for agents' calls and unauthenticated calls, which get no notices.
    pub(super) fn of(path: &str) -> Option<Self> {
        let (service, method) = path.rsplit_once('/').filter(|_| rules::needs_role(path))?;
        Some(if COMMANDS.contains(&method) {
            Self::Command
        } else if rules::is_for_viewers(path) {
            Self::Other
        } else if ["IdentityService", "TokenService", "RevocationService"]
            .iter()
            .any(|name| service.ends_with(name))
        {
            Self::Credentials
        } else {
            Self::Change
        })
    }
}

/// Returns the reasons why this replica's view may not cover the whole fleet.
pub(super) fn warnings(ctx: &StateContext) -> Vec<String> {
    isolation::warning(ctx)
        .into_iter()
        .chain(stores::warning(ctx))
        .collect()
}

pub(super) async fn add(ctx: &RecoveryContext, call: Call, headers: &mut HeaderMap) {
    // Only a failed call has its status in the headers.
    let has_changed = call != Call::Other && !headers.contains_key("grpc-status");
    if has_changed && call == Call::Command && isolation::is_isolated(ctx) {
        append(headers, REACHED_HEADER, &reached(ctx).await);
    }
    if has_changed
        && &ctx.store_name == "memory"
        && !receipts::secure(ctx).await
        && call != Call::Credentials
    {
        append(headers, WARNING_HEADER, NO_BACKUP);
    }
    for warning in warnings(ctx) {
        append(headers, WARNING_HEADER, &warning);
    }
}

fn append(headers: &mut HeaderMap, name: &'static str, text: &str) {
    if let Ok(value) = HeaderValue::from_str(&text.replace(|c: char| !c.is_ascii(), "?")) {
        headers.append(name, value);
    }
}

/// Waits for the agents to acknowledge the current decisions, and describes which ones did.
async fn reached(ctx: &DecisionContext) -> String {
    let sequence = ctx.published.urgent_sequence();
    let has_applied = |session: &Arc<Session>| session.told().acknowledged >= sequence;
    let sessions = ctx.sessions.connected();
    let start = Instant::now();
    while !sessions.iter().all(has_applied) && start.elapsed() < ACKNOWLEDGED_WITHIN {
        sleep(CHECK_EVERY).await;
    }
    let (applied, silent): (Vec<_>, Vec<_>) = sessions.into_iter().partition(has_applied);
    let mut text = format!("agents that have applied this change: {}", names(&applied));
    if !silent.is_empty() {
        text += &format!("; agents that have not confirmed it: {}", names(&silent));
    }
    text + "; agents of other replicas get it when the store returns"
}

fn names(sessions: &[Arc<Session>]) -> String {
    let named = sessions
        .iter()
        .take(NAMED)
        .map(|one| one.who.agent.as_str());
    let named = Vec::from_iter(named).join(", ");
    match sessions.len() {
        0 => "none".to_owned(),
        1..=NAMED => named,
        all => format!("{named} and {} more", all - NAMED),
    }
}
