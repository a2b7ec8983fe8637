//! The share of a standby's requests that goes on to the next standby, because it has refused some. It
//! rises with each refusal and fades slowly, so it settles near what the standby takes. It needs neither
//! `capacity_rps` nor a control plane, and also saves requests that cannot be retried.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use breaker_core::Timestamp;

/// A refusal moves this part of the requests that the standby still gets.
const STEP: f64 = 0.25;

/// The share falls from 1 to 0 in this time.
const FADES_IN: Duration = Duration::from_secs(180);

/// The time at which the share is 0 again, in milliseconds of the agent's clock.
#[derive(Debug, Default)]
pub(crate) struct Spill(AtomicU64);

impl Spill {
    /// The backend answered 503 or 429.
    pub(crate) fn refused(&self, now: Timestamp) {
        let share = self.share(now);
        let left = FADES_IN.mul_f64(share + STEP * (1.0 - share));
        self.0.store((now + left).as_millis(), Relaxed);
    }

    /// 0 to 1.
    pub(crate) fn share(&self, now: Timestamp) -> f64 {
        let left = now.until(Timestamp::from_millis(self.0.load(Relaxed)));
        left.div_duration_f64(FADES_IN).min(1.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_share_rises_with_each_refusal_and_fades() {
        let (spill, now) = (Spill::default(), Timestamp::from_millis(5000));
        assert_eq!(spill.share(now), 0.0);
        spill.refused(now);
        spill.refused(now);
        assert!((spill.share(now) - 0.4375).abs() < 1e-3);
        assert_eq!(spill.share(now + FADES_IN / 2), 0.0);
    }
}
