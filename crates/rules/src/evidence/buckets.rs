//! Sums over a sliding period, kept in numbered time slots so that old data can be dropped a slot at a time.

use std::collections::VecDeque;

/// One value for each time slot that has data, oldest first. The calling code numbers the slots.
#[derive(Debug, Clone, Default)]
pub struct Buckets<T>(VecDeque<(u64, T)>);

impl<T: Default> Buckets<T> {
    /// Returns the value of `slot`, which is added if it is new.
    pub fn at(&mut self, slot: u64) -> &mut T {
        let before = self.0.iter().rposition(|(known, _)| *known < slot);
        let index = before.map_or(0, |at| at + 1);
        if self.0.get(index).is_none_or(|(known, _)| *known != slot) {
            self.0.insert(index, (slot, T::default()));
        }
        &mut self.0[index].1
    }

    /// Returns the number of the newest slot, or 0 if there is none.
    pub fn newest(&self) -> u64 {
        self.0.back().map_or(0, |(slot, _)| *slot)
    }

    /// Drops the slots before `first`.
    pub fn keep_from(&mut self, first: u64) {
        while self.0.pop_front_if(|(slot, _)| *slot < first).is_some() {}
    }

    /// Iterates over the values from the slot `first` on.
    pub fn since(&self, first: u64) -> impl Iterator<Item = &T> + Clone {
        self.0
            .iter()
            .skip_while(move |(slot, _)| *slot < first)
            .map(|(_, value)| value)
    }

    /// Removes and returns all slots.
    pub fn take(&mut self) -> impl ExactSizeIterator<Item = (u64, T)> + use<T> {
        std::mem::take(&mut self.0).into_iter()
    }

    /// Returns whether no slot has data.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_data_joins_its_own_slot_and_leaves_with_it() {
        let mut counts = Buckets::<u32>::default();
        for (slot, count) in [(5, 1), (9, 2), (7, 4), (5, 8), (3, 16)] {
            *counts.at(slot) += count;
        }
        assert_eq!((counts.newest(), counts.since(6).sum()), (9, 6));
        counts.keep_from(5);
        assert_eq!(Vec::from_iter(counts.take()), [(5, 9), (7, 4), (9, 2)]);
        assert!(counts.is_empty());
    }
}
