//! Notices when the machine is too slow for the demo.
//!
//! The clients, the fleet and the backends all share one machine. If that machine stalls, Rampmeter
//! rightly sees late responses and a silent control plane, and the demo's counts describe the
//! machine. The load generator wakes about a hundred times per second, so the delay with which it
//! sends its requests shows whether the machine kept up.

use std::time::Duration;

use parking_lot::Mutex;

/// A single delay of this length is a stall.
pub(crate) const STALL: Duration = Duration::from_millis(100);

/// The mean delay from which a machine counts as slow even without a stall. Timers alone cause a
/// delay of about a millisecond.
const SLOW_MEAN: Duration = Duration::from_millis(3);

/// The delays of the whole process, because everything in it shares the machine.
static DELAYS: Mutex<Delays> = Mutex::new(Delays::NONE);

/// How much later than planned the demo's requests were sent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Delays {
    pub(crate) longest: Duration,
    total: Duration,
    count: u32,
}

impl Delays {
    const NONE: Self = Self {
        longest: Duration::ZERO,
        total: Duration::ZERO,
        count: 0,
    };

    fn add(&mut self, delay: Duration) {
        self.longest = self.longest.max(delay);
        self.total += delay;
        self.count = self.count.saturating_add(1);
    }

    pub(crate) fn mean(&self) -> Duration {
        self.total / self.count.max(1)
    }

    /// Returns whether the machine failed to keep up with the demo.
    pub(crate) fn is_slow(&self) -> bool {
        self.longest >= STALL || self.mean() >= SLOW_MEAN
    }
}

/// Records that a request was sent `delay` later than planned.
pub(crate) fn record(delay: Duration) {
    DELAYS.lock().add(delay);
}

/// Returns the delays so far.
pub(crate) fn delays() -> Delays {
    *DELAYS.lock()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_slow(usual_ms: u64, longest_ms: u64) -> bool {
        let mut delays = Delays::NONE;
        for ms in std::iter::repeat_n(usual_ms, 1000).chain([longest_ms]) {
            delays.add(Duration::from_millis(ms));
        }
        delays.is_slow()
    }

    #[test]
    fn a_machine_is_slow_if_it_stalls_once_or_is_always_late() {
        assert!(!Delays::NONE.is_slow());
        assert!(!is_slow(1, 50));
        assert!(is_slow(1, 100));
        assert!(is_slow(5, 5));
    }
}
