//! The Redis connection settings that are not part of the URL: TLS, sentinel credentials and
//! timeouts.

use std::{sync::Arc, time::Duration};

use crate::store::{CALL_LIMIT, StoreFiles, StoreTls};

/// The initial and maximum timeout for establishing a connection, which covers DNS, TCP, TLS and
/// `HELLO`.
const FIRST_CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// The automatic timeout for a Redis call, as a multiple of the round-trip time. The factor is
/// above 1 because a large response needs several round trips, and a lost packet adds more.
const ROUND_TRIPS: u32 = 4;

/// The upper limit on the automatic timeout for a Redis call. The limit must stay below 3 s,
/// because the record that marks a control-plane replica as alive expires after that time.
const LONGEST_CALL: Duration = Duration::from_secs(2);

/// The settings for connecting to Redis that are not part of the URL.
#[derive(Default)]
pub(crate) struct Settings {
    pub(crate) tls: StoreTls,
    /// The files that `tls` was read from, which are watched for changes.
    pub(crate) files: Option<Arc<StoreFiles>>,
    /// The user and password for the sentinels. `None` means that they need no login or accept the
    /// credentials in the URL.
    pub(crate) sentinel: Option<(Option<String>, String)>,
    /// Whether a server on another machine may be used without TLS or a credential.
    pub(crate) trusts_network: bool,
    pub(crate) timeouts: Timeouts,
}

/// The timeouts for the store. A timeout that is not set adapts to the measured latency, so that a
/// hanging nearby store is detected quickly and a distant store still works.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Timeouts {
    /// The timeout for connecting, and for queries to a sentinel.
    pub(crate) connect: Option<Duration>,
    pub(crate) call: Option<Duration>,
}

impl Timeouts {
    /// Generous timeouts for tests that check results rather than timing, because the test host may
    /// be busy.
    #[cfg(test)]
    pub(super) const LONG: Self = Self {
        connect: Some(Duration::from_secs(10)),
        call: Some(Duration::from_secs(20)),
    };

    pub(super) fn first_connect(self) -> Duration {
        self.connect.unwrap_or(FIRST_CONNECT_TIMEOUT)
    }

    /// Returns the timeout for the next attempt to connect to Redis, given the previous attempt's
    /// timeout (`limit`), duration (`took`) and outcome. Unless a fixed timeout is configured, the
    /// timeout doubles after an attempt times out, and shrinks after a fast success.
    pub(super) fn next_connect(self, limit: Duration, took: Duration, failed: bool) -> Duration {
        self.connect.unwrap_or(if !failed {
            (2 * took).max(FIRST_CONNECT_TIMEOUT).min(limit)
        } else if took >= limit {
            (2 * limit).min(MAX_CONNECT_TIMEOUT)
        } else {
            limit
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
        let free = Timeouts::default();
        let ms = Duration::from_millis;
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
