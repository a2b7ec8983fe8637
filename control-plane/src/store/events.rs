//! The types for querying and paging through stored events, and the rules for how many events are
//! retained.

use std::{collections::VecDeque, fmt, time::Duration};

use bytes::Bytes;
use fleet_rules::{BackendName, Timestamp, ids::ServiceName};
use prost::Message;
use rampmeter_api::v1;

use super::{About, EVENTS_KEPT, EVENTS_PAGE};

/// The retention policy for events. Each backend has its own limit on the number of events, so a
/// noisy backend cannot push out another backend's events. Half of that limit is reserved for
/// events that start an outage, so that the many later events of a long outage cannot push out the
/// event that started it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventsKept {
    /// The number of events kept for each backend, for each service and for the fleet. Old events
    /// are dropped in batches, so there can be up to 10% more.
    pub each: usize,
    /// The maximum age of an event, or `None` for no age limit.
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
    /// Formats the retention policy as the argument that `scripts/events.lua` expects when
    /// appending the events `new`.
    pub(super) fn in_words(self, new: &[Bytes]) -> String {
        let start = |event: &Bytes| if starts_outage(event) { '1' } else { '0' };
        let starts: String = new.iter().map(start).collect();
        let span = self.span.unwrap_or_default().as_millis();
        format!("{} {span} {starts}", self.each)
    }

    /// Returns the time of the oldest events to keep, in Unix milliseconds.
    pub(super) fn oldest(self, now: Timestamp) -> u64 {
        self.span.map_or(0, |span| (now - span).as_millis())
    }

    /// Returns whether `count` events for one backend or service exceed the retention limit by more
    /// than 10%. The margin lets old events be dropped in batches.
    pub(super) const fn are_too_many(self, count: usize) -> bool {
        count > self.each + self.each / 10
    }

    /// Drops the oldest events of one backend, one service or the fleet (`about`) until they fit
    /// the retention limit, and returns how many of those events remain. The logic must match
    /// `scripts/events.lua`, which does the same for Redis.
    pub(super) fn drop_old(self, events: &mut VecDeque<KeptEvent>, about: &About) -> usize {
        let of_it = || events.iter().filter(|event| event.about == *about);
        let starts = of_it().filter(|event| event.starts_outage).count();
        let others = of_it().count() - starts;
        let surplus = (starts + others).saturating_sub(self.each);
        let mut of_others = surplus.min(others.saturating_sub(self.each / 2));
        let mut of_starts = surplus - of_others;
        events.retain(|event| {
            let left = if event.starts_outage {
                &mut of_starts
            } else {
                &mut of_others
            };
            let goes = event.about == *about && *left > 0;
            *left -= usize::from(goes);
            !goes
        });
        starts + others - surplus
    }
}

/// Returns whether an encoded event starts an outage, that is, records a breaker going from CLOSED
/// to OPEN.
fn starts_outage(event: &[u8]) -> bool {
    v1::Event::decode(event).is_ok_and(|event| {
        let states = (event.from_state(), event.to_state());
        states == (v1::BreakerState::Closed, v1::BreakerState::Open)
    })
}

/// An event held by the in-memory store.
#[derive(Debug, Clone)]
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

/// The filter and page position for listing events.
#[derive(Debug, Clone, Default)]
pub struct EventQuery {
    /// Restricts the result to this backend's events. With `None`, events are not filtered by
    /// backend, so events about the whole fleet can be included too.
    pub backend: Option<BackendName>,
    /// Restricts the result to events about this service as a whole. This is ignored if `backend`
    /// is set.
    pub service: Option<ServiceName>,
    /// The maximum number of events to return, capped at [`EVENTS_PAGE`].
    pub limit: usize,
    /// Restricts the result to events older than this cursor, which comes from [`EventPage::next`].
    pub before: Option<EventCursor>,
}

impl EventQuery {
    pub(super) fn page_size(&self) -> usize {
        self.limit.clamp(1, EVENTS_PAGE)
    }

    /// Returns the backend or service that the query is restricted to, or `None` for all events.
    pub(super) fn about(&self) -> Option<About> {
        let service = || self.service.clone().map(About::Service);
        self.backend.clone().map(About::Backend).or_else(service)
    }
}

/// One page of events, newest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EventPage {
    /// The encoded events.
    pub events: Vec<Bytes>,
    /// The cursor for the next page of older events, or `None` if this is the last page.
    pub next: Option<EventCursor>,
}

/// A position in the list of events, formatted as `MILLIS-SEQUENCE-GROUP`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EventCursor {
    /// The time at which the event was appended, in Unix milliseconds.
    pub(crate) millis: u64,
    /// The sequence number that orders events within one millisecond.
    pub(crate) sequence: u64,
    /// The number of the Redis key group (shard) whose stream holds the event. The in-memory store
    /// always uses 0.
    pub(crate) group: u16,
}

impl fmt::Display for EventCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.millis, self.sequence, self.group)
    }
}

/// The error for a page token that cannot be parsed as an event cursor.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid page token for this list")]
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
