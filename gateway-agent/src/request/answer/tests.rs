use agent_core::admit::rejection::RejectionReason;
use fleet_rules::{FailureKind, ids::BackendName};

use super::*;
use crate::{
    limits::{Excess, LimitedPart},
    request::validate::Invalid,
};

const fn excess(part: LimitedPart) -> Excess {
    Excess {
        part,
        size: Some(9100),
        allowed: 8192,
    }
}

const ALL: [AgentError; 21] = [
    AgentError::Invalid(Invalid::Ambiguous("why")),
    AgentError::Invalid(Invalid::TooLarge(excess(LimitedPart::Target))),
    AgentError::Invalid(Invalid::TooLarge(excess(LimitedPart::Field))),
    AgentError::Oversized(excess(LimitedPart::Header)),
    AgentError::Coded,
    AgentError::Invalid(Invalid::Connect),
    AgentError::Loop,
    AgentError::NoRoute,
    AgentError::Unconfigured,
    AgentError::NoRegion,
    AgentError::BodyTooLarge,
    AgentError::BodyStalled,
    AgentError::Limit,
    AgentError::Connect,
    AgentError::ConnectTimeout,
    AgentError::Reset,
    AgentError::Upgraded,
    AgentError::Timeout,
    AgentError::Drill(FailureKind::Http5xx),
    AgentError::OnlyIfCached,
    AgentError::Internal,
];

#[test]
fn every_fault_has_a_face_of_its_own_that_needs_no_escaping() {
    let mut reasons = std::collections::BTreeSet::new();
    for fault in ALL {
        let Face { reason, detail, .. } = fault.face();
        assert!(reasons.insert(reason), "{reason} twice");
        let plain = |b: u8| (b' '..=b'~').contains(&b) && !matches!(b, b'"' | b'\\' | b'%');
        assert!(detail.to_string().bytes().all(plain), "{detail}");
    }
}

#[test]
fn an_excess_is_answered_with_its_size_and_the_key_that_raises_it() {
    let field = excess(LimitedPart::Field);
    let unfinished = Excess {
        size: None,
        ..excess(LimitedPart::Header)
    };
    for (said, expected) in [
        (
            AgentError::Invalid(Invalid::TooLarge(field)),
            "a field is longer than limits.max_field_bytes of the host file: 9100 bytes, 8192 are allowed",
        ),
        (
            AgentError::Oversized(field),
            "a field of the response is longer than upstream.max_field_bytes of the host file: 9100 bytes, 8192 are allowed",
        ),
        (
            AgentError::Oversized(unfinished),
            "all fields of the response are longer than upstream.max_header_bytes of the host file: more than 8192 bytes",
        ),
    ] {
        let Body::Full(text) = fault(said, None, RejectionStatus::Unavailable, false).into_body()
        else {
            panic!("no text")
        };
        let text = String::from_utf8_lossy(&text);
        assert!(text.contains(&format!("\"{expected}\"")), "{text}");
        let grpc = fault(said, None, RejectionStatus::Unavailable, true);
        assert_eq!(grpc.headers()[GRPC_MESSAGE], expected);
    }
}

#[test]
fn a_refused_method_is_answered_with_the_allowed_ones() {
    let refused = fault(
        AgentError::Invalid(Invalid::Connect),
        None,
        RejectionStatus::Unavailable,
        false,
    );
    let allowed = refused.headers()[header::ALLOW].to_str().expect("text");
    assert!(allowed.starts_with("GET, HEAD, POST") && !allowed.contains("CONNECT"));
}

#[test]
fn answers_after_each_other_are_each_about_their_own() {
    let at = |revision| Version { epoch: 1, revision };
    let answer = |reason, backend, version| {
        let refusal = Rejected {
            reason,
            retry_after: Duration::from_secs(1),
            version,
            backend: BackendName::parse(backend).expect("a name"),
        };
        let response = refused(&refusal, RejectionStatus::Unavailable, false);
        let Body::Full(text) = response.body() else {
            panic!("no text")
        };
        let text = String::from_utf8(text.to_vec()).expect("text");
        let ours = response.headers()[OURS].to_str().expect("text").to_owned();
        (text, ours)
    };
    let open = RejectionReason::Open;
    let ramp = RejectionReason::Ramp;
    for (reason, backend, version) in [
        (open, "a/x", at(1)),
        (open, "a/x", at(1)),
        (open, "a/x", at(2)),
        (ramp, "a/x", at(2)),
        (ramp, "b/x", at(2)),
        (open, "a/x", at(1)),
    ] {
        let (text, ours) = answer(reason, backend, version);
        let reason = reason.as_str();
        let revision = version.revision;
        assert!(text.contains(&format!(
            "\"reason\":\"{reason}\",\"backend\":\"{backend}\""
        )));
        let expected = format!("reason={reason}; backend={backend}; decision=1.{revision}");
        assert_eq!(ours, expected);
    }
    // Both failures have the reason code `drill` but different statuses, so they must not share a
    // cached body.
    for kind in [FailureKind::Connect, FailureKind::Http5xx] {
        let response = fault(
            AgentError::Drill(kind),
            Some(("a/x", at(1))),
            RejectionStatus::Unavailable,
            false,
        );
        let status = format!("\"status\":{},", response.status().as_u16());
        let Body::Full(text) = response.body() else {
            panic!("no text")
        };
        let text = String::from_utf8_lossy(text);
        assert!(text.contains(&status), "{text}");
    }
}

#[test]
fn a_quota_is_sent_as_whole_requests_in_whole_seconds() {
    for (rate, expected) in [
        (500.0, (500, 1)),
        (1.5, (3, 2)),
        (1.9, (19, 10)),
        (1234.5, (1234, 1)),
        (0.5, (1, 2)),
        (0.3, (3, 10)),
        (0.01, (1, 100)),
        (0.77, (10, 13)),
        (0.997, (59, 60)),
    ] {
        assert_eq!(policy(rate), expected, "{rate}");
    }
}

#[test]
fn retry_after_is_in_whole_seconds_and_never_zero() {
    for (millis, seconds) in [(0, 1), (1, 1), (1000, 1), (1001, 2), (2999, 3)] {
        assert_eq!(
            whole_seconds(Duration::from_millis(millis)),
            seconds,
            "{millis}"
        );
    }
}

#[test]
fn rejection_status_applies_to_a_full_service_but_not_to_a_broken_agent_or_backend() {
    for (error, status, grpc_status) in [
        (AgentError::Limit, 429, "8"),
        (AgentError::NoEndpoints, 429, "8"),
        (AgentError::NoRegion, 429, "8"),
        (AgentError::Full, 503, "14"),
        (AgentError::ShuttingDown, 503, "14"),
        (AgentError::Unconfigured, 503, "14"),
        (AgentError::Connect, 502, "14"),
    ] {
        let response = |grpc| fault(error, None, RejectionStatus::TooManyRequests, grpc);
        assert_eq!(response(false).status(), status, "{error:?}");
        assert_eq!(response(true).headers()[GRPC_STATUS], grpc_status);
    }
}
