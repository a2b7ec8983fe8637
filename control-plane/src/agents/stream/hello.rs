//! Lets agents in: checks their names, keeps ids unique, and takes the decisions that they hold.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use breaker_core::{AgentId, PopId, Version};
use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use identity::Holder;
use rampmeter_api::{
    convert::{WireError, decision, steering},
    v1::{self, connect_request::Message},
};
use tokio::sync::mpsc;
use tonic::Status;

use crate::{
    access::Known,
    agents::{
        Duplicate, Grant, Identity, SILENCE, Session, Told, adoption,
        adoption::gathering::Brought,
        wire::{HeldDecisions, Inbound},
    },
    config::Fleet,
    plane::Plane,
    status,
};

/// Longest free text of a hello: instance, version, address.
const TEXT_LIMIT: usize = 200;

/// How long the first message may take.
const HELLO_WITHIN: Duration = SILENCE;

/// When to try again with an id in use: by then other replicas have reported agents that left.
const RETRY_DUPLICATE: Duration = Duration::from_secs(1);

/// How long another replica's list may still have an agent that has left: a second to write it, and one
/// to read it. Agents wait 3 s for Welcome.
const LISTED_FOR: Duration = Duration::from_millis(2200);

/// A stream that was let in.
pub(super) struct Accepted {
    pub(super) session: Arc<Session>,
    pub(super) granted: mpsc::Receiver<Grant>,
    /// It reconnects, and gets no decisions before those that it holds were checked.
    pub(super) returns: bool,
    /// Hash of the fleet file that it holds.
    pub(super) config_hash: u64,
}

/// Waits for the hello. Its decisions are still in the message that comes with it.
pub(super) async fn receive(
    inbound: &mut (impl Stream<Item = Result<Inbound, Status>> + Unpin),
) -> Result<(v1::Hello, Inbound), Status> {
    let first = tokio::time::timeout(HELLO_WITHIN, inbound.try_next()).await;
    let Ok(first) = first else {
        let within = HELLO_WITHIN.as_secs();
        return Err(Status::deadline_exceeded(format!(
            "no hello came within {within} s"
        )));
    };
    let Some(mut first) = first? else {
        let ended = "the stream ended before its hello";
        return Err(status::invalid("message", ended));
    };
    match first.message.take() {
        Some(Message::Hello(hello)) => Ok((hello, first)),
        _ => {
            let first = "the first message of a stream must be hello";
            Err(status::invalid("message", first))
        }
    }
}

/// Lets an agent in, or refuses it with a reason. `known` is from the connection's certificate.
pub(super) async fn accept(
    plane: &Arc<Plane>,
    hello: v1::Hello,
    first: Inbound,
    known: Option<&Known>,
) -> Result<Accepted, Status> {
    let fleet = plane.fleet();
    let identity = read_identity(&hello, fleet.as_deref())?;
    if let Some(known) = known {
        check_holder(&identity, &known.holder)?;
    }
    let backends = fleet
        .as_ref()
        .map_or(0, |fleet| fleet.config.backends().count());
    let wait = plane.hellos.admit(&identity.agent, backends)?;
    if !wait.is_zero() {
        tokio::time::sleep(wait).await;
    }
    wait_for_id(plane, &identity, LISTED_FOR.saturating_sub(wait)).await?;
    let held = first.held()?;
    drop(first);
    let count = held.backends.len();
    let holds = !(held.backends.is_empty() && held.services.is_empty());
    let brought = brought(plane, &identity, &hello.fleet, held);
    adoption::take(plane, &identity.agent, brought).await;
    // Nothing is awaited from here until the stream runs: a caller that gives up
    // would leave an agent behind that never leaves.
    let reported = Told {
        config_revision: hello.config_revision,
        ..Told::default()
    };
    let joined = plane
        .agents
        .join(identity.clone(), reported, plane.clock.now());
    let (session, granted) = joined.map_err(|other| duplicate(&identity, &other))?;
    // It may have been revoked since its call came; from now on that ends its session.
    let counts = known.map_or(Ok(()), |known| {
        plane.access.still_counts(known, SystemTime::now())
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
    })
}

/// Waits while another replica lists the id: that may be this agent's process before a restart.
async fn wait_for_id(plane: &Plane, identity: &Identity, longest: Duration) -> Result<(), Status> {
    let started = tokio::time::Instant::now();
    while let Some(other) = plane
        .peers
        .duplicate(&plane.name, identity, plane.clock.now())
    {
        if started.elapsed() >= longest {
            return Err(duplicate(identity, &other));
        }
        tokio::time::sleep(LISTED_FOR / 20).await;
    }
    Ok(())
}

/// An agent's certificate decides its name and its POP: it cannot pass for another vantage.
fn check_holder(identity: &Identity, holder: &Holder) -> Result<(), Status> {
    let claimed = Holder::Agent {
        pop: identity.pop.clone(),
        agent: identity.agent.clone(),
    };
    match claimed == *holder {
        true => Ok(()),
        false => Err(Status::permission_denied(format!(
            "the agent says that it is {}, but its certificate is of {}",
            claimed.in_words(),
            holder.in_words()
        ))),
    }
}

/// A name that an agent claims may have any length.
pub(super) fn shown(name: &str) -> String {
    name.chars().take(80).collect()
}

fn read_identity(hello: &v1::Hello, fleet: Option<&Fleet>) -> Result<Identity, Status> {
    let name_error = |field: &'static str| {
        move |error: breaker_core::ids::NameError| status::invalid(field, error.to_string())
    };
    let agent = AgentId::new(&hello.agent).map_err(name_error("hello.agent"))?;
    let mut pop = PopId::new(&hello.pop).map_err(name_error("hello.pop"))?;
    if let Some(fleet) = fleet {
        pop = known_pop(&pop, fleet)?;
    }
    if hello.instance.is_empty() {
        return Err(status::invalid(
            "hello.instance",
            "must be unique for each start of the agent",
        ));
    }
    if hello.fleet.contains(char::is_whitespace) {
        let error = "must be the identity that a control plane told";
        return Err(status::invalid("hello.fleet", error));
    }
    text("hello.fleet", &hello.fleet)?;
    Ok(Identity {
        agent,
        instance: text("hello.instance", &hello.instance)?,
        pop,
        version: text("hello.version", &hello.version)?,
        address: text("hello.address", &hello.address)?,
    })
}

/// The configuration's own copy of the name: all agents of a POP share it, so comparing is cheap.
fn known_pop(pop: &PopId, fleet: &Fleet) -> Result<PopId, Status> {
    if let Some((known, _)) = fleet.config.pops.get_key_value(pop) {
        return Ok(known.clone());
    }
    let known = fleet.config.pops.keys().map(PopId::as_str);
    let message = format!(
        "POP {pop} is not in the configuration (revision {}): known are {}",
        fleet.revision,
        status::few(pop.as_str(), known)
    );
    Err(status::invalid("hello.pop", message))
}

fn text(field: &'static str, value: &str) -> Result<String, Status> {
    if value.len() > TEXT_LIMIT || value.contains(breaker_core::text::is_unprintable) {
        let allowed = format!("must have at most {TEXT_LIMIT} bytes and no control characters");
        return Err(status::invalid(field, allowed));
    }
    Ok(value.to_owned())
}

fn duplicate(identity: &Identity, other: &Duplicate) -> Status {
    tracing::warn!(
        agent = %identity.agent, refused = %identity.address, serving = %other.address,
        "two agents use one id: the one that is connected keeps it"
    );
    status::already_exists(
        format!(
            "agent id {:?} is in use by another live agent at {:?} (instance {:?}): \
             give each agent an id of its own",
            identity.agent.as_str(),
            other.address,
            other.instance
        ),
        RETRY_DUPLICATE,
    )
}

/// The decisions that the agent holds, as far as they can be read and are news. They go to the
/// store before the agent is answered.
fn brought(plane: &Plane, identity: &Identity, fleet: &str, held: HeldDecisions) -> Brought {
    let now = plane.clock.now();
    let version = |wire: Option<v1::Version>| wire.map(Version::from).unwrap_or_default();
    let backend = |wire: v1::Decision| {
        let version = version(wire.version);
        let known = plane.table.has(&wire.backend, version);
        let known = known || plane.held.has_seen(&wire.backend, version);
        (known, decision::from_decision(&wire, now))
    };
    let service = |wire: v1::ServiceDecision| {
        let version = version(wire.version);
        let known = plane.table.has_service(&wire.service, version);
        let known = known || plane.held.has_seen(&wire.service, version);
        (known, steering::from_service_decision(&wire, now))
    };
    Brought {
        fleet: fleet.to_owned(),
        backends: news(plane, identity, held.backends, backend),
        services: news(plane, identity, held.services, service),
    }
}

/// Of these encoded decisions those that are not known yet.
fn news<Wire: prost::Message + Default, Decision>(
    plane: &Plane,
    identity: &Identity,
    held: Vec<Bytes>,
    read: impl Fn(Wire) -> (bool, Result<Decision, WireError>),
) -> Vec<Decision> {
    // Until the fleet is known, its agents are compared with each other.
    let compares = plane.identity.borrow().is_none();
    let revision = plane.fleet().map_or(0, |fleet| fleet.revision);
    let held = match compares {
        true => held,
        false => plane.held.known.without(revision, held),
    };
    let unread = |error: &dyn fmt::Display| {
        tracing::warn!(agent = %identity.agent, %error, "a held decision cannot be read");
    };
    let (mut news, mut known) = (Vec::new(), Vec::new());
    for bytes in held {
        match Wire::decode(bytes.clone()).map(&read) {
            Ok((true, _)) if !compares => known.push(bytes),
            Ok((_, Ok(decision))) => news.push(decision),
            Ok((_, Err(error))) => unread(&error),
            Err(error) => unread(&error),
        }
    }
    plane.held.known.add(revision, &known);
    news
}
