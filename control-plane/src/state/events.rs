//! Builds the events that operators see in the event log. Each event includes the evidence for what
//! happened, so that a decision can be understood afterwards.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleet_config::secrets;
use fleet_rules::{
    BackendName, Breaker, Steering, Version,
    breaker::{BreakerEvent, Override, TrialOutcome},
    evidence::Suspect,
    ids::ServiceName,
    steering::SteeringEvent,
};
use parking_lot::Mutex;
use prost::Message;
use rampmeter_api::{
    convert::event::{self, Stamp, steering::steered},
    v1,
};

use super::isolation;
use super::{StateContext, store_calls};
use crate::store::Store;
use crate::store::{About, AgentPresence, EventPage, EventQuery, StoreError};

/// The maximum length of an event summary, in bytes. Without a limit, a rejected fleet file could
/// list a thousand errors.
const SUMMARY_LIMIT: usize = 4000;

/// The person or program that requested a change, and the reason they gave.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Caller {
    /// The requester's name, taken from their token or certificate. Without either, this is the
    /// name they supplied.
    pub actor: String,
    /// The reason that the requester gave for the change.
    pub reason: String,
    /// The network address that the request came from.
    pub address: String,
    /// Whether the operator confirmed, with `--break-glass`, a change that turns a service off.
    pub broke_glass: bool,
    /// Whether `actor` was authenticated rather than merely supplied by the requester.
    pub is_verified: bool,
}

impl Caller {
    /// Records in `event` who requested the change, from which address, and for what reason.
    pub(crate) fn sign(&self, event: &mut v1::Event) {
        if !self.actor.is_empty() {
            event.actor.clone_from(&self.actor);
        }
        event.actor_address.clone_from(&self.address);
        event.actor_reason.clone_from(&self.reason);
        event.actor_verified = self.is_verified;
    }

    /// Appends the requester's name and reason to the event's summary text.
    fn explain(&self, event: &mut v1::Event) {
        let Self { actor, reason, .. } = self;
        event.summary.push_str(&format!(", by {actor}: {reason}"));
    }
}

/// Creates an anonymous `Caller` from a network address.
impl From<&str> for Caller {
    fn from(address: &str) -> Self {
        Self {
            address: address.to_owned(),
            ..Self::default()
        }
    }
}

impl From<&Caller> for Caller {
    fn from(caller: &Caller) -> Self {
        caller.clone()
    }
}

/// Builds an event about the configuration, truncating the summary if it is too long.
pub(crate) fn of_config(
    ctx: &StateContext,
    kind: v1::EventKind,
    summary: String,
    source: &str,
) -> v1::Event {
    let mut summary = summary;
    if summary.len() > SUMMARY_LIMIT {
        let end = (0..=SUMMARY_LIMIT)
            .rev()
            .find(|at| summary.is_char_boundary(*at));
        summary.truncate(end.unwrap_or(0));
        summary.push('…');
    }
    v1::Event {
        actor: source.to_owned(),
        ..stamp(ctx, None, None).event(kind, summary)
    }
}

/// Builds the encoded event which reports that the store has lost or changed its data, and has
/// therefore started a new history (epoch).
pub(crate) fn of_epoch(ctx: &StateContext, epoch: u64) -> Bytes {
    let summary = format!(
        "the store lost or changed its data, so a new history (epoch {epoch}) started; the \
         decisions held by replicas and agents were written to the store again"
    );
    let event = stamp(ctx, None, None).event(v1::EventKind::EpochStarted, summary);
    Bytes::from(event.encode_to_vec())
}

/// Builds the events for one change to a backend's breaker. Returns two values: all the encoded
/// events, and the last of them that is a fleet-wide state transition, which is kept in the
/// backend's record.
pub(crate) fn of_step(
    ctx: &StateContext,
    name: &BackendName,
    next: &Breaker,
    happenings: &[BreakerEvent],
    caller: Option<&Caller>,
) -> (Vec<Bytes>, Option<Bytes>) {
    let mut transition = None;
    let encoded = happenings.iter().map(|happening| {
        let stamp = stamp(ctx, Some(name), Some(next.version));
        let mut event = event::event(happening, stamp);
        if let Some(caller) = caller {
            match happening {
                BreakerEvent::OverrideEnded(_, false) => caller.explain(&mut event),
                BreakerEvent::OverrideSet(_) if caller.broke_glass => {
                    let text = " (break-glass: no other region is accepting requests)";
                    event.summary.push_str(text);
                }
                _ => {}
            }
            caller.sign(&mut event);
        }
        let bytes = Bytes::from(event.encode_to_vec());
        if matches!(happening, BreakerEvent::Transition { pop: None, .. }) {
            transition = Some(bytes.clone());
        }
        bytes
    });
    let encoded = encoded.collect();
    (encoded, transition)
}

/// Builds the encoded events for one change to a service's failover plan, drains or drill.
/// [`of_step`] does the same for a backend's breaker.
pub(crate) fn of_steering(
    ctx: &StateContext,
    name: &ServiceName,
    next: &Steering,
    happenings: &[SteeringEvent],
    caller: Option<&Caller>,
) -> Vec<Bytes> {
    let encoded = happenings.iter().map(|happening| {
        let stamp = stamp(ctx, None, Some(next.version));
        let mut event = steered(name, happening, stamp);
        // A drain that expired was not ended by anyone, so its event has no actor.
        if let Some(caller) =
            caller.filter(|_| !matches!(happening, SteeringEvent::DrainEnded(.., true)))
        {
            if let SteeringEvent::DrainEnded(..)
            | SteeringEvent::PlanApproved(_)
            | SteeringEvent::DrillEnded(_) = happening
            {
                caller.explain(&mut event);
            }
            caller.sign(&mut event);
        }
        Bytes::from(event.encode_to_vec())
    });
    encoded.collect()
}

/// Logs one line for each change to a service's failover plan, drains or drill. [`tell`] does the
/// same for a backend's breaker.
pub(crate) fn tell_steering(
    ctx: &StateContext,
    name: &ServiceName,
    version: Version,
    happenings: &[SteeringEvent],
) {
    for happening in happenings {
        let wide = steered(name, happening, stamp(ctx, None, Some(version)));
        tracing::info!(
            service = %name, epoch = version.epoch, revision = version.revision,
            kind = wide.kind().as_str_name(), "{}", wide.summary
        );
    }
}

/// Logs that an operator's override of a breaker was restored from agents after the store lost it.
/// Returns the encoded event that reports this.
pub(crate) fn of_adopted(ctx: &StateContext, name: &BackendName, over: &Override) -> Bytes {
    let happening = BreakerEvent::OverrideSet(over.clone());
    let mut event = event::event(&happening, stamp(ctx, Some(name), None));
    let text = " (restored from agents after the store lost it)";
    event.summary.push_str(text);
    tracing::warn!(backend = %name, "{}", event.summary);
    Bytes::from(event.encode_to_vec())
}

/// Logs a warning that the agents in `lost` disconnected unexpectedly. Returns the encoded event
/// that reports this.
pub(crate) fn of_lost(ctx: &StateContext, lost: &[AgentPresence]) -> Bytes {
    const NAMED: usize = 20;
    let named = lost.iter().take(NAMED);
    let named: Vec<_> = named
        .map(|a| format!("{} of POP {} at {}", a.agent, a.pop, a.address))
        .collect();
    let more = match lost.len().saturating_sub(NAMED) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let (agents, are) = match lost.len() {
        1 => ("agent", "is"),
        _ => ("agents", "are"),
    };
    let summary = format!(
        "{agents} {}{more} {are} lost: the connection closed or went silent without a clean \
         shutdown",
        named.join(", ")
    );
    tracing::warn!("{summary}");
    let event = stamp(ctx, None, None).event(v1::EventKind::AgentLost, summary);
    Bytes::from(event.encode_to_vec())
}

/// Builds the encoded event for an agent that reports failures which no other agent confirms.
pub(crate) fn of_suspect(ctx: &StateContext, name: &BackendName, suspect: &Suspect) -> Bytes {
    let event = event::suspect(suspect, stamp(ctx, Some(name), None));
    Bytes::from(event.encode_to_vec())
}

/// Builds an encoded event about a backend, for occurrences that do not change its stored breaker
/// state, such as an endpoint becoming unhealthy.
pub(crate) fn of_backend(
    ctx: &StateContext,
    name: &BackendName,
    kind: v1::EventKind,
    summary: String,
) -> Bytes {
    let event = stamp(ctx, Some(name), None).event(kind, summary);
    Bytes::from(event.encode_to_vec())
}

/// Logs one line for each thing that happened to a backend's breaker, and counts state transitions
/// and failed trial requests.
pub(crate) fn tell(
    ctx: &StateContext,
    name: &BackendName,
    version: Version,
    happenings: &[BreakerEvent],
) {
    for happening in happenings {
        let stamp = stamp(ctx, Some(name), Some(version));
        let wide = event::event(happening, stamp);
        if let BreakerEvent::Transition { to, .. } = happening {
            ctx.metrics.transition(name, wide.scope(), *to);
        }
        if let BreakerEvent::TrialEnded(_, TrialOutcome::Failed) = happening {
            ctx.failed_trials.add(name);
        }
        tracing::info!(
            backend = %name, epoch = version.epoch, revision = version.revision,
            kind = wide.kind().as_str_name(), "{}", wide.summary
        );
    }
}

/// Returns the common fields (ID, time, actor) for an event that happens now.
pub(crate) fn stamp<'a>(
    ctx: &'a StateContext,
    backend: Option<&'a BackendName>,
    version: Option<Version>,
) -> Stamp<'a> {
    let at = ctx.clock.now();
    Stamp {
        id: id(at.as_millis()),
        at,
        backend,
        version,
        actor: ctx.name.as_str(),
    }
}

/// Returns a unique event ID that sorts by time: a version 7 UUID based on the store's clock.
pub(crate) fn id(millis: u64) -> String {
    static CONTEXT: std::sync::Mutex<uuid::ContextV7> =
        std::sync::Mutex::new(uuid::ContextV7::new());
    let context = &CONTEXT;
    let nanos = (millis % 1000) as u32 * 1_000_000;
    let at = uuid::Timestamp::from_unix(context, millis / 1000, nanos);
    uuid::Uuid::new_v7(at).to_string()
}

/// Redacts the values of health check headers and routes' conditions from an event that an earlier
/// release has stored.
pub(crate) fn hide_secrets(stored: &mut Bytes) {
    let has = |key: &str| stored.windows(key.len()).any(|part| part == key.as_bytes());
    if (has(secrets::PROBE_HEADERS) || has("path"))
        && let Ok(mut event) = v1::Event::decode(stored.clone())
    {
        secrets::hide_in_summary(&mut event.summary);
        *stored = event.encode_to_vec().into();
    }
}

/// Logs that decisions were lost or restored, and records that as an event.
pub(crate) async fn report_recovery(ctx: &StateContext, summary: String) {
    tracing::warn!("{summary}");
    let event = stamp(ctx, None, None).event(v1::EventKind::EpochStarted, summary);
    append(ctx, About::Fleet, vec![event.encode_to_vec().into()]).await;
}

/// For each backend, the number of failed trial requests (requests that test whether the backend
/// has recovered) that this replica has committed but not yet added to an outage record.
#[derive(Debug, Default)]
pub(crate) struct FailedTrials(Mutex<BTreeMap<BackendName, u64>>);

impl FailedTrials {
    pub(crate) fn add(&self, name: &BackendName) {
        let mut counts = self.0.lock();
        *counts.entry(name.clone()).or_default() += 1;
    }

    pub(crate) fn take(&self, name: &BackendName) -> u64 {
        let mut counts = self.0.lock();
        counts.remove(name).unwrap_or_default()
    }
}

/// Appends events to the store without changing any backend's or service's record. If the store
/// is unreachable, the events are dropped and appear only in the log.
pub(crate) async fn append(ctx: &StateContext, about: impl Into<About>, events: Vec<Bytes>) {
    let about = about.into();
    let _ = store_calls::write_decision(ctx, "append", |store| store.append(about, events)).await;
}

/// Reads a page of events from the store. Such reads can be slow, so a timeout does not mark
/// the store as unavailable.
pub(crate) async fn read_page(
    ctx: &StateContext,
    query: EventQuery,
) -> Result<EventPage, StoreError> {
    let mut page = match isolation::current(ctx) {
        Some(isolation) => isolation.store.events(query).await?,
        None => store_calls::measure(&ctx.metrics, "events", ctx.store.events(query)).await?,
    };
    page.events.iter_mut().for_each(hide_secrets);
    Ok(page)
}
