//! Builds the events that concern a whole service rather than one backend: changes of its failover
//! plan, load shedding, region drains and failure drills.

use fleet_rules::{
    explain::steering::{plan as plan_in_words, steered as in_words},
    ids::ServiceName,
    plan::Plan,
    steering::{Drill, SteeringEvent},
};

use super::Stamp;
use crate::{
    convert::steering::{drill, plan},
    v1::{self, EventKind},
};

/// Converts a change to a service's failover plan, drains or drill to an `Event` message.
pub fn steered(service: &ServiceName, happening: &SteeringEvent, stamp: Stamp<'_>) -> v1::Event {
    let service = service.as_str();
    let version = stamp.version.unwrap_or_default();
    let wire = |of: &Plan| Some(plan(of, version, plan_in_words(service, of)));
    let event = v1::Event {
        service: service.to_owned(),
        ..stamp.event(kind(happening), in_words(service, happening))
    };
    let of_drill = |of: &Drill, event: v1::Event| v1::Event {
        backend: of.backend.as_str().to_owned(),
        drill: Some(drill(of)),
        ..event
    };
    match happening {
        SteeringEvent::PlanChanged { plan, .. }
        | SteeringEvent::PlanProposed(plan)
        | SteeringEvent::WritesProposed(plan)
        | SteeringEvent::PlanApproved(plan) => v1::Event {
            plan: wire(plan),
            ..event
        },
        SteeringEvent::DrainSet(_, drain) => v1::Event {
            actor: drain.actor.clone(),
            ..event
        },
        SteeringEvent::DrillStarted(drill) => v1::Event {
            actor: drill.actor.clone(),
            ..of_drill(drill, event)
        },
        SteeringEvent::DrillEnded(drill) => of_drill(drill, event),
        SteeringEvent::ShedStarted { .. }
        | SteeringEvent::ShedEnded
        | SteeringEvent::DrainEnded(..) => event,
    }
}

const fn kind(happening: &SteeringEvent) -> EventKind {
    match happening {
        SteeringEvent::PlanChanged { .. } => EventKind::PlanChanged,
        SteeringEvent::PlanProposed(_) | SteeringEvent::WritesProposed(_) => {
            EventKind::PlanProposed
        }
        SteeringEvent::PlanApproved(_) => EventKind::PlanApproved,
        SteeringEvent::ShedStarted { .. } => EventKind::ShedStarted,
        SteeringEvent::ShedEnded => EventKind::ShedEnded,
        SteeringEvent::DrainSet(..) => EventKind::DrainSet,
        SteeringEvent::DrainEnded(..) => EventKind::DrainCleared,
        SteeringEvent::DrillStarted(_) => EventKind::DrillStarted,
        SteeringEvent::DrillEnded(_) => EventKind::DrillEnded,
    }
}
