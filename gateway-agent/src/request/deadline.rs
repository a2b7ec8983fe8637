//! Handles a gRPC client's deadline (`grpc-timeout`).
//!
//! The deadline caps the agent's timeouts, and also ends a response that has already started. It is
//! forwarded minus the time spent in the agent, so that backends do not work on expired calls.

use std::time::Duration;

use agent_core::classify::grpc_timeout as parse;
use fleet_config::Timeouts;
use http::{HeaderMap, HeaderName, HeaderValue, Version, request::Parts};
use tokio::time::Instant;

use crate::request::{
    agent_error::{GRPC_MESSAGE, GRPC_STATUS, OURS},
    answer::GRPC_PUSHBACK,
    client_request::ClientRequest,
};

const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// The largest number allowed in `grpc-timeout`, which the protocol limits to eight digits.
const MAX_UNITS: u128 = 99_999_999;

/// If a call has spent less than this time in the agent, its `grpc-timeout` is forwarded unchanged.
const GRAIN: Duration = Duration::from_millis(1);

/// The deadline of a gRPC call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadline {
    arrived: Instant,
    pub(crate) at: Instant,
    /// Whether the client can receive trailers, and so can be sent a gRPC status at the deadline.
    /// Over HTTP/1.1, trailers are usually lost.
    pub(crate) trailers: bool,
}

impl Deadline {
    /// Returns the deadline of a call that is arriving now, if it has a valid `grpc-timeout`
    /// header.
    pub(crate) fn of(call: &Parts) -> Option<Self> {
        let value = call.headers.get(GRPC_TIMEOUT)?.to_str().ok()?;
        let arrived = Instant::now();
        let at = arrived.checked_add(parse(value)?)?;
        Some(Self {
            arrived,
            at,
            trailers: call.version == Version::HTTP_2,
        })
    }

    /// Returns the request's deadline, if it is a gRPC call with a `grpc-timeout` header. The
    /// deadline is boxed to keep every request's future small, because few requests have one.
    #[inline]
    pub(crate) fn of_request(asked: &ClientRequest) -> Option<Box<Self>> {
        asked
            .is_call()
            .then(|| Self::of(&asked.parts).map(Box::new))?
    }

    /// Returns the time remaining until the deadline.
    pub(crate) fn left(self) -> Duration {
        self.at.saturating_duration_since(Instant::now())
    }

    /// Returns whether the deadline is so close that a failure now should be blamed on it rather
    /// than on the backend. This is the case in the last quarter of the allowed time. The margin is
    /// needed because the client and the backend run their own timers, and a backend may give up
    /// early to leave time for its response.
    pub(crate) fn runs_out(self) -> bool {
        self.left() <= (self.at - self.arrived) / 4
    }

    /// Caps `timeouts` at the time left until the deadline. The connect timeout is not capped: its
    /// expiry counts as an endpoint failure, and a short client deadline is not the endpoint's
    /// fault.
    pub(crate) fn bound(self, timeouts: Timeouts) -> Timeouts {
        let left = self.left();
        Timeouts {
            connect: timeouts.connect,
            ..timeouts.within(timeouts.total.saturating_sub(left))
        }
    }

    /// Sets the backend request's `grpc-timeout` header to the time left until the deadline, so
    /// that the backend does not work on an expired call.
    pub(crate) fn pass_on(self, headers: &mut HeaderMap) {
        if self.arrived.elapsed() < GRAIN {
            return;
        }
        if let Ok(value) = HeaderValue::try_from(format(self.left())) {
            headers.insert(GRPC_TIMEOUT, value);
        }
    }
}

/// Adjusts the retry delay (gRPC pushback) in a rejection's headers. If waiting that long would
/// take the client past its deadline, the delay is replaced with "do not retry".
pub(crate) fn bound_pushback(deadline: Instant, refusal: &mut HeaderMap) {
    let millis = refusal
        .get(GRPC_PUSHBACK)
        .and_then(|value| value.to_str().ok()?.parse().ok());
    if millis.is_some_and(|millis| {
        Duration::from_millis(millis) >= deadline.saturating_duration_since(Instant::now())
    }) {
        refusal.insert(GRPC_PUSHBACK, HeaderValue::from_static("-1"));
    }
}

/// Returns the `DEADLINE_EXCEEDED` trailers for a response that runs past the deadline.
pub(crate) fn trailers() -> HeaderMap {
    const DEADLINE_EXCEEDED: u16 = 4;
    let detail = "the call took longer than its grpc-timeout";
    HeaderMap::from_iter([
        (GRPC_STATUS, DEADLINE_EXCEEDED.into()),
        (GRPC_MESSAGE, HeaderValue::from_static(detail)),
        (OURS, HeaderValue::from_static("reason=deadline")),
    ])
}

/// Formats a duration as a `grpc-timeout` value, rounded down. Uses the smallest unit that fits,
/// starting from microseconds.
fn format(left: Duration) -> String {
    if left.as_micros() <= MAX_UNITS {
        format!("{}u", left.as_micros())
    } else if left.as_millis() <= MAX_UNITS {
        format!("{}m", left.as_millis())
    } else {
        format!("{}S", u128::from(left.as_secs()).min(MAX_UNITS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pushback_beyond_the_deadline_forbids_a_retry() {
        for (millis, said) in [(1000, "1000"), (61_000, "-1")] {
            let mut refusal = HeaderMap::from_iter([(GRPC_PUSHBACK, millis.into())]);
            bound_pushback(Instant::now() + Duration::from_secs(60), &mut refusal);
            assert_eq!(refusal[GRPC_PUSHBACK], said);
        }
    }

    #[test]
    fn deadlines_are_digits_and_a_unit() {
        for (value, expected) in [
            ("1H", Some(Duration::from_secs(3600))),
            ("2M", Some(Duration::from_secs(120))),
            ("3S", Some(Duration::from_secs(3))),
            ("250m", Some(Duration::from_millis(250))),
            ("5u", Some(Duration::from_micros(5))),
            ("7n", Some(Duration::from_nanos(7))),
            ("99999999H", Some(Duration::from_secs(99_999_999 * 3600))),
            ("123456789m", None),
            ("m", None),
            ("", None),
            ("-1m", None),
            ("5x", None),
            ("5é", None),
        ] {
            assert_eq!(parse(value), expected, "{value}");
        }
    }

    #[test]
    fn a_remaining_time_survives_writing_and_reading() {
        for left in [
            Duration::from_micros(1_500),
            Duration::from_secs(90),
            Duration::from_secs(5_000),
            Duration::from_secs(1 << 28),
        ] {
            let read = parse(&format(left)).expect("it is good");
            assert!(
                read <= left.min(Duration::from_secs(99_999_999)),
                "{read:?}"
            );
            assert!(read + left / 100 >= left.min(Duration::from_secs(99_999_999)));
        }
    }
}
