//! Decides whether a timeout is the server's fault when the log line does not say whether the request was complete.
//!
//! HAProxy logs `504 sH` both when a server hangs and when a client stops sending its request body.
//! A server that hangs responds to fewer requests than before, whereas stalled uploads add to the
//! normal traffic. Such a timeout therefore counts as a failure unless the server is still
//! responding promptly at about its baseline rate.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::shed::ShedKey;
use tokio::time::Instant;

/// The time constants of two moving averages of a server's response rate: the recent rate
/// (`RECENT`) and the baseline rate (`USUAL`). Comparing the two rates shows whether the server has
/// slowed down.
const RECENT: Duration = Duration::from_secs(5);
const USUAL: Duration = Duration::from_mins(5);

/// The fraction of its baseline response rate that a server must keep up to count as healthy.
const KEPT_SHARE: f64 = 0.7;

/// The maximum number of servers whose response rate is tracked for one HAProxy. A timeout at a
/// server that is not tracked always counts as that server's failure.
const SERVERS_LIMIT: usize = 4096;

/// The response rates of one HAProxy's servers, keyed by the hash of the server's name.
#[derive(Debug, Default)]
pub(super) struct Paces(BTreeMap<u64, Pace>);

#[derive(Debug)]
struct Pace {
    /// When the server's first and most recent successful responses were logged.
    first: Instant,
    latest: Instant,
    /// The latency of the server's latest response.
    took: Duration,
    /// Two exponentially decaying counts of the server's responses, as of the time `latest`. The
    /// first decays with the time constant [`RECENT`], and the second with [`USUAL`].
    counts: [f64; 2],
}

fn key(server: &str) -> u64 {
    ShedKey::of(server.as_bytes()).bits()
}

fn decay(elapsed: Duration, constant: Duration) -> f64 {
    (-elapsed.div_duration_f64(constant)).exp()
}

impl Paces {
    /// Counts a successful response towards the response rate of `server`. `took` is the time until
    /// the response headers arrived.
    pub(super) fn count_response(&mut self, server: &str, took: Duration, now: Instant) {
        let key = key(server);
        if self.0.len() >= SERVERS_LIMIT && !self.0.contains_key(&key) {
            return;
        }
        let pace = self.0.entry(key).or_insert(Pace {
            first: now,
            latest: now,
            took,
            counts: [0.0; 2],
        });
        for (count, constant) in pace.counts.iter_mut().zip([RECENT, USUAL]) {
            *count = *count * decay(now - pace.latest, constant) + 1.0;
        }
        pace.latest = now;
        pace.took = took;
    }

    /// Returns whether `server` is still responding promptly and at about its normal rate. If so, a
    /// request that timed out after `waited` is not counted as the server's failure.
    pub(super) fn is_kept(&self, server: &str, waited: Duration, now: Instant) -> bool {
        self.0.get(&key(server)).is_some_and(|pace| {
            // Require the server's latest response to be recent and fast. A normal response rate
            // alone does not prove health: an overloaded server keeps up its rate, but its
            // responses take nearly as long as the timeout.
            let is_prompt = (now - pace.latest) + pace.took < waited / 2;
            is_prompt && pace.rate(0, RECENT, now) >= KEPT_SHARE * pace.rate(1, USUAL, now)
        })
    }

    /// Stops tracking the response rate of servers that have not responded for a long time.
    pub(super) fn sweep(&mut self, now: Instant) {
        self.0.retain(|_, pace| now - pace.latest < USUAL);
    }
}

impl Pace {
    /// Returns the server's recent (`index` 0) or baseline (`index` 1) rate, in responses per
    /// second. `constant` is the time constant of that moving average. The result is corrected for
    /// a server that has only been tracked for a short time.
    fn rate(&self, index: usize, constant: Duration, now: Instant) -> f64 {
        let covered = constant.as_secs_f64() * (1.0 - decay(now - self.first, constant));
        self.counts[index] * decay(now - self.latest, constant) / covered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// Returns whether a server counts as healthy after it serves 10 requests per second for two
    /// minutes, and then `per_second` for the length of the timeout.
    fn is_kept(per_second: u32, took: Duration) -> bool {
        let mut paces = Paces::default();
        let start = Instant::now();
        let onset = start + Duration::from_mins(2);
        for n in 0..1200 {
            paces.count_response(
                "s/a",
                Duration::ZERO,
                start + n * Duration::from_millis(100),
            );
        }
        for n in 1..=30 * per_second {
            paces.count_response("s/a", took, onset + n * Duration::from_secs(1) / per_second);
        }
        assert!(!paces.is_kept("s/b", TIMEOUT, onset + TIMEOUT));
        paces.is_kept("s/a", TIMEOUT, onset + TIMEOUT)
    }

    #[test]
    fn only_a_server_that_answers_as_before_is_excused() {
        let quick = Duration::from_millis(20);
        assert!(is_kept(10, quick));
        assert!(!is_kept(0, quick), "it hangs");
        assert!(!is_kept(5, quick), "half of its requests hang");
        assert!(!is_kept(10, Duration::from_secs(25)), "it is overloaded");
    }
}
