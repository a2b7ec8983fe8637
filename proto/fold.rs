//! Collapses repeated events into single entries, so that an hour-long outage fits on a screen.

use std::{
    collections::HashMap,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
};

use crate::v1::{Event, EventKind, FoldedEvent};

/// The maximum gap, in seconds, between two similar events for the later one to count as a repeat.
/// The gap is longer than a breaker stays open by default, so that a backend's successive recovery
/// attempts collapse into one entry.
const REPEATS_WITHIN: i64 = 360;

/// Collapses repeated events into one entry each. `events` must be sorted oldest first. Each entry
/// appears at the position of its most recent event.
pub fn fold(events: impl IntoIterator<Item = Event>) -> Vec<FoldedEvent> {
    let mut folded: Vec<Option<FoldedEvent>> = Vec::new();
    let mut indexes = HashMap::new();
    for event in events {
        let before = Some(event.repeat_key)
            .filter(|key| *key != 0)
            .and_then(|key| indexes.insert(key, folded.len()));
        let is_recent = |earlier: &mut FoldedEvent| {
            let earlier = earlier.event.as_ref().map_or(0, seconds);
            seconds(&event).saturating_sub(earlier) <= REPEATS_WITHIN
        };
        let earlier = before.and_then(|at| folded[at].take_if(is_recent));
        folded.push(Some(FoldedEvent {
            count: earlier.as_ref().map_or(1, |e| e.count.saturating_add(1)),
            first_time: earlier.map_or(event.event_time, |e| e.first_time),
            event: Some(event),
        }));
    }
    folded.into_iter().flatten().collect()
}

fn seconds(event: &Event) -> i64 {
    event.event_time.map_or(0, |at| at.seconds)
}

impl Event {
    /// Sets `repeat_key`. The control plane does this for each event that it reads from the store.
    #[must_use]
    pub fn with_repeat_key(mut self) -> Self {
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        self.repeat_key = key(&self).map_or(0, |key| hasher.hash_one(key));
        self
    }
}

/// Returns the key by which repeated events are recognised. Two events have the same key if they
/// differ only in their numbers, or in which agent sent a trial request. Returns `None` for
/// operators' actions, which are never collapsed.
fn key(event: &Event) -> Option<String> {
    use EventKind as Kind;
    let words = match event.kind() {
        Kind::TrialGranted | Kind::TrialSucceeded | Kind::TrialFailed | Kind::TrialLost => {
            String::new()
        }
        Kind::Transition | Kind::ShadowTrip | Kind::SuspectVantage | Kind::RampCut => {
            format!("{} {} {}", event.from_state, event.to_state, event.subject)
        }
        Kind::RampFinished => event.subject.clone(),
        // Tell endpoint health events apart by their endpoint, which is the first word of the
        // event's summary.
        Kind::EndpointHealthy | Kind::EndpointUnhealthy => {
            event.summary.split(' ').next()?.to_owned()
        }
        Kind::EpochStarted
        | Kind::ThrottleSet
        | Kind::ThrottleEnded
        | Kind::PlanChanged
        | Kind::PlanProposed
        | Kind::ShedStarted
        | Kind::ShedEnded
        | Kind::QuotaExhausted
        | Kind::QuotaRecovered => {
            let words = event.summary.split(' ');
            let words = words.filter(|word| !word.starts_with(|c: char| c.is_ascii_digit()));
            words.collect()
        }
        _ => return None,
    };
    Some(format!(
        "{} {} {} {words}",
        event.backend, event.service, event.kind
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(seconds: i64, kind: EventKind, summary: &str) -> Event {
        Event {
            event_time: Some(prost_types::Timestamp { seconds, nanos: 0 }),
            kind: kind.into(),
            summary: summary.to_owned(),
            ..Event::default()
        }
    }

    fn folded(events: impl IntoIterator<Item = Event>) -> Vec<(String, u32, i64)> {
        let row = |f: FoldedEvent| {
            (
                f.event.unwrap().summary,
                f.count,
                f.first_time.unwrap().seconds,
            )
        };
        fold(events.into_iter().map(Event::with_repeat_key))
            .into_iter()
            .map(row)
            .collect()
    }

    #[test]
    fn a_new_epoch_does_not_hide_what_was_lost_or_restored() {
        let said = [
            "restored from a backup",
            "epoch 7 started",
            "epoch 8 started",
        ];
        let events = said.map(|text| event(1, EventKind::EpochStarted, text));
        assert_eq!(
            folded(events),
            [(said[0].to_owned(), 1, 1), (said[2].to_owned(), 2, 1)]
        );
    }

    #[test]
    fn repeats_differ_only_in_figures_and_stand_where_the_latest_was() {
        let plan = |at, text| event(at, EventKind::PlanChanged, text);
        let trial = |at, text| event(at, EventKind::TrialFailed, text);
        let events = [
            plan(1, "1,200 go to eu-1"),
            trial(2, "by edge-1"),
            plan(3, "18 go to eu-2"),
            plan(4, "19 go to eu-1"),
            trial(5, "by other"),
        ];
        let expected = [
            ("18 go to eu-2", 1, 3),
            ("19 go to eu-1", 2, 1),
            ("by other", 2, 2),
        ];
        assert_eq!(
            folded(events),
            expected.map(|(text, count, first)| (text.to_owned(), count, first))
        );
    }

    #[test]
    fn changes_by_people_other_backends_and_later_outages_are_no_repeats() {
        let drain = |at| event(at, EventKind::DrainSet, "ada drains");
        let trial = |at, backend: &str| Event {
            backend: backend.to_owned(),
            ..event(at, EventKind::TrialFailed, "")
        };
        let events = [
            drain(1),
            drain(2),
            trial(3, "a/x"),
            trial(4, "a/y"),
            trial(1000, "a/x"),
        ];
        assert_eq!(folded(events).len(), 5);
    }
}
