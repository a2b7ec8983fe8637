//! Generates random trace IDs, span IDs and sampling decisions. Each core has its own generator, so
//! no lock is needed, and the operating system's randomness is used only for seeding.

use std::cell::Cell;

use agent_core::dice;

use crate::telemetry::context::{SpanId, TraceId};

/// A xoshiro256++ random number generator (Blackman and Vigna, <https://prng.di.unimi.it/>).
/// Randomly seeded generators on different cores and agents do not collide in practice. Not
/// suitable for secrets.
#[derive(Debug)]
pub(crate) struct Ids(Cell<[u64; 4]>);

impl Ids {
    /// Creates a generator with a random seed.
    pub(crate) fn new() -> Self {
        let mut seed = [0; 4].map(|_: u64| dice::random());
        // Avoid the all-zero state, which the generator would never leave.
        seed[0] |= 1;
        Self(Cell::new(seed))
    }

    /// Returns the next 64 random bits.
    fn next(&self) -> u64 {
        let [a, b, c, d] = self.0.get();
        let next = a.wrapping_add(d).rotate_left(23).wrapping_add(a);
        let c = c ^ a;
        let d = d ^ b;
        self.0.set([a ^ d, b ^ c, c ^ b << 17, d.rotate_left(45)]);
        next
    }

    /// Returns a random, non-zero trace ID.
    pub(crate) fn trace(&self) -> TraceId {
        let id = u128::from(self.next()) << 64 | u128::from(self.next());
        TraceId(id.max(1))
    }

    /// Returns a random, non-zero span ID.
    pub(crate) fn span(&self) -> SpanId {
        SpanId(self.next().max(1))
    }

    /// Returns `true` with probability `share`. The result is always `false` for 0 and always
    /// `true` for 1.
    pub(crate) fn draw(&self, share: f64) -> bool {
        share >= 1.0 || (share > 0.0 && dice::unit(self.next()) < share)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn it_is_the_generator_that_its_name_says() {
        // The expected values are the reference implementation's first outputs for this seed.
        let ids = Ids(Cell::new([1, 2, 3, 4]));
        let first = [0; 5].map(|_: u64| ids.next());
        let expected = [
            41_943_041,
            58_720_359,
            3_588_806_011_781_223,
            3_591_011_842_654_386,
            9_228_616_714_210_784_205,
        ];
        assert_eq!(first, expected);
    }

    #[test]
    fn ids_differ_also_between_cores() {
        let cores = [0; 4].map(|_: u8| Ids::new());
        let ids = cores
            .iter()
            .flat_map(|core| (0..1000).map(|_| core.trace().0));
        assert_eq!(ids.collect::<HashSet<_>>().len(), 4000);
    }

    #[test]
    fn a_share_is_drawn() {
        let ids = Ids::new();
        let drawn = |share| (0..10_000).filter(|_| ids.draw(share)).count();
        assert_eq!((drawn(0.0), drawn(1.0)), (0, 10_000));
        assert!((2200..2800).contains(&drawn(0.25)));
    }
}
