//! The released items of `control_plane::events`.

use breaker_core::{
    BackendName, Breaker, Steering, Version,
    breaker::{BreakerEvent, Override},
    evidence::Suspect,
    ids::ServiceName,
    steering::SteeringEvent,
};
use bytes::Bytes;
use rampmeter_api::v1;

use crate::{
    decisions::quotas::{QuotaEvent, exhaustion},
    plane::Plane,
    state::events,
    store::{AgentPresence, QuotaView},
};

pub use crate::state::events::{Caller, id};

pub fn of_quota(
    plane: &Plane,
    service: &ServiceName,
    key: u64,
    rate: f64,
    total: QuotaView,
    news: QuotaEvent,
) -> v1::Event {
    exhaustion::of_quota(plane, service, key, rate, total, news)
}

pub fn of_adopted(plane: &Plane, name: &BackendName, over: &Override) -> Bytes {
    events::of_adopted(plane, name, over)
}

pub fn of_backend(
    plane: &Plane,
    name: &BackendName,
    kind: v1::EventKind,
    summary: String,
) -> Bytes {
    events::of_backend(plane, name, kind, summary)
}

pub fn of_config(plane: &Plane, kind: v1::EventKind, summary: String, source: &str) -> v1::Event {
    events::of_config(plane, kind, summary, source)
}

pub fn of_epoch(plane: &Plane, epoch: u64) -> Bytes {
    events::of_epoch(plane, epoch)
}

pub fn of_lost(plane: &Plane, lost: &[AgentPresence]) -> Bytes {
    events::of_lost(plane, lost)
}

pub fn of_steering(
    plane: &Plane,
    name: &ServiceName,
    next: &Steering,
    happenings: &[SteeringEvent],
    caller: Option<&Caller>,
) -> Vec<Bytes> {
    events::of_steering(plane, name, next, happenings, caller)
}

pub fn of_step(
    plane: &Plane,
    name: &BackendName,
    next: &Breaker,
    happenings: &[BreakerEvent],
    caller: Option<&Caller>,
) -> (Vec<Bytes>, Option<Bytes>) {
    events::of_step(plane, name, next, happenings, caller)
}

pub fn of_suspect(plane: &Plane, name: &BackendName, suspect: &Suspect) -> Bytes {
    events::of_suspect(plane, name, suspect)
}

pub fn tell(plane: &Plane, name: &BackendName, version: Version, happenings: &[BreakerEvent]) {
    events::tell(plane, name, version, happenings);
}

pub fn tell_steering(
    plane: &Plane,
    name: &ServiceName,
    version: Version,
    happenings: &[SteeringEvent],
) {
    events::tell_steering(plane, name, version, happenings);
}
