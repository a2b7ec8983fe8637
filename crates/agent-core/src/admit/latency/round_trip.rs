//! Estimates the round-trip time to a backend from the duration of TCP handshakes. The agent
//! reports the estimate, so that the control plane can work out when the backend sent each
//! response, however far away the agent is.

use std::{
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

/// The durations of the last two TCP handshakes with a backend, in milliseconds. The shorter
/// duration serves as the round-trip time, because a lost packet may have delayed one handshake.
#[derive(Debug, Default)]
pub struct RoundTrip([AtomicU32; 2]);

impl RoundTrip {
    pub fn record(&self, handshake: Duration) {
        let millis = u32::try_from(handshake.as_millis()).unwrap_or(u32::MAX);
        let before = self.0[0].swap(millis.max(1), Relaxed);
        self.0[1].store(before, Relaxed);
    }

    /// Returns the round-trip time in milliseconds, or 0 if it is unknown.
    pub(crate) fn millis(&self) -> u32 {
        let known = self.0.iter().map(|millis| millis.load(Relaxed));
        known.filter(|millis| *millis > 0).min().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_slow_handshake_is_ignored_and_two_are_a_longer_route() {
        let round_trip = RoundTrip::default();
        assert_eq!(round_trip.millis(), 0);
        let after = [80, 1080, 180].map(|millis| {
            round_trip.record(Duration::from_millis(millis));
            round_trip.millis()
        });
        assert_eq!(after, [80, 80, 180]);
    }
}
