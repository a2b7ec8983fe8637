//! Answers whether an intervention, such as an ejection or a throttle, has left clients worse off.
//!
//! The measure is what the backend's clients got. A request that an agent rejected or sent elsewhere
//! counts as wanted but not served, so an intervention cannot look good by hiding demand.

use std::time::Duration;

/// The number of requests by which chance may reduce the served ones. The same number of responses
/// shows a latency.
const BY_CHANCE: f64 = 5.0;

/// Clients wait longer if the latency has risen by this factor.
const SLOWER: f64 = 1.5;

/// A wait of up to this long is better than any risk of an error.
const QUICK: Duration = Duration::from_millis(250);

/// What a backend's clients got in one period.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Goodput {
    /// The requests that clients wanted served.
    pub wanted: f64,
    /// The requests that were served.
    pub served: f64,
    /// The mean latency of the served requests, if it is known and matters.
    pub latency: Option<Duration>,
}

impl Goodput {
    /// Describes a period without its latency.
    pub const fn new(wanted: f64, served: f64) -> Self {
        Self {
            wanted,
            served,
            latency: None,
        }
    }

    /// Returns whether clients are worse off in this period than `before`: a smaller share of them is
    /// served, or they wait much longer. The intervention may cost the share `tolerance` of the served
    /// requests, because `before` may have been measured at a lucky moment.
    pub fn is_worse_than(self, before: Self, tolerance: f64) -> bool {
        let expected = self.wanted * before.served / before.wanted;
        let waits_longer = (self.latency.zip(before.latency))
            .is_some_and(|(now, before)| now > QUICK.max(before.mul_f64(SLOWER)));
        expected - self.served >= BY_CHANCE.max(tolerance * expected)
            || (waits_longer && self.served > BY_CHANCE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_worse_off_only_beyond_chance_and_the_tolerance() {
        let before = Goodput::new(100.0, 75.0);
        for (wanted, served, tolerance, is_worse) in [
            (0.0, 0.0, 0.0, false),
            (4.0, 0.0, 0.0, false),
            (8.0, 0.0, 0.0, true),
            (1000.0, 700.0, 0.0, true),
            (1000.0, 700.0, 0.15, false),
            (1000.0, 900.0, 0.0, false),
        ] {
            let after = Goodput::new(wanted, served);
            assert_eq!(
                after.is_worse_than(before, tolerance),
                is_worse,
                "{after:?}"
            );
        }
    }

    #[test]
    fn a_longer_wait_counts_unless_it_is_still_short() {
        let taking = |millis| Goodput {
            latency: Some(Duration::from_millis(millis)),
            ..Goodput::new(20.0, 20.0)
        };
        assert!(taking(1600).is_worse_than(taking(1000), 0.0));
        assert!(!taking(1400).is_worse_than(taking(1000), 0.0));
        assert!(!taking(200).is_worse_than(taking(10), 0.0));
    }
}
