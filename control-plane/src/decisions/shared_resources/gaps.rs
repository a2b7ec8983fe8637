//! Remembers the periods whose reports this replica has missed, so that they do not lower the rates that it
//! shows.

use std::{ops::Range, time::Duration};

use fleet_rules::{Timestamp, traffic::HISTORY};

/// The recent periods, each with the share of the fleet's agents whose reports are missing.
#[derive(Debug, Default)]
pub(super) struct Gaps(Vec<(Range<Timestamp>, f64)>);

impl Gaps {
    pub(super) fn add(&mut self, period: Range<Timestamp>, share: f64) {
        self.0
            .retain(|(older, _)| period.end.since(older.end) < HISTORY);
        self.0.push((period, share.clamp(0.0, 1.0)));
    }

    /// Returns the missing time since `from`. A period counts by its share of the agents.
    pub(super) fn since(&self, from: Timestamp) -> Duration {
        let gaps = self.0.iter();
        gaps.map(|(period, share)| period.end.since(period.start.max(from)).mul_f64(*share))
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_counts_by_its_overlap_and_its_share_of_the_agents() {
        let at = |seconds: u64| Timestamp::from_millis(1000 * seconds);
        let mut gaps = Gaps::default();
        gaps.add(at(10)..at(20), 1.0);
        gaps.add(at(30)..at(50), 0.5);
        assert_eq!(
            [0, 15, 40, 60].map(|from| gaps.since(at(from)).as_secs()),
            [20, 15, 5, 0]
        );
    }
}
