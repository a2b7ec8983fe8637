//! Computes quantiles of the times measured across many agents.

use crate::time::{MS, Micros};

/// A list of durations, sorted from shortest to longest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Times(Vec<Micros>);

impl Times {
    pub(crate) fn new(mut times: Vec<Micros>) -> Self {
        times.sort_unstable();
        Self(times)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the quantile `share` (0 to 1) of the durations in milliseconds, or infinity if the
    /// list is empty.
    pub(crate) fn quantile(&self, share: f64) -> f64 {
        let index = (self.0.len() as f64 * share).ceil() as usize;
        let time = self.0.get(index.saturating_sub(1));
        time.map_or(f64::INFINITY, |time| *time as f64 / MS as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_is_one_of_the_times() {
        let times = Times::new((1..=200).rev().map(|ms| ms * MS).collect());
        let quantiles = [0.5, 0.99, 1.0].map(|share| times.quantile(share));
        assert_eq!(quantiles, [100.0, 198.0, 200.0]);
        assert_eq!(Times::new(vec![3 * MS]).quantile(0.5), 3.0);
        assert_eq!(Times::new(vec![]).quantile(0.5), f64::INFINITY);
    }
}
