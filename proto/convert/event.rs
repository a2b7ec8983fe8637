//! Converts the results of one step of a breaker's state machine to `Event` messages.

pub mod steering;

use fleet_rules::{
    AgentId, BackendName, PopId, Timestamp, Version,
    breaker::{BreakerEvent, TrialOutcome},
    evidence::Suspect,
    explain,
};

use super::timestamp;
use crate::v1::{self, EventKind};

/// The fields that are shared by all events from one step of a breaker's state machine.
#[derive(Debug, Clone)]
pub struct Stamp<'a> {
    /// The event's ID. IDs are unique in the fleet and sort by time.
    pub id: String,
    /// The time of the event, on the store's clock.
    pub at: Timestamp,
    /// The backend that the event is about, or `None` for an event about the whole fleet.
    pub backend: Option<&'a BackendName>,
    /// The version of the breaker's decision after the state change that the event describes.
    pub version: Option<Version>,
    /// The name of the control plane replica that made the decision, which the event shows as its
    /// author.
    pub actor: &'a str,
}

impl Stamp<'_> {
    /// Builds an event with the given kind and summary.
    pub fn event(self, kind: EventKind, summary: String) -> v1::Event {
        v1::Event {
            id: self.id,
            event_time: Some(timestamp(self.at)),
            backend: self
                .backend
                .map(BackendName::as_str)
                .unwrap_or_default()
                .to_owned(),
            kind: kind.into(),
            scope: v1::Scope::Fleet.into(),
            summary,
            version: self.version.map(v1::Version::from),
            actor: self.actor.to_owned(),
            ..v1::Event::default()
        }
    }

    fn name(&self) -> &str {
        self.backend.map_or("the fleet", BackendName::as_str)
    }
}

/// Converts a `BreakerEvent`, which is something that a breaker did, to an `Event` message.
pub fn event(happening: &BreakerEvent, stamp: Stamp<'_>) -> v1::Event {
    let text = explain::happening(stamp.name(), happening, stamp.at);
    match happening {
        BreakerEvent::Transition {
            pop,
            from,
            to,
            reason,
            evidence,
            next,
        } => v1::Event {
            from_state: v1::BreakerState::from(*from).into(),
            to_state: v1::BreakerState::from(*to).into(),
            reason: reason.map_or(0, |r| v1::TripReason::from(r).into()),
            evidence: evidence.as_ref().map(v1::Evidence::from),
            next_time: next.map(timestamp),
            ..scoped(stamp.event(EventKind::Transition, text), pop.as_ref())
        },
        BreakerEvent::TrialGranted(lease) => {
            about(stamp.event(EventKind::TrialGranted, text), &lease.agent)
        }
        BreakerEvent::TrialEnded(lease, outcome) => {
            let kind = match outcome {
                TrialOutcome::Succeeded => EventKind::TrialSucceeded,
                TrialOutcome::Failed => EventKind::TrialFailed,
                TrialOutcome::Returned => EventKind::TrialLost,
            };
            about(stamp.event(kind, text), &lease.agent)
        }
        BreakerEvent::TrialLost(lease) => {
            about(stamp.event(EventKind::TrialLost, text), &lease.agent)
        }
        BreakerEvent::ProbeSucceeded { pop } => {
            scoped(stamp.event(EventKind::TrialSucceeded, text), pop.as_ref())
        }
        BreakerEvent::RampCut { pop, .. } => {
            scoped(stamp.event(EventKind::RampCut, text), pop.as_ref())
        }
        BreakerEvent::RampFinished { pop } => {
            scoped(stamp.event(EventKind::RampFinished, text), pop.as_ref())
        }
        BreakerEvent::ShadowTrip {
            pop,
            reason,
            evidence,
            ..
        } => v1::Event {
            reason: v1::TripReason::from(*reason).into(),
            evidence: Some(evidence.into()),
            ..scoped(stamp.event(EventKind::ShadowTrip, text), pop.as_ref())
        },
        BreakerEvent::ThrottleSet { .. } => stamp.event(EventKind::ThrottleSet, text),
        BreakerEvent::ThrottleEnded(_) => stamp.event(EventKind::ThrottleEnded, text),
        BreakerEvent::OverrideSet(over) => v1::Event {
            actor: over.actor.clone(),
            ..stamp.event(EventKind::OverrideSet, text)
        },
        BreakerEvent::OverrideEnded(..) => stamp.event(EventKind::OverrideCleared, text),
    }
}

/// Builds the event that flags an agent as suspect, because the agent sees a backend fail while no
/// other agent does.
pub fn suspect(suspect: &Suspect, stamp: Stamp<'_>) -> v1::Event {
    let text = explain::suspect(stamp.name(), suspect);
    about(stamp.event(EventKind::SuspectVantage, text), &suspect.agent)
}

fn scoped(event: v1::Event, pop: Option<&PopId>) -> v1::Event {
    match pop {
        None => event,
        Some(pop) => v1::Event {
            scope: v1::Scope::Pop.into(),
            subject: pop.as_str().to_owned(),
            ..event
        },
    }
}

fn about(event: v1::Event, agent: &AgentId) -> v1::Event {
    v1::Event {
        scope: v1::Scope::Agent.into(),
        subject: agent.as_str().to_owned(),
        ..event
    }
}
