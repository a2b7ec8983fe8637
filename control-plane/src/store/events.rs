//! Pages of events, and places in their list.

use std::{collections::VecDeque, fmt, time::Duration};

use breaker_core::{BackendName, Timestamp, ids::ServiceName};
use bytes::Bytes;
use prost::Message;
use rampmeter_api::v1;

use super::{About, EVENTS_KEPT, EVENTS_PAGE};

/// Which events are kept. Those of one backend push out none of another's, and half of the places
/// are for starts of outages, so that no outage pushes out its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventsKept {
    /// Events kept for each backend, each service and the fleet. Old ones are dropped in batches, so there
    /// can be a tenth more.
    pub each: usize,
    /// For so long; `None`: whatever their age.
    pub span: Option<Duration>,
}

impl Default for EventsKept {
    fn default() -> Self {
        Self {
            each: EVENTS_KEPT,
            span: None,
        }
    }
}

impl EventsKept {
    /// As `scripts/events.lua` reads it, for these new events.
    pub(super) fn in_words(self, new: &[Bytes]) -> String {
        let start = |event: &Bytes| if starts_outage(event) { '1' } else { '0' };
        let starts: String = new.iter().map(start).collect();
        let span = self.span.unwrap_or_default().as_millis();
        format!("{} {span} {starts}", self.each)
    }

    /// The first millisecond whose events are kept.
    pub(super) fn oldest(self, now: Timestamp) -> u64 {
        self.span.map_or(0, |span| (now - span).as_millis())
    }

    /// More than are kept of one name, with the tenth that may wait.
    pub(super) const fn are_too_many(self, count: usize) -> bool {
        count > self.each + self.each / 10
    }

    /// Drops the oldest events about this beyond those that are kept: the same as
    /// `scripts/events.lua`. Returns how many are left.
    pub(super) fn drop_old(self, events: &mut VecDeque<KeptEvent>, about: &About) -> usize {
        let of_it = || events.iter().filter(|event| event.about == *about);
        let starts = of_it().filter(|event| event.starts_outage).count();
        let others = of_it().count() - starts;
        let surplus = (starts + others).saturating_sub(self.each);
        let mut of_others = surplus.min(others.saturating_sub(self.each / 2));
        let mut of_starts = surplus - of_others;
        events.retain(|event| {
            let left = match event.starts_outage {
                true => &mut of_starts,
                false => &mut of_others,
            };
            let goes = event.about == *about && *left > 0;
            *left -= usize::from(goes);
            !goes
        });
        starts + others - surplus
    }
}

/// Whether an outage of a backend begins with this event.
fn starts_outage(event: &[u8]) -> bool {
    v1::Event::decode(event).is_ok_and(|event| {
        let states = (event.from_state(), event.to_state());
        states == (v1::BreakerState::Closed, v1::BreakerState::Open)
    })
}

/// An event in memory.
#[derive(Debug)]
pub(super) struct KeptEvent {
    pub(super) at: EventCursor,
    pub(super) about: About,
    pub(super) bytes: Bytes,
    starts_outage: bool,
}

impl KeptEvent {
    pub(super) fn new(at: EventCursor, about: About, bytes: Bytes) -> Self {
        Self {
            at,
            about,
            starts_outage: starts_outage(&bytes),
            bytes,
        }
    }
}

/// Which events.
#[derive(Debug, Clone, Default)]
pub struct EventQuery {
    /// Of this backend; `None` for all, the fleet's included.
    pub backend: Option<BackendName>,
    /// Of this service as a whole, where no backend is named; `None` for all.
    pub service: Option<ServiceName>,
    /// At most this many, up to [`EVENTS_PAGE`].
    pub limit: usize,
    /// Only those older than this: [`EventPage::next`].
    pub before: Option<EventCursor>,
}

impl EventQuery {
    pub(super) fn page_size(&self) -> usize {
        self.limit.clamp(1, EVENTS_PAGE)
    }

    /// Only those about this; `None` for all.
    pub(super) fn about(&self) -> Option<About> {
        let service = || self.service.clone().map(About::Service);
        self.backend.clone().map(About::Backend).or_else(service)
    }
}

/// Some events, newest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EventPage {
    /// The events' bytes.
    pub events: Vec<Bytes>,
    /// Where older ones start; `None` at the end.
    pub next: Option<EventCursor>,
}

/// A place in the list of events, as `MILLIS-SEQUENCE-GROUP`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EventCursor {
    /// When it was appended.
    pub(crate) millis: u64,
    /// Its place within the millisecond.
    pub(crate) sequence: u64,
    /// Its group.
    pub(crate) group: u16,
}

impl fmt::Display for EventCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.millis, self.sequence, self.group)
    }
}

/// A page token that is none of ours.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a page token of this list")]
pub struct BadCursor(String);

impl std::str::FromStr for EventCursor {
    type Err = BadCursor;

    fn from_str(token: &str) -> Result<Self, BadCursor> {
        let parse = || {
            let mut parts = token.split('-');
            let cursor = Self {
                millis: parts.next()?.parse().ok()?,
                sequence: parts.next()?.parse().ok()?,
                group: parts.next()?.parse().ok()?,
            };
            parts.next().is_none().then_some(cursor)
        };
        parse().ok_or_else(|| BadCursor(token.chars().take(80).collect()))
    }
}
