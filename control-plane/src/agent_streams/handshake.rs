//! Handles the `Hello` message that opens an agent's stream. Validates the agent's names, keeps
//! agent IDs unique, and accepts the decisions that the agent brings.

pub(crate) mod rate_limit;

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use fleet_config::{Kind, features};
use fleet_rules::{AgentId, PopId, Version};
use futures_util::{Stream, TryStreamExt};
use identity::Holder;
use rampmeter_api::{
    convert::{WireError, decision, steering},
    v1::{self, connect_request::Message},
};
use tokio::sync::mpsc;
use tonic::Status;

use super::{
    StreamContext,
    grpc::{HeldDecisions, Inbound},
};
use crate::{
    auth::Known,
    decisions::DecisionContext,
    grpc_errors,
    recovery::adoption,
    state::{
        StateContext,
        agent_copies::gathering::AgentDecisions,
        config::ActiveConfig,
        sessions::{AgentIdentity, DeliveryStatus, Duplicate, SILENCE, Session, TrialGrant},
    },
};

/// The maximum length of a free-text field in a `Hello` (instance, version or address), in bytes.
const TEXT_LIMIT: usize = 200;

/// The timeout for the first message of a stream.
const HELLO_WITHIN: Duration = SILENCE;

/// The retry delay for an agent that was rejected because its ID is already in use. It gives other
/// replicas time to report that the previous user of the ID has disconnected.
const RETRY_DUPLICATE: Duration = Duration::from_secs(1);

/// How long another replica may still list an agent as connected after it has disconnected. That
/// replica takes one second to write its agent list to the store, and this replica one more to read
/// it. The value must stay below the 3 s that a connecting agent waits for `Welcome`.
const LISTED_FOR: Duration = Duration::from_millis(2200);

/// An agent's stream that passed the `Hello` checks.
pub(super) struct Accepted {
    pub(super) session: Arc<Session>,
    pub(super) granted: mpsc::Receiver<TrialGrant>,
    /// Whether the agent is reconnecting after an earlier session with a control plane. If so, it
    /// is sent no decisions until the decisions in its `Hello` have been checked.
    pub(super) returns: bool,
    /// The hash of the fleet file that the agent already has.
    pub(super) config_hash: u64,
    pub(super) reads_patches: bool,
}

/// Waits for the `Hello` that opens an agent's stream. Returns the `Hello` and the message that
/// enclosed it, which contains the agent's current decisions in encoded form.
pub(super) async fn receive(
    inbound: &mut (impl Stream<Item = Result<Inbound, Status>> + Unpin),
) -> Result<(v1::Hello, Inbound), Status> {
    let first = tokio::time::timeout(HELLO_WITHIN, inbound.try_next()).await;
    let Ok(first) = first else {
        let within = HELLO_WITHIN.as_secs();
        return Err(Status::deadline_exceeded(format!(
            "no Hello message was received within {within} s"
        )));
    };
    let Some(mut first) = first? else {
        let ended = "the stream ended before a Hello message was received";
        return Err(grpc_errors::invalid("message", ended));
    };
    match first.message.take() {
        Some(Message::Hello(hello)) => Ok((hello, first)),
        _ => {
            let first = "the first message of a stream must be hello";
            Err(grpc_errors::invalid("message", first))
        }
    }
}

/// Validates and registers an agent, or rejects it with a reason. `known` is the identity from the
/// connection's certificate.
pub(super) async fn accept(
    ctx: &Arc<StreamContext>,
    hello: v1::Hello,
    first: Inbound,
    known: Option<&Known>,
) -> Result<Accepted, Status> {
    let fleet = ctx.config();
    let identity = read_identity(&hello, fleet.as_deref())?;
    if let Some(known) = known {
        check_holder(&identity, &known.holder)?;
    }
    let backends = fleet.as_ref().map_or(0, |fleet| fleet.backends().count());
    let wait = ctx.hello_limit.admit(&identity.agent, backends)?;
    if !wait.is_zero() {
        tokio::time::sleep(wait).await;
    }
    wait_for_id(ctx.as_ref(), &identity, LISTED_FOR.saturating_sub(wait)).await?;
    let held = first.held()?;
    drop(first);
    let count = held.backends.len();
    let holds = !(held.backends.is_empty() && held.services.is_empty());
    let brought = brought(ctx.as_ref(), &identity, &hello.fleet, held);
    adoption::take(ctx.as_ref(), &identity.agent, brought).await;
    // The agent is registered next. Do not await between here and the start of its stream, because
    // cancelling the call at such an await would leave the agent registered forever.
    let reported = DeliveryStatus {
        config_revision: hello.config_revision,
        ..DeliveryStatus::default()
    };
    let joined = ctx
        .sessions
        .join(identity.clone(), reported, ctx.clock.now());
    let (session, granted) = joined.map_err(|other| duplicate(&identity, &other))?;
    // Check the agent's certificate again, because it may have been revoked after the call was
    // authorised. From now on, the agent is registered, so a revocation closes its session
    // directly.
    let counts = known.map_or(Ok(()), |known| {
        ctx.auth.access.still_counts(known, SystemTime::now())
    });
    if let Err(why) = counts {
        session.dismiss(&why);
    }
    tracing::info!(
        agent = %identity.agent, pop = %identity.pop, instance = %identity.instance,
        version = %identity.version, address = %identity.address, held = count,
        "an agent connected"
    );
    Ok(Accepted {
        session,
        granted,
        returns: holds || !hello.fleet.is_empty(),
        config_hash: hello.config_hash,
        reads_patches: hello.reads_patches,
    })
}

/// Waits while another replica lists an agent with the same ID. The entry may be left over from
/// before this agent restarted, in which case it disappears soon.
async fn wait_for_id(
    ctx: &StateContext,
    identity: &AgentIdentity,
    longest: Duration,
) -> Result<(), Status> {
    let started = tokio::time::Instant::now();
    while let Some(other) = ctx.peers.duplicate(&ctx.name, identity, ctx.clock.now()) {
        if started.elapsed() >= longest {
            return Err(duplicate(identity, &other));
        }
        tokio::time::sleep(LISTED_FOR / 20).await;
    }
    Ok(())
}

/// Checks that the agent's name and POP match its certificate, so that it cannot report as another
/// agent or POP.
fn check_holder(identity: &AgentIdentity, holder: &Holder) -> Result<(), Status> {
    let claimed = Holder::Agent {
        pop: identity.pop.clone(),
        agent: identity.agent.clone(),
    };
    if claimed == *holder {
        Ok(())
    } else {
        Err(Status::permission_denied(format!(
            "the agent claims to be {}, but its certificate was issued to {}",
            claimed.in_words(),
            holder.in_words()
        )))
    }
}

/// Truncates a claimed agent name for display, because an unvalidated name may have any length.
pub(super) fn shown(name: &str) -> String {
    name.chars().take(80).collect()
}

fn read_identity(hello: &v1::Hello, fleet: Option<&ActiveConfig>) -> Result<AgentIdentity, Status> {
    let name_error = |field: &'static str| {
        move |error: fleet_rules::ids::NameError| grpc_errors::invalid(field, error.to_string())
    };
    let agent = AgentId::new(&hello.agent).map_err(name_error("hello.agent"))?;
    let mut pop = PopId::new(&hello.pop).map_err(name_error("hello.pop"))?;
    if let Some(fleet) = fleet {
        pop = known_pop(&pop, fleet)?;
    }
    if hello.instance.is_empty() {
        return Err(grpc_errors::invalid(
            "hello.instance",
            "must be unique for each start of the agent",
        ));
    }
    if hello.fleet.contains(char::is_whitespace) {
        let error = "must be the fleet identity that a control plane sent";
        return Err(grpc_errors::invalid("hello.fleet", error));
    }
    text("hello.fleet", &hello.fleet)?;
    let version = text("hello.version", &hello.version)?;
    if Kind::of(&version).can().reads_fleet_file
        && features::level_of(&version) < features::OLDEST_LEVEL
    {
        let error = format!(
            "version {version} is no longer supported, because it could ignore access rules: upgrade this agent to 0.3.0 or later"
        );
        return Err(grpc_errors::invalid("hello.version", error));
    }
    Ok(AgentIdentity {
        agent,
        instance: text("hello.instance", &hello.instance)?,
        pop,
        version,
        address: text("hello.address", &hello.address)?,
    })
}

/// Looks up `pop` in the configuration, and returns the configuration's copy of the name. All
/// agents of a POP share that copy, which makes comparisons cheap.
fn known_pop(pop: &PopId, fleet: &ActiveConfig) -> Result<PopId, Status> {
    if let Some((known, _)) = fleet.file.pops.get_key_value(pop) {
        return Ok(known.clone());
    }
    let known = fleet.file.pops.keys().map(PopId::as_str);
    let message = format!(
        "POP {pop} is not in the configuration (revision {}); the POPs are {}",
        fleet.revision,
        grpc_errors::few(pop.as_str(), known)
    );
    Err(grpc_errors::invalid("hello.pop", message))
}

fn text(field: &'static str, value: &str) -> Result<String, Status> {
    if value.len() > TEXT_LIMIT || value.contains(fleet_rules::text::is_unprintable) {
        let allowed = format!("must have at most {TEXT_LIMIT} bytes and no control characters");
        return Err(grpc_errors::invalid(field, allowed));
    }
    Ok(value.to_owned())
}

fn duplicate(identity: &AgentIdentity, other: &Duplicate) -> Status {
    tracing::warn!(
        agent = %identity.agent, refused = %identity.address, serving = %other.address,
        "two agents use the same ID: rejecting the new one and keeping the connected one"
    );
    grpc_errors::already_exists(
        format!(
            "agent id {:?} is in use by another live agent at {:?} (instance {:?}): give each \
             agent a unique id",
            identity.agent.as_str(),
            other.address,
            other.instance
        ),
        RETRY_DUPLICATE,
    )
}

/// Decodes the decisions that a connecting agent sent in its `Hello`, skipping unreadable and
/// already known ones. The returned decisions are written to the store before the agent gets a
/// response.
fn brought(
    ctx: &DecisionContext,
    identity: &AgentIdentity,
    fleet: &str,
    held: HeldDecisions,
) -> AgentDecisions {
    let now = ctx.clock.now();
    let version = |wire: Option<v1::Version>| wire.map(Version::from).unwrap_or_default();
    let backend = |wire: v1::Decision| {
        let version = version(wire.version);
        let known = ctx.published.has(&wire.backend, version);
        let known = known || ctx.agent_copies.has_seen(&wire.backend, version);
        (known, decision::from_decision(&wire, now))
    };
    let service = |wire: v1::ServiceDecision| {
        let version = version(wire.version);
        let known = ctx.published.has_service(&wire.service, version);
        let known = known || ctx.agent_copies.has_seen(&wire.service, version);
        (known, steering::from_service_decision(&wire, now))
    };
    AgentDecisions {
        fleet: fleet.to_owned(),
        backends: news(ctx, identity, held.backends, backend),
        services: news(ctx, identity, held.services, service),
    }
}

/// Decodes the decisions that a connecting agent sent (`held`), and returns those that the control
/// plane does not have yet.
fn news<Wire: prost::Message + Default, Decision>(
    ctx: &StateContext,
    identity: &AgentIdentity,
    held: Vec<Bytes>,
    read: impl Fn(Wire) -> (bool, Result<Decision, WireError>),
) -> Vec<Decision> {
    // While this replica does not know its fleet's ID, do not skip already known decisions. In that
    // phase, the decisions of all agents are compared with each other to determine which ones to
    // restore.
    let compares = ctx.fleet_identity.borrow().is_none();
    let revision = ctx.config().map_or(0, |fleet| fleet.revision);
    let held = if compares {
        held
    } else {
        ctx.agent_copies.known.without(revision, held)
    };
    let unread = |error: &dyn fmt::Display| {
        tracing::warn!(agent = %identity.agent, %error, "cannot decode a saved decision that an agent sent when it connected");
    };
    let mut news = Vec::new();
    let mut known = Vec::new();
    for bytes in held {
        match Wire::decode(bytes.clone()).map(&read) {
            Ok((true, _)) if !compares => known.push(bytes),
            Ok((_, Ok(decision))) => news.push(decision),
            Ok((_, Err(error))) => unread(&error),
            Err(error) => unread(&error),
        }
    }
    ctx.agent_copies.known.add(revision, &known);
    news
}
