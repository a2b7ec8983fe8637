//! Draws the random values of a scenario.

use std::ops::Range;

use fastrand::Rng;

pub(super) struct Dice(pub(super) Rng);

impl Dice {
    pub(super) fn chance(&mut self, share: f64) -> bool {
        self.0.f64() < share
    }

    pub(super) fn between(&mut self, range: Range<f64>) -> f64 {
        range.start + (range.end - range.start) * self.0.f64()
    }

    /// Draws a log-uniform value from `range`, so that each doubling is equally likely.
    pub(super) fn magnitude(&mut self, range: Range<f64>) -> f64 {
        self.between(range.start.ln()..range.end.ln()).exp()
    }

    /// Returns a random value from `range` with probability `share`, and 0 otherwise.
    pub(super) fn sometimes(&mut self, share: f64, range: Range<f64>) -> f64 {
        if self.chance(share) {
            self.between(range)
        } else {
            0.0
        }
    }

    pub(super) fn one_of<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.0.usize(..values.len())]
    }
}
