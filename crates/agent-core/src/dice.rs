//! Random numbers for jitter and load spreading, which must not be used for secrets. Numbers that
//! affect behaviour come from the thread's generator, so that a simulation can seed them.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// A fast random number generator (xorshift) for use by a single CPU core. Its state is atomic only
/// so that the struct that owns the generator can be moved to that core's thread.
#[derive(Debug)]
pub struct Dice(AtomicU64);

impl Dice {
    /// Creates a generator with a random seed.
    #[allow(clippy::new_without_default)]
    pub fn new() -> Self {
        // The seed must not be zero, because xorshift would then return zero forever.
        Self(AtomicU64::new(fastrand::u64(..) | 1))
    }

    /// Returns 64 random bits.
    pub fn roll(&self) -> u64 {
        let mut x = self.0.load(Relaxed);
        x ^= x << 13;
        x ^= x >> 7;
        x ^= x << 17;
        self.0.store(x, Relaxed);
        x
    }
}

/// Returns 64 random bits from the operating system, for names and keys that must be unique.
pub fn random() -> u64 {
    // Each half of a UUID has a few constant bits, so combine the halves to make every bit random.
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    high ^ low.rotate_left(32)
}

/// Returns a uniformly distributed random number in `[0, 1)`.
pub fn uniform() -> f64 {
    fastrand::f64()
}

/// Converts 64 random bits to a number in `[0, 1)`.
pub fn unit(bits: u64) -> f64 {
    (bits >> 11) as f64 / (1u64 << 53) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uniform_numbers_are_spread_over_all_of_the_range() {
        let mut quarters = [0; 4];
        for _ in 0..4000 {
            quarters[(uniform() * 4.0) as usize] += 1;
        }
        assert!(
            quarters.iter().all(|n| (800..1200).contains(n)),
            "{quarters:?}"
        );
    }
}
