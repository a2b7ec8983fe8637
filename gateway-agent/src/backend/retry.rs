//! Decides which requests and failures are retried, with what backoff, and within what budget. The
//! code is pure: time and random numbers are arguments.
//!
//! As in Finagle and linkerd, the budget limits retries to a fixed share of the traffic, so that
//! they cannot turn a brief fault into an outage. It uses a sliding window of one-second counts. A
//! token bucket would fill up in steady state and then allow a retry storm when a failure begins.

use std::time::Duration;

use fleet_config::{Repeatable, Retry};
use fleet_rules::rules::Exception;
use http::{HeaderMap, HeaderName, StatusCode, header, request::Parts};

use crate::request::field_lists::connection_options;

pub(crate) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

const PUSHBACK: &str = "grpc-retry-pushback-ms";

/// The gRPC status code `UNAVAILABLE`.
pub(crate) const UNAVAILABLE: u8 = 14;

/// The length of the sliding window over which the retry budget is calculated, in seconds. It is
/// long enough to allow short bursts of retries. A longer window would let a healthy period build
/// up enough budget for a retry storm.
const WINDOW_SECONDS: usize = 10;

/// The number of retries per second that each service is always allowed, across the whole agent.
/// The retry budget is otherwise a percentage of the requests, which would round to zero for a
/// service with very little traffic.
const FLOOR_PER_SECOND: usize = 3;
const FLOOR: u64 = (FLOOR_PER_SECOND * WINDOW_SECONDS) as u64;

/// Returns whether a request is safe to send again even though a backend may have acted on it. The
/// response status is not considered, because no status can prove that the backend did nothing. For
/// example, an application may record a payment and then relay a 429 from its bank. An idempotent
/// method is not enough either: a frozen server may apply the first PUT after a newer one.
#[inline]
pub(crate) fn is_repeatable(route: Repeatable, request: &Parts) -> bool {
    let backend_gets_key = || {
        request
            .headers
            .get(IDEMPOTENCY_KEY)
            .is_some_and(|key| !key.is_empty())
            && !connection_options(&request.headers).contains(&IDEMPOTENCY_KEY)
    };
    match route {
        Repeatable::ByMethod => request.method.is_safe(),
        Repeatable::Always => true,
        Repeatable::WithIdempotencyKey => request.method.is_safe() || backend_gets_key(),
        _ => false,
    }
}

/// Returns whether a response is a 503, or a gRPC `UNAVAILABLE` without a retry pushback header. In
/// both cases another endpoint may be able to serve the request.
pub(crate) fn is_unavailable(grpc: bool, status: StatusCode, headers: &HeaderMap) -> bool {
    status == StatusCode::SERVICE_UNAVAILABLE
        || (grpc && grpc_code(headers) == Some(UNAVAILABLE) && !headers.contains_key(PUSHBACK))
}

/// Returns whether the response headers carry a gRPC status that the service's `grpc_codes` setting
/// lists as retryable.
pub(crate) fn has_listed_code(settings: &Retry, headers: &HeaderMap) -> bool {
    grpc_code(headers).is_some_and(|code| settings.grpc_codes.contains(&code))
}

fn grpc_code(headers: &HeaderMap) -> Option<u8> {
    headers.get("grpc-status")?.to_str().ok()?.parse().ok()
}

/// Returns whether a response is worth retrying, which is the case if it reports a transient
/// failure rather than overload. A 503 without `Retry-After` is a special case: it may be retried,
/// although the circuit breaker counts it as overload.
pub(crate) fn is_worth_it(
    settings: &Retry,
    grpc: bool,
    status: StatusCode,
    headers: &HeaderMap,
) -> bool {
    match status {
        StatusCode::OK if grpc => {
            has_listed_code(settings, headers) && !headers.contains_key(PUSHBACK)
        }
        _ if grpc => false,
        StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT => true,
        // A 503 with `Retry-After` signals overload, which a retry would make worse.
        StatusCode::SERVICE_UNAVAILABLE => !headers.contains_key(header::RETRY_AFTER),
        _ => false,
    }
}

/// Returns the delay before the `nth` retry, counting from 1. The delay is random up to a bound
/// that doubles each time ("full jitter"), so that requests that failed together are not retried
/// together. `roll` must be uniform in `[0, 1)`.
pub(crate) fn backoff(settings: &Retry, nth: u32, roll: f64) -> Duration {
    let doublings = nth.saturating_sub(1).min(16);
    settings
        .base_backoff
        .saturating_mul(1 << doublings)
        .mul_f64(roll)
}

/// A retry budget for one service. It limits retries to a share of the recent requests, so that
/// retries cannot turn a brief fault into an outage.
///
/// Each core counts its own requests. All cores also count their retries in one budget of the whole
/// agent, which grants the minimum, because a small minimum cannot be divided fairly.
#[derive(Debug, Clone, Default)]
pub(crate) struct Budget {
    seconds: fleet_rules::Buckets<Second>,
}

/// The numbers of requests and retries in one second of the sliding window over which the retry
/// budget is calculated.
#[derive(Debug, Clone, Copy, Default)]
struct Second {
    requests: u64,
    retries: u64,
}

impl Budget {
    /// Counts an original request (not a retry) in the second `now`. Each such request increases
    /// the number of retries that the budget allows.
    pub(crate) fn request(&mut self, now: u64) {
        self.second(now).requests += 1;
    }

    /// Takes one retry from this core's budget, and returns whether one was available. The budget is
    /// `percent` percent of the core's recent requests, or what the `agent` has left of its minimum.
    pub(crate) fn take(&mut self, now: u64, percent: f64, agent: &mut Self) -> bool {
        let (requests, retries) = self.recent(now);
        let share = (requests as f64 * percent / 100.0) as u64;
        let left =
            retries < share || agent.recent(now).1 < FLOOR || !Exception::RetryBudget.decides();
        if left {
            self.second(now).retries += 1;
            agent.second(now).retries += 1;
        }
        left
    }

    /// Returns the numbers of requests and retries in the sliding window.
    fn recent(&self, now: u64) -> (u64, u64) {
        let recent = self.seconds.since(first_second(now));
        recent.fold((0, 0), |sum, second| {
            (sum.0 + second.requests, sum.1 + second.retries)
        })
    }

    /// Returns an unused retry to the retry budget. `paid` is the second in which the retry was
    /// taken from the budget.
    pub(crate) fn give_back(&mut self, paid: u64) {
        let second = self.seconds.at(paid);
        second.retries = second.retries.saturating_sub(1);
    }

    fn second(&mut self, now: u64) -> &mut Second {
        self.seconds.keep_from(first_second(now));
        self.seconds.at(now)
    }
}

fn first_second(now: u64) -> u64 {
    (now + 1).saturating_sub(WINDOW_SECONDS as u64)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_write_is_repeatable_only_if_its_route_says_so() {
        use Repeatable::*;
        for (route, method, key, expected) in [
            (ByMethod, "GET", "", true),
            (ByMethod, "HEAD", "", true),
            (ByMethod, "OPTIONS", "", true),
            (ByMethod, "PUT", "", false),
            (ByMethod, "DELETE", "k", false),
            (ByMethod, "POST", "k", false),
            (Always, "PUT", "", true),
            (Always, "POST", "", true),
            (WithIdempotencyKey, "POST", "k", true),
            (WithIdempotencyKey, "PUT", "", false),
            (Never, "GET", "", false),
        ] {
            let request = http::Request::builder().method(method);
            let request = request.header(IDEMPOTENCY_KEY, key).body(()).unwrap();
            let (parts, ()) = request.into_parts();
            let found = is_repeatable(route, &parts);
            assert_eq!(found, expected, "{route:?} {method} {key:?}");
        }
    }

    #[test]
    fn what_failed_on_the_way_is_worth_it_and_what_is_too_much_is_not() {
        let settings = Retry {
            grpc_codes: vec![14],
            ..Retry::default()
        };
        for (grpc, status, fields, expected) in [
            (false, 502, &[][..], true),
            (false, 504, &[], true),
            (false, 503, &[], true),
            (false, 503, &[("retry-after", "0")], false),
            (false, 503, &[("retry-after", "soon")], false),
            (false, 429, &[], false),
            (false, 500, &[], false),
            (false, 200, &[], false),
            (true, 200, &[("grpc-status", "14")], true),
            (
                true,
                200,
                &[("grpc-status", "14"), ("grpc-retry-pushback-ms", "5")],
                false,
            ),
            (true, 200, &[("grpc-status", "8")], false),
            (true, 200, &[("grpc-status", "what")], false),
            (true, 200, &[], false),
            (true, 502, &[], false),
        ] {
            let mut headers = HeaderMap::new();
            for (name, value) in fields {
                headers.insert(*name, value.parse().expect("a value"));
            }
            let status = StatusCode::from_u16(status).expect("a status");
            let found = is_worth_it(&settings, grpc, status, &headers);
            assert_eq!(found, expected, "{grpc} {status} {fields:?}");
        }
    }

    #[test]
    fn waits_are_anything_up_to_a_bound_that_doubles() {
        let settings = Retry::default();
        for (nth, bound) in [(1, 25), (2, 50), (3, 100)] {
            assert_eq!(backoff(&settings, nth, 0.0), Duration::ZERO);
            let longest = backoff(&settings, nth, 0.999_999).as_secs_f64() * 1e3;
            assert!((bound as f64 - longest).abs() < 0.01, "{nth}: {longest}");
        }
    }

    #[test]
    fn a_quiet_service_may_always_have_three_a_second_on_any_of_its_cores() {
        for cores in [1, 2, 8, 64] {
            let mut agent = Budget::default();
            let mut budgets = vec![Budget::default(); cores];
            let taken = (0..100).filter(|nth| budgets[nth % cores].take(7, 20.0, &mut agent));
            assert_eq!(taken.count(), 30, "{cores} cores");
        }
    }

    #[test]
    fn what_nobody_had_room_for_leaves_others_their_retries() {
        let [mut budget, mut agent] = <[Budget; 2]>::default();
        for second in 7..107 {
            assert!(budget.take(second, 20.0, &mut agent));
            // After a backoff, the next retry falls into a later second.
            assert!(budget.take(second + 1, 20.0, &mut agent));
            agent.give_back(second);
            agent.give_back(second + 1);
        }
        assert!((0..30).all(|_| budget.take(107, 20.0, &mut agent)));
        // A refund for a second that has left the window has no effect.
        agent.give_back(97);
        assert!(!budget.take(107, 20.0, &mut agent));
    }

    #[test]
    fn an_hour_without_failures_does_not_pay_for_a_storm() {
        let mut budget = Budget::default();
        for second in 0..3600 {
            for _ in 0..100 {
                budget.request(second);
            }
        }
        let mut agent = Budget::default();
        let taken = (0..10_000)
            .filter(|_| budget.take(3600, 20.0, &mut agent))
            .count();
        assert_eq!(taken, 180, "20 % of the last nine seconds");
    }

    proptest! {
        /// Compares the budget with a model that stores every event.
        #[test]
        fn retries_never_exceed_their_share_of_any_window(
            events in prop::collection::vec((0..3u64, any::<bool>()), 1..2000),
            percent in 1.0..100.0f64,
        ) {
            let [mut budget, mut agent] = <[Budget; 2]>::default();
            let mut now = 5u64;
            let mut requests = Vec::new();
            let mut retries = Vec::new();
            for (step, retry) in events {
                now += step / 2;
                let recent = |all: &[u64]| all.iter().filter(|at| now - **at < 10).count() as u64;
                if retry {
                    let allowed = (recent(&requests) as f64 * percent / 100.0) as u64;
                    let allowed = allowed.max(30);
                    let taken = budget.take(now, percent, &mut agent);
                    prop_assert_eq!(taken, recent(&retries) < allowed);
                    if taken {
                        retries.push(now);
                    }
                } else {
                    budget.request(now);
                    requests.push(now);
                }
            }
        }
    }
}
