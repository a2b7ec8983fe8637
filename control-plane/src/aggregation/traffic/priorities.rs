//! Adds up what each service's clients got, by priority. This module does no I/O and reads no clock.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{ByPriority, Priority, Timestamp};
use rampmeter_api::{convert::steering::from_by_priority, v1};

use crate::aggregation::statistics::SPAN;

/// The width of the time slots in which reports are added up.
const SLOT: Duration = Duration::from_millis(500);

/// The numbers or rates of served, failed and rejected requests.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Outcomes(pub(crate) [ByPriority; 3]);

impl Outcomes {
    /// Adds `other`, multiplied by `factor`.
    pub(crate) fn add(&mut self, other: &Self, factor: f64) {
        for (own, other) in self.0.iter_mut().zip(other.0) {
            *own += ByPriority(other.0.map(|count| factor * count));
        }
    }

    /// Returns the priorities that have requests, each with their number and the share that was not served.
    pub(crate) fn unserved(&self) -> impl Iterator<Item = (Priority, f64, f64)> {
        let [served, failed, refused] = self.0;
        Priority::ALL.into_iter().filter_map(move |priority| {
            let lost = failed[priority] + refused[priority];
            let all = served[priority] + lost;
            (all > 0.0).then(|| (priority, all, lost / all))
        })
    }

    /// Reads the form that outage records store.
    pub(crate) fn from_stored(stored: &[f64]) -> Option<Self> {
        let (fates, _) = stored.as_chunks::<4>();
        Some(Self(<[[f64; 4]; 3]>::try_from(fates).ok()?.map(ByPriority)))
    }

    pub(crate) fn stored(&self) -> Vec<f64> {
        self.0.iter().flat_map(|fate| fate.0).collect()
    }

    /// Returns the API message with whole numbers.
    pub(crate) fn counts(&self) -> v1::PriorityCounts {
        let mut counts = v1::PriorityCounts::default();
        [counts.critical, counts.high, counts.normal, counts.low] = Priority::ALL.map(|priority| {
            let mut count = v1::PriorityCount::default();
            [count.served, count.failed, count.refused] =
                self.0.map(|fate| fate[priority].round() as u64);
            Some(count)
        });
        counts
    }

    /// Returns the API message, with every value passed through `round`.
    pub(crate) fn wire(&self, round: fn(f64) -> f64) -> v1::PriorityOutcomes {
        let mut wire = v1::PriorityOutcomes::default();
        [wire.served, wire.failed, wire.refused] = self
            .0
            .map(|fate| Some(ByPriority(fate.0.map(round)).into()));
        wire
    }
}

/// Each service's outcomes within the last [`SPAN`], by the millisecond at which their slot began.
#[derive(Debug, Default)]
pub(super) struct Priorities(BTreeMap<String, fleet_rules::Buckets<Outcomes>>);

impl Priorities {
    pub(super) fn add(&mut self, service: &str, wire: &v1::PriorityOutcomes, at: Timestamp) {
        let read = |fate: Option<v1::ByPriority>| {
            from_by_priority("priorities", &fate.unwrap_or_default()).unwrap_or_default()
        };
        let counts = Outcomes([wire.served, wire.failed, wire.refused].map(read));
        let slots = self.0.entry(service.to_owned()).or_default();
        let newest = Timestamp::from_millis(slots.newest());
        let began = if !slots.is_empty() && at.since(newest) < SLOT {
            newest
        } else {
            at
        };
        slots.at(began.as_millis()).add(&counts, 1.0);
    }

    pub(super) fn expire(&mut self, now: Timestamp) {
        self.0.retain(|_, slots| {
            slots.keep_from((now - SPAN).as_millis() + 1);
            !slots.is_empty()
        });
    }

    /// Returns a service's requests per second, or `None` if all of them have the same priority.
    pub(super) fn rates(&self, service: &str, now: Timestamp) -> Option<Outcomes> {
        let mut rates = Outcomes::default();
        for counts in self.0.get(service)?.since((now - SPAN).as_millis() + 1) {
            rates.add(counts, SPAN.as_secs_f64().recip());
        }
        (rates.unserved().count() > 1).then_some(rates)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rates_cover_the_last_ten_seconds_of_several_priorities() {
        let at = |seconds: u64| Timestamp::from_millis(1000 * seconds);
        let report = |served, refused| {
            Outcomes([served, [0.0; 4], refused].map(ByPriority)).wire(f64::round)
        };
        let mut all = Priorities::default();
        all.add("shop", &report([0.0, 0.0, 0.0, 50.0], [0.0; 4]), at(1));
        assert_eq!(all.rates("shop", at(2)), None);
        for second in [5, 5, 8] {
            let overloaded = report([10.0, 0.0, 0.0, 10.0], [0.0, 0.0, 0.0, 30.0]);
            all.add("shop", &overloaded, at(second));
        }
        let rates = all.rates("shop", at(12)).unwrap();
        let expected = [(Priority::Critical, 3.0, 0.0), (Priority::Low, 12.0, 0.75)];
        assert_eq!(Vec::from_iter(rates.unserved()), expected);
        assert_eq!(Outcomes::from_stored(&rates.stored()), Some(rates));
    }

    #[test]
    fn an_outage_has_whole_counts_for_each_priority() {
        let stored = Vec::from_iter((0..12).map(|nth| f64::from(nth) + 0.6));
        let all = Outcomes::from_stored(&stored).unwrap().counts();
        let counts = [all.critical, all.high, all.normal, all.low]
            .map(Option::unwrap)
            .map(|count| (count.served, count.failed, count.refused));
        assert_eq!(counts, [(1, 5, 9), (2, 6, 10), (3, 7, 11), (4, 8, 12)]);
    }
}
