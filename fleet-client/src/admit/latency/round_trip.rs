//! The round trip to a backend, from the time that TCP handshakes take. Reports name it, so that the
//! outcomes of near and far agents are dated by when the backend answered.

use std::{
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

/// The last two handshakes, in milliseconds. The quicker one counts, as one may have lost a packet.
#[derive(Debug, Default)]
pub struct RoundTrip([AtomicU32; 2]);

impl RoundTrip {
    pub fn record(&self, handshake: Duration) {
        let millis = u32::try_from(handshake.as_millis()).unwrap_or(u32::MAX);
        let before = self.0[0].swap(millis.max(1), Relaxed);
        self.0[1].store(before, Relaxed);
    }

    /// 0: not known.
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
