//! Classifies a response as a success, failure or overload of its backend.
//!
//! Failures and overloads that are evident from the status are counted as soon as the response
//! headers arrive, so that the fleet learns of them immediately. Everything else is counted when
//! the body ends, because the backend can still fail until then: a response that is cut off counts
//! as a `Reset`. gRPC carries its status in `grpc-status`, which is usually a trailer but can be a
//! header.

use std::time::{Duration, SystemTime};

use fleet_rules::{
    outcome::{FailureKind, OutcomeClass},
    step::MAX_RETRY_AFTER,
};
use http::{HeaderMap, StatusCode, header};

/// The header in which language model APIs give the retry delay, in milliseconds.
const RETRY_AFTER_MS: &str = "retry-after-ms";

/// Words from the messages with which the gateways and tower layers of all releases reject a call.
const REJECTIONS: [&str; 3] = [
    "is not accepting this request right now",
    "is not admitting calls (reason",
    "has spare capacity",
];

/// An error that arrives sooner than this is assumed to have cost the backend no work and no wait.
pub(crate) const QUICK_ERROR: Duration = Duration::from_millis(200);

/// The outcome of a request, with the retry delay that the backend asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verdict {
    /// Whether the request succeeded, failed, met an overloaded backend, or was abandoned by its
    /// client.
    pub class: OutcomeClass,
    /// The delay from the backend's Retry-After or gRPC pushback, if any.
    pub retry_after: Option<Duration>,
}

impl Verdict {
    /// Returns a request outcome of the given class, for which the backend asked for no retry
    /// delay.
    pub(crate) const fn of(class: OutcomeClass) -> Self {
        Self {
            class,
            retry_after: None,
        }
    }

    /// Returns the verdict for a request that failed without a response.
    pub const fn failure(kind: FailureKind) -> Self {
        Self::of(OutcomeClass::Failure(kind))
    }
}

/// Returns whether the content type is gRPC. gRPC-Web carries its status in the body, and is
/// treated as plain HTTP.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let value = headers.get(header::CONTENT_TYPE).map(|v| v.as_bytes());
    let rest = value.and_then(|value| value.strip_prefix(b"application/grpc"));
    rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

/// Classifies a response as a success, failure or overload from its status and headers alone.
/// Returns `None` if the outcome is not known until the body ends.
pub fn at_header(grpc: bool, status: StatusCode, headers: &HeaderMap) -> Option<Verdict> {
    if grpc && headers.contains_key("grpc-status") {
        return Some(of_grpc(headers));
    }
    match OutcomeClass::of_http_status(status.as_u16()) {
        OutcomeClass::Success => None,
        class => Some(Verdict {
            class,
            retry_after: retry_after(headers, SystemTime::now),
        }),
    }
}

/// Classifies a response whose body ended normally as a success, failure or overload. A gRPC
/// response without `grpc-status` is a failure, because clients see it as `UNKNOWN`.
pub fn at_end(grpc: bool, status: StatusCode, trailers: Option<&HeaderMap>) -> Verdict {
    match trailers {
        _ if !grpc || status != StatusCode::OK => Verdict::of(OutcomeClass::Success),
        Some(trailers) if trailers.contains_key("grpc-status") => of_grpc(trailers),
        _ => Verdict::failure(FailureKind::Grpc),
    }
}

/// Classifies a gRPC response as a success, failure or overload from the `grpc-status` in its
/// headers or trailers. A non-numeric status counts as `UNKNOWN`, as the gRPC specification
/// requires.
fn of_grpc(headers: &HeaderMap) -> Verdict {
    const UNKNOWN: u32 = 2;
    let status = headers.get("grpc-status").and_then(|v| v.to_str().ok());
    let status = status.and_then(|s| s.parse().ok()).unwrap_or(UNKNOWN);
    let pushback = headers.get("grpc-retry-pushback-ms");
    let wait = pushback.and_then(|v| v.to_str().ok()?.parse().ok());
    Verdict {
        class: match OutcomeClass::of_grpc_status(status, pushback.is_some()) {
            OutcomeClass::Failure(_) if quotes_rejection(headers) => OutcomeClass::Overload,
            class => class,
        },
        // In gRPC, a negative retry delay (`grpc-retry-pushback-ms`) means "do not retry", so it
        // results in `None`.
        retry_after: wait.map(|ms| Duration::from_millis(ms).min(MAX_RETRY_AFTER)),
    }
}

/// Returns whether a gRPC error passes on an agent's rejection of a call that the backend made.
/// Services usually copy their callee's message into their own error, but not its pushback.
fn quotes_rejection(headers: &HeaderMap) -> bool {
    headers.get("grpc-message").is_some_and(|message| {
        let message = crate::chain::baggage::decode(message.as_bytes());
        let message = String::from_utf8_lossy(&message);
        REJECTIONS.iter().any(|words| message.contains(words))
    })
}

/// Returns the retry delay that a response asks for. `retry-after-ms` is preferred to `Retry-After`
/// because it is more precise. Invalid values are ignored.
///
/// If `Retry-After` is a date, the delay is measured from the response's `Date` header, or from
/// this host's clock if that header is missing.
fn retry_after(headers: &HeaderMap, now: impl Fn() -> SystemTime) -> Option<Duration> {
    let millis = headers
        .get(RETRY_AFTER_MS)
        .and_then(|v| v.to_str().ok()?.trim().parse::<f64>().ok());
    if let Some(wait) = millis.and_then(|millis| Duration::try_from_secs_f64(millis / 1e3).ok()) {
        return Some(wait.min(MAX_RETRY_AFTER));
    }
    let value = headers.get(header::RETRY_AFTER)?.to_str().ok()?.trim();
    let wait = match value.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let until = httpdate::parse_http_date(value).ok()?;
            let sent = headers
                .get(header::DATE)
                .and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
            let sent = sent.unwrap_or_else(now);
            until.duration_since(sent).unwrap_or_default()
        }
    };
    Some(wait.min(MAX_RETRY_AFTER))
}

/// A response in which an overloaded backend rejects a request without processing it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OverloadResponse {
    /// The retry delay that the backend sent, if any.
    pub(crate) wait: Option<Duration>,
}

/// Detects whether a response is an overload rejection: a 429, a 503 with Retry-After, or a gRPC
/// error with a retry delay (pushback).
///
/// Returns `None` for any other response. It also returns `None` if a gRPC pushback forbids
/// retries, because such a response must reach the client unchanged.
pub fn refusal(grpc: bool, status: StatusCode, headers: &HeaderMap) -> Option<OverloadResponse> {
    let wait = match status {
        StatusCode::OK if grpc && headers.contains_key("grpc-status") => {
            let verdict = of_grpc(headers);
            let wait = verdict.retry_after?;
            (verdict.class == OutcomeClass::Overload).then_some(Some(wait))?
        }
        StatusCode::TOO_MANY_REQUESTS => retry_after(headers, SystemTime::now),
        StatusCode::SERVICE_UNAVAILABLE
            if headers.contains_key(header::RETRY_AFTER)
                || headers.contains_key(RETRY_AFTER_MS) =>
        {
            retry_after(headers, SystemTime::now)
        }
        _ => return None,
    };
    Some(OverloadResponse { wait })
}

/// Returns whether a rejection is caused by a quota (429 or `RESOURCE_EXHAUSTED`), which other
/// endpoints would enforce as well.
pub fn is_over_quota(grpc: bool, status: StatusCode, headers: &HeaderMap) -> bool {
    let exhausted = grpc && headers.get("grpc-status").is_some_and(|code| code == "8");
    status == StatusCode::TOO_MANY_REQUESTS || exhausted
}

/// Parses a `grpc-timeout` value, which consists of one to eight digits and a unit.
pub fn grpc_timeout(value: &str) -> Option<Duration> {
    let (digits, unit) = value.split_at_checked(value.len().checked_sub(1)?)?;
    let good = (1..=8).contains(&digits.len()) && digits.bytes().all(|b| b.is_ascii_digit());
    let count: u64 = good.then(|| digits.parse().ok())??;
    Some(match unit {
        "H" => Duration::from_secs(count * 3600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

/// Returns whether the response headers indicate an error, which the backend may have sent without
/// doing any work.
#[inline]
pub fn is_error(grpc: bool, status: StatusCode, headers: &HeaderMap) -> bool {
    status.as_u16() >= 400 || (grpc && headers.get("grpc-status").is_some_and(|code| code != "0"))
}

/// Returns whether the concurrency limit should count a response that took `waited` as served.
///
/// A slow client error, such as a 401 after a password check, is ordinary work. If it counted as a lost
/// request, one client's wrong passwords could lower the limit for all clients.
#[inline]
pub fn is_served(grpc: bool, status: StatusCode, headers: &HeaderMap, waited: Duration) -> bool {
    !is_error(grpc, status, headers)
        || (waited >= QUICK_ERROR
            && at_header(grpc, status, headers)
                .is_none_or(|verdict| verdict.class == OutcomeClass::Success))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slow_client_error_counts_as_served() {
        for (status, grpc_status, expected) in [
            (200, None, [true, true]),
            (401, None, [false, true]),
            (429, None, [false, false]),
            (500, None, [false, false]),
            (200, Some("5"), [false, true]),
            (200, Some("14"), [false, false]),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let headers = headers(grpc_status.map(|code| ("grpc-status", code)).as_slice());
            let served = [5, 300].map(|ms| {
                is_served(
                    grpc_status.is_some(),
                    status,
                    &headers,
                    Duration::from_millis(ms),
                )
            });
            assert_eq!(served, expected, "{status} {grpc_status:?}");
        }
    }

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let pair = |(name, value): &(&'static str, &str)| {
            let value = value.parse().expect("a header value");
            (http::HeaderName::from_static(name), value)
        };
        pairs.iter().map(pair).collect()
    }

    #[test]
    fn statuses_are_settled_at_the_header_unless_good() {
        use FailureKind::*;
        use OutcomeClass::*;
        for (status, expected) in [
            (200, None),
            (404, None),
            (500, Some(Failure(Http5xx))),
            (502, Some(Failure(Http5xx))),
            (503, Some(Overload)),
            (429, Some(Overload)),
        ] {
            let status = StatusCode::from_u16(status).expect("a status");
            let verdict = at_header(false, status, &HeaderMap::new());
            assert_eq!(verdict.map(|v| v.class), expected, "{status}");
        }
    }

    #[test]
    fn a_wait_in_milliseconds_comes_before_one_in_seconds() {
        let wait =
            |pairs: &[_]| refusal(false, StatusCode::SERVICE_UNAVAILABLE, &headers(pairs))?.wait;
        let exact = ("retry-after-ms", "1500");
        let seconds = ("retry-after", "2");
        assert_eq!(wait(&[exact]), Some(Duration::from_millis(1500)));
        assert_eq!(wait(&[exact, seconds]), Some(Duration::from_millis(1500)));
        assert_eq!(
            wait(&[("retry-after-ms", "-1"), seconds]),
            Some(Duration::from_secs(2))
        );
    }

    #[test]
    fn grpc_is_judged_by_its_status() {
        use FailureKind::*;
        use OutcomeClass::*;
        for (status, expected) in [
            ("0", Success),
            ("5", Success),
            ("14", Failure(Grpc)),
            ("8", Overload),
            ("what", Failure(Grpc)),
        ] {
            let fields = headers(&[("grpc-status", status)]);
            let verdict = at_header(true, StatusCode::OK, &fields).expect("decided");
            assert_eq!(verdict.class, expected, "{status}");
            let verdict = at_end(true, StatusCode::OK, Some(&fields));
            assert_eq!(verdict.class, expected, "{status}");
            assert_eq!(at_header(false, StatusCode::OK, &fields), None);
        }
        let missing = at_end(true, StatusCode::OK, None);
        assert_eq!(missing, Verdict::failure(Grpc));
    }

    #[test]
    fn an_error_that_quotes_a_rejection_is_an_overload() {
        for (status, message, is_overload) in [
            (
                "14",
                "stock/east is not admitting calls (reason: open)",
                true,
            ),
            ("13", "failed:%20no%20region%20has%20spare%20capacity", true),
            ("14", "the database is unreachable", false),
            ("5", "no shelf has spare capacity", false),
        ] {
            let fields = headers(&[("grpc-status", status), ("grpc-message", message)]);
            let class = at_end(true, StatusCode::OK, Some(&fields)).class;
            assert_eq!(class == OutcomeClass::Overload, is_overload, "{message}");
        }
    }

    #[test]
    fn pushback_makes_unavailable_an_overload() {
        for (pushback, wait) in [("250", Some(Duration::from_millis(250))), ("-1", None)] {
            let fields = headers(&[("grpc-status", "14"), ("grpc-retry-pushback-ms", pushback)]);
            let verdict = at_end(true, StatusCode::OK, Some(&fields));
            assert_eq!(verdict.class, OutcomeClass::Overload);
            assert_eq!(verdict.retry_after, wait);
        }
    }

    #[test]
    fn retry_after_is_seconds_or_a_date_and_capped() {
        let now = || httpdate::parse_http_date("Mon, 23 Nov 2026 10:00:00 GMT").expect("a date");
        for (value, expected) in [
            ("7", Some(7)),
            ("Mon, 23 Nov 2026 10:00:12 GMT", Some(12)),
            ("Mon, 23 Nov 2026 09:00:00 GMT", Some(0)),
            ("86400", Some(300)),
            ("soon", None),
            ("-3", None),
        ] {
            let found = retry_after(&headers(&[("retry-after", value)]), now);
            assert_eq!(found, expected.map(Duration::from_secs), "{value}");
        }
    }

    #[test]
    fn a_dated_retry_after_counts_from_the_answer_s_own_date() {
        let now = || httpdate::parse_http_date("Mon, 23 Nov 2026 10:00:00 GMT").expect("a date");
        for (sent, expected) in [
            // The backend's clock differs from this host's by an hour, so the delay must be
            // measured from its `Date` header.
            ("Mon, 23 Nov 2026 11:00:08 GMT", 4),
            ("Mon, 23 Nov 2026 11:00:30 GMT", 0),
            ("nonsense", 300),
        ] {
            let fields = [
                ("retry-after", "Mon, 23 Nov 2026 11:00:12 GMT"),
                ("date", sent),
            ];
            let found = retry_after(&headers(&fields), now);
            assert_eq!(found, Some(Duration::from_secs(expected)), "{sent}");
        }
    }

    #[test]
    fn a_refusal_says_that_there_is_too_much_to_do_and_mostly_for_how_long() {
        let refused = |seconds: Option<u64>| {
            let wait = seconds.map(Duration::from_secs);
            Some(OverloadResponse { wait })
        };
        for (grpc, status, fields, expected) in [
            (false, 429, &[][..], refused(None)),
            (false, 429, &[("retry-after", "20")], refused(Some(20))),
            (false, 503, &[("retry-after", "20")], refused(Some(20))),
            (false, 503, &[("retry-after", "soon")], refused(None)),
            (false, 503, &[], None),
            (false, 500, &[("retry-after", "20")], None),
            (true, 429, &[], refused(None)),
            (
                true,
                200,
                &[("grpc-status", "14"), ("grpc-retry-pushback-ms", "2000")],
                refused(Some(2)),
            ),
            (
                true,
                200,
                &[("grpc-status", "8"), ("grpc-retry-pushback-ms", "2000")],
                refused(Some(2)),
            ),
            (
                true,
                200,
                &[("grpc-status", "14"), ("grpc-retry-pushback-ms", "-1")],
                None,
            ),
            (
                true,
                200,
                &[("grpc-status", "5"), ("grpc-retry-pushback-ms", "2000")],
                None,
            ),
            (true, 200, &[("grpc-status", "8")], None),
            (true, 200, &[], None),
        ] {
            let status = StatusCode::from_u16(status).expect("a status");
            let found = refusal(grpc, status, &headers(fields));
            assert_eq!(found, expected, "{grpc} {status} {fields:?}");
        }
    }

    #[test]
    fn grpc_is_known_by_its_content_type() {
        for (value, expected) in [
            ("application/grpc", true),
            ("application/grpc+proto", true),
            ("application/grpc;x=y", true),
            ("application/grpc-web", false),
            ("application/json", false),
        ] {
            assert_eq!(is_grpc(&headers(&[("content-type", value)])), expected);
        }
    }
}
