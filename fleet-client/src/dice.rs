//! Random numbers for spreading. Not for secrets. Those that shape behaviour come from the thread's
//! generator, which a simulation seeds.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// One core's quick generator (xorshift). Atomic only because gates may be sent to their thread.
#[derive(Debug)]
pub struct Dice(AtomicU64);

impl Dice {
    /// Starts at random.
    #[allow(clippy::new_without_default)]
    pub fn new() -> Self {
        // It would stay at 0.
        Self(AtomicU64::new(fastrand::u64(..) | 1))
    }

    /// 64 random bits.
    pub fn roll(&self) -> u64 {
        let mut x = self.0.load(Relaxed);
        x ^= x << 13;
        x ^= x >> 7;
        x ^= x << 17;
        self.0.store(x, Relaxed);
        x
    }
}

/// 64 bits of the operating system, for names and keys that must not repeat.
pub fn random() -> u64 {
    // Each half of a UUID has constant bits, at different positions.
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    high ^ low.rotate_left(32)
}

/// Uniform in [0, 1).
pub fn uniform() -> f64 {
    fastrand::f64()
}

/// 64 random bits as a number in [0, 1).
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
