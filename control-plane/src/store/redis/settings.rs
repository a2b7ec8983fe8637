//! How to reach a Redis, beside its URL.

use std::{sync::Arc, time::Duration};

use crate::store::{CALL_LIMIT, StoreFiles, StoreTls};

/// The first and the longest time for a connection: look-up, TCP, TLS and HELLO.
const FIRST_CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// A call may take so many round trips: a large answer needs several, and a lost packet more.
const ROUND_TRIPS: u32 = 4;

/// The most that those may add up to, as a replica's presence expires after 3 s.
const LONGEST_CALL: Duration = Duration::from_secs(2);

/// See the module.
#[derive(Default)]
pub(crate) struct Settings {
    pub(crate) tls: StoreTls,
    /// Where `tls` comes from.
    pub(crate) files: Option<Arc<StoreFiles>>,
    /// User and password of the sentinels; `None`: they have none, or the URL's.
    pub(crate) sentinel: Option<(Option<String>, String)>,
    pub(crate) timeouts: Timeouts,
}

/// How long a store may take. What is not set follows its distance, so that a near one that hangs
/// is noticed soon, and a far one works.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Timeouts {
    /// To connect, and for what a sentinel is asked.
    pub(crate) connect: Option<Duration>,
    pub(crate) call: Option<Duration>,
}

impl Timeouts {
    /// For tests of what a store answers, not how soon: their host may be busy.
    #[cfg(test)]
    pub(super) const LONG: Self = Self {
        connect: Some(Duration::from_secs(10)),
        call: Some(Duration::from_secs(20)),
    };

    pub(super) fn first_connect(self) -> Duration {
        self.connect.unwrap_or(FIRST_CONNECT_TIMEOUT)
    }

    /// For the attempt after one that had `limit`, and `took` so long.
    pub(super) fn next_connect(self, limit: Duration, took: Duration, failed: bool) -> Duration {
        self.connect.unwrap_or(match failed {
            true if took >= limit => (2 * limit).min(MAX_CONNECT_TIMEOUT),
            true => limit,
            false => (2 * took).max(FIRST_CONNECT_TIMEOUT).min(limit),
        })
    }

    pub(super) fn call(self, round_trip: Duration) -> Duration {
        self.call
            .unwrap_or((ROUND_TRIPS * round_trip).clamp(CALL_LIMIT, LONGEST_CALL))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_outs_follow_the_distance_unless_they_are_set() {
        let (free, ms) = (Timeouts::default(), Duration::from_millis);
        assert_eq!(
            [1, 250, 900].map(|trip| free.call(ms(trip))),
            [300, 1000, 2000].map(ms)
        );
        assert_eq!(free.next_connect(ms(500), ms(501), true), ms(1000));
        assert_eq!(free.next_connect(ms(500), ms(1), true), ms(500));
        assert_eq!(free.next_connect(ms(4000), ms(4001), true), ms(4000));
        assert_eq!(free.next_connect(ms(4000), ms(5), false), ms(500));
        assert_eq!(Timeouts::LONG.call(ms(1)), ms(20_000));
        assert_eq!(
            Timeouts::LONG.next_connect(ms(10_000), ms(5), false),
            ms(10_000)
        );
    }
}
