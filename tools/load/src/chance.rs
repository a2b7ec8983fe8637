//! Random numbers from a seed, so that a run can be repeated.

use crate::time::{Micros, NEVER};

/// One stream of random numbers.
#[derive(Debug, Clone)]
pub(crate) struct Chance(fastrand::Rng);

impl Chance {
    /// Creates a generator. Different `stream` numbers with the same `seed` give independent
    /// sequences.
    pub(crate) fn new(seed: u64, stream: u64) -> Self {
        let mixed = |number| fastrand::Rng::with_seed(number).u64(..);
        Self(fastrand::Rng::with_seed(mixed(mixed(seed) ^ stream)))
    }

    /// Returns a uniformly distributed 64-bit number.
    pub(crate) fn number(&mut self) -> u64 {
        self.0.u64(..)
    }

    /// Returns a random number from 0 up to, but not including, 1.
    pub(crate) fn share(&mut self) -> f64 {
        self.0.f64()
    }

    /// Returns true with the given probability.
    pub(crate) fn happens(&mut self, probability: f64) -> bool {
        probability >= 1.0 || (probability > 0.0 && self.share() < probability)
    }

    /// Returns a random delay until the next event of a Poisson process with `per_second` events
    /// per second.
    pub(crate) fn gap(&mut self, per_second: f64) -> Micros {
        if per_second <= 0.0 {
            return NEVER;
        }
        let seconds = -(1.0 - self.share()).ln() / per_second;
        ((seconds * 1e6) as Micros + 1).min(NEVER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::SECOND;

    #[test]
    fn a_seed_repeats_its_numbers_and_streams_differ() {
        let numbers = |stream| {
            let mut chance = Chance::new(7, stream);
            [chance.number(), chance.number()]
        };
        assert_eq!(numbers(1), numbers(1));
        assert_ne!(numbers(1), numbers(2));
    }

    #[test]
    fn gaps_add_up_to_the_rate() {
        let mut chance = Chance::new(1, 1);
        let sum: Micros = (0..10_000).map(|_| chance.gap(50.0)).sum();
        let per_second = 10_000.0 * SECOND as f64 / sum as f64;
        assert!((48.0..52.0).contains(&per_second), "{per_second}");
        assert_eq!(chance.gap(0.0), NEVER);
    }
}
