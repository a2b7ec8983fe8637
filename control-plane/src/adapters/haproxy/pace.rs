//! Decides whether a timeout is the server's fault when the log line does not say whether the request was complete.
//!
//! HAProxy logs `504 sH` both when a server hangs and when a client stops sending its request body. A server that hangs
//! answers fewer requests than before, while stalled uploads come on top of the normal traffic. So such a timeout counts
//! as a failure unless the server has kept answering promptly at about its usual rate.

use std::{collections::BTreeMap, time::Duration};

use breaker_core::shed::ShedKey;
use tokio::time::Instant;

/// The time constants of the recent rate and of the usual rate.
const RECENT: Duration = Duration::from_secs(5);
const USUAL: Duration = Duration::from_mins(5);

/// A server keeps its pace while the recent rate is at least this share of the usual rate.
const KEPT_SHARE: f64 = 0.7;

/// The most servers of one HAProxy that are followed. Every timeout of the others counts as a failure.
const SERVERS_LIMIT: usize = 4096;

/// The responses of one HAProxy's servers, by the hash of the server's name.
#[derive(Debug, Default)]
pub(super) struct Paces(BTreeMap<u64, Pace>);

#[derive(Debug)]
struct Pace {
    /// When the first and the latest response arrived.
    first: Instant,
    latest: Instant,
    /// The duration of the request that ended last.
    took: Duration,
    /// Exponentially decayed counts of responses as of `latest`, for [`RECENT`] and [`USUAL`].
    counts: [f64; 2],
}

fn key(server: &str) -> u64 {
    ShedKey::of(server.as_bytes()).bits()
}

fn decay(elapsed: Duration, constant: Duration) -> f64 {
    (-elapsed.div_duration_f64(constant)).exp()
}

impl Paces {
    /// Counts a response whose header arrived after `took`.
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

    /// Whether a server has been answering normally while a request `waited` for it in vain.
    pub(super) fn is_kept(&self, server: &str, waited: Duration, now: Instant) -> bool {
        self.0.get(&key(server)).is_some_and(|pace| {
            // An overloaded server also keeps its rate, but its responses take nearly as long as the timeout.
            let is_prompt = (now - pace.latest) + pace.took < waited / 2;
            is_prompt && pace.rate(0, RECENT, now) >= KEPT_SHARE * pace.rate(1, USUAL, now)
        })
    }

    /// Forgets servers that have not answered for a long time.
    pub(super) fn sweep(&mut self, now: Instant) {
        self.0.retain(|_, pace| now - pace.latest < USUAL);
    }
}

impl Pace {
    /// Responses per second. The divisor corrects for a server that has been followed for a short time only.
    fn rate(&self, index: usize, constant: Duration, now: Instant) -> f64 {
        let covered = constant.as_secs_f64() * (1.0 - decay(now - self.first, constant));
        self.counts[index] * decay(now - self.latest, constant) / covered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// A server answers 10 requests a second for two minutes, and then as given for the length of the timeout.
    fn is_kept(per_second: u32, took: Duration) -> bool {
        let (mut paces, start) = (Paces::default(), Instant::now());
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
