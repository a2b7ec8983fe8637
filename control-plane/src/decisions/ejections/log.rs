//! Limits the events about one backend's ejections. Without a limit, the loss of a zone with hundreds
//! of endpoints would push all other events out of the log.

use std::{collections::BTreeSet, mem, time::Duration};

use fleet_rules::{BackendName, Timestamp, text::some_of};
use rampmeter_api::v1::EventKind;

/// The first `SINGLE` changes within `PERIOD` get an event each. The others are summed up at its end.
const SINGLE: usize = 5;
const PERIOD: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Log {
    /// The end of the current period.
    until: Timestamp,
    singles: usize,
    /// The addresses that are still to be recorded.
    ejected: BTreeSet<String>,
    returned: BTreeSet<String>,
}

impl Log {
    /// Returns whether a change gets an event of its own. Otherwise, [`Self::take_due`] reports it.
    pub(super) fn admits(&mut self, kind: EventKind, address: &str, now: Timestamp) -> bool {
        if self.is_idle(now) {
            (self.until, self.singles) = (now + PERIOD, 0);
        }
        if self.singles < SINGLE {
            self.singles += 1;
            return true;
        }
        match kind {
            EventKind::EndpointHealthy => self.returned.insert(address.to_owned()),
            _ => self.ejected.insert(address.to_owned()),
        };
        false
    }

    /// Returns the events that sum up a period that has ended.
    pub(super) fn take_due(
        &mut self,
        name: &BackendName,
        now: Timestamp,
    ) -> Vec<(EventKind, String)> {
        let all = [
            (
                EventKind::EndpointUnhealthy,
                &mut self.ejected,
                "were ejected",
            ),
            (EventKind::EndpointHealthy, &mut self.returned, "returned"),
        ];
        let due = all.into_iter();
        let due = due.filter(|(_, addresses, _)| now >= self.until && !addresses.is_empty());
        let events = due.map(|(kind, addresses, verb)| {
            let (count, seconds) = (addresses.len(), PERIOD.as_secs());
            let some = some_of(mem::take(addresses));
            let text =
                format!("{count} more endpoints of {name} {verb} in the last {seconds} s: {some}");
            (kind, text)
        });
        events.collect()
    }

    pub(super) fn is_idle(&self, now: Timestamp) -> bool {
        now >= self.until && self.ejected.is_empty() && self.returned.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zone_of_hundreds_of_endpoints_takes_a_few_events_that_count_them_all() {
        let name = BackendName::parse("pay/east").unwrap();
        let (mut log, mut now) = (Log::default(), Timestamp::from_millis(100_000));
        for kind in [EventKind::EndpointUnhealthy, EventKind::EndpointHealthy] {
            let admitted = (100..400).filter(|port| log.admits(kind, &format!("a:{port}"), now));
            assert_eq!(admitted.count(), SINGLE);
            assert_eq!(log.take_due(&name, now + PERIOD / 2), []);
            now = now + PERIOD;
            assert!(!log.is_idle(now));
            let [(found, text)] = &log.take_due(&name, now)[..] else {
                panic!("one event is due");
            };
            assert!(*found == kind && text.starts_with("295 more "), "{text}");
            assert!(text.ends_with("a:105, a:106, a:107 and 292 more"), "{text}");
            assert!(log.is_idle(now));
        }
    }
}
