//! Tests which regions each kind of request may use, for every value of `failover.interchangeable`.

mod site;

use std::time::Duration;

use agent_core::admit::rejection::RejectionReason;
use fleet_rules::{Timestamp, breaker::TrialOutcome};
use http::StatusCode;

use self::site::{ALL, Answer, Endpoint, Kind, READS, REPEATABLE, agent};
use super::{
    GET, OK,
    backpressure::{limit, sent},
    endpoints::Same,
    other_endpoint::near_and_far,
    retries::nobody,
    rig::{Rig, Scripted, plain_fleet},
};

const TRUE: &str = "interchangeable: true";
const FOR_REPEATABLE: &str = "interchangeable: for_repeatable";
const UNSET: &str = "";
const FALSE: &str = "interchangeable: false";

const BUSY: StatusCode = StatusCode::SERVICE_UNAVAILABLE;

/// Each setting, with the requests that go to the second region.
type Table = [(&'static str, &'static [&'static [Kind]]); 4];

const WHILE_UP: Table = [
    (TRUE, ALL),
    (FOR_REPEATABLE, &[READS, REPEATABLE]),
    (UNSET, &[]),
    (FALSE, &[]),
];

const WHILE_DOWN: Table = [
    (TRUE, ALL),
    (FOR_REPEATABLE, &[READS, REPEATABLE]),
    (UNSET, &[READS]),
    (FALSE, &[]),
];

/// Returns every setting with every kind of request, and whether the table lists that kind.
fn cases(table: Table) -> impl Iterator<Item = (&'static str, Kind, bool)> {
    table.into_iter().flat_map(|(setting, listed)| {
        let kinds = ALL.concat().into_iter();
        kinds.map(move |kind| (setting, kind, listed.concat().contains(&kind)))
    })
}

/// Sends one request through a new agent, after `prepare` has changed that agent's view. Both regions
/// would serve it. Returns the answer, and the number of requests that each region got.
async fn outcome(failover: &str, kind: Kind, prepare: impl Fn(&Rig)) -> (Answer, [usize; 2]) {
    let near = Endpoint::start(StatusCode::OK).await;
    let far = Endpoint::start(StatusCode::OK).await;
    let short_queue = "limits: {queue_timeout: 10ms}";
    let rig = agent(&[near.address], &far, failover, short_queue);
    prepare(&rig);
    (kind.send(&rig).await, [near.requests(), far.requests()])
}

/// Makes an agent believe that something is wrong with region `r`.
type Fault = fn(&Rig);

fn open(rig: &Rig) {
    rig.refuse("r", RejectionReason::Open, Duration::MAX);
}

fn slow(rig: &Rig) {
    let century = Duration::from_hours(24 * 365 * 100);
    let avoid = &rig.backend("r").shared.avoid;
    avoid.slow(Timestamp::default(), century);
}

fn fail_health_checks(rig: &Rig) {
    rig.backend("r").shared.avoid.set_unhealthy(true);
}

/// Checks that the agent rejected a request for `reason`, and told the client when to try again.
fn assert_rejected(kind: Kind, answer: &Answer, reason: &str) {
    let expected = match kind {
        Kind::Grpc(_) => ["grpc-status: 14", "grpc-retry-pushback-ms: ", reason],
        _ => ["http/1.1 503", "retry-after: ", reason],
    };
    for part in expected {
        assert!(answer.head.contains(part), "{kind:?}: {answer:?}");
    }
}

#[tokio::test]
async fn a_healthy_first_region_gets_every_request() {
    for (setting, kind, _) in cases(WHILE_UP) {
        let (answer, got) = outcome(setting, kind, |_| {}).await;
        assert!(answer.is_served, "{setting} {kind:?}: {answer:?}");
        assert_eq!(got, [1, 0], "{setting} {kind:?}");
    }
}

#[tokio::test]
async fn a_slow_region_loses_only_the_requests_that_the_service_lets_go() {
    for (setting, kind, leaves) in cases(WHILE_UP) {
        let (answer, got) = outcome(setting, kind, slow).await;
        assert!(answer.is_served, "{setting} {kind:?}: {answer:?}");
        let expected = if leaves { [0, 1] } else { [1, 0] };
        assert_eq!(got, expected, "{setting} {kind:?}");
    }
}

#[tokio::test]
async fn only_the_requests_that_the_service_lets_go_overflow_from_a_full_region() {
    for (setting, kind, leaves) in cases(WHILE_UP) {
        let (answer, got) = outcome(setting, kind, |rig| limit(rig, "r", 0)).await;
        assert_eq!(answer.is_served, leaves, "{setting} {kind:?}: {answer:?}");
        assert_eq!(got, [0, usize::from(leaves)], "{setting} {kind:?}");
    }
}

#[tokio::test]
async fn requests_that_may_not_leave_a_region_that_is_down_are_told_to_try_again() {
    let faults: [(Fault, &str); 2] = [
        (open, "reason=open"),
        (fail_health_checks, "reason=write_region"),
    ];
    for (fault, reason) in faults {
        for (setting, kind, leaves) in cases(WHILE_DOWN) {
            let (answer, got) = outcome(setting, kind, fault).await;
            // A read that may go nowhere else is still tried at an unhealthy endpoint.
            let stays = !leaves && READS.contains(&kind) && reason == "reason=write_region";
            let case = format!("{reason} {setting} {kind:?}: {answer:?}");
            assert_eq!(got, [stays, leaves].map(usize::from), "{case}");
            assert_eq!(answer.is_served, stays || leaves, "{case}");
            if !answer.is_served {
                assert_rejected(kind, &answer, reason);
            }
        }
    }
}

#[tokio::test]
async fn no_write_leaves_a_write_region_that_refuses_connections() {
    for (setting, kind, may_leave) in cases(WHILE_DOWN) {
        // An upgrade request has only one attempt.
        let leaves = may_leave && !matches!(kind, Kind::WebSocket(_));
        let far = Endpoint::start(StatusCode::OK).await;
        let rig = agent(&[nobody(), nobody()], &far, setting, "");
        let answer = kind.send(&rig).await;
        assert_eq!(answer.is_served, leaves, "{setting} {kind:?}: {answer:?}");
        assert_eq!(far.requests(), usize::from(leaves), "{setting} {kind:?}");
    }
}

#[tokio::test]
async fn a_retry_changes_its_region_only_if_the_service_lets_the_request_go() {
    for retry in ["", "retry: {}"] {
        for (setting, kind, may_leave) in cases(WHILE_UP) {
            let is_repeatable = [READS, REPEATABLE].concat().contains(&kind);
            // Other tests say which of the remaining requests may be sent twice.
            if may_leave && !is_repeatable {
                continue;
            }
            let near = Endpoint::start(BUSY).await;
            let far = Endpoint::start(StatusCode::OK).await;
            let rig = agent(&[near.address], &far, setting, retry);
            let answer = kind.send(&rig).await;
            let case = format!("{retry} {setting} {kind:?}: {answer:?}");
            assert_eq!(answer.is_served, may_leave, "{case}");
            assert_eq!(far.requests(), usize::from(may_leave), "{case}");
        }
    }
}

#[tokio::test]
async fn a_repeatable_request_gets_its_second_attempt_in_the_write_region() {
    for setting in [UNSET, FALSE] {
        for kind in [READS, REPEATABLE].concat() {
            let near = [Endpoint::start(BUSY).await, Endpoint::start(BUSY).await];
            let far = Endpoint::start(StatusCode::OK).await;
            let rig = agent(&near.each_ref().map(|one| one.address), &far, setting, "");
            assert!(!kind.send(&rig).await.is_served);
            let got = [&near[0], &near[1], &far].map(Endpoint::requests);
            assert_eq!(got, [1, 1, 0], "{setting} {kind:?}");
        }
    }
}

#[tokio::test]
async fn no_request_leaves_if_one_endpoint_rejects_it_and_the_other_has_stopped() {
    for kind in ALL.concat() {
        let busy = Endpoint::start(BUSY).await;
        let far = Endpoint::start(StatusCode::OK).await;
        let no_ejection = "ejection: {consecutive_failures: 0}";
        let rig = agent(&[busy.address, nobody()], &far, UNSET, no_ejection);
        for _ in 0..10 {
            kind.send(&rig).await;
        }
        assert_eq!(far.requests(), 0, "{kind:?}");
    }
}

#[tokio::test]
async fn only_a_read_is_resent_to_a_standby_after_the_breaker_has_opened() {
    let put = "PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n";
    let route = "routes: [{path_prefix: /, repeatable: true}]";
    for (request, leaves) in [(GET, true), (put, false)] {
        let (near, far) = (Scripted::start().await, Same::start(StatusCode::OK).await);
        let file = near_and_far(&[near.address], &far, "");
        let rig = Rig::start(&file.replace("routes: [{path_prefix: /}]", route));
        let mut client = sent(&rig, request).await;
        let mut upstream = near.accept().await;
        upstream.head().await;
        open(&rig);
        drop(upstream);
        let head = client.head().await;
        assert_eq!(head.starts_with("http/1.1 200"), leaves, "{head}");
        assert_eq!(far.requests(), usize::from(leaves));
    }
}

#[tokio::test]
async fn a_repeatable_put_whose_connection_broke_is_resent_within_its_region() {
    let (near, far) = (Scripted::start().await, Endpoint::start(BUSY).await);
    let rig = agent(&[near.address], &far, UNSET, "retry: {}");
    let put = "PUT /repeatable HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n";
    let mut client = sent(&rig, put).await;
    near.accept().await.head().await;
    let mut upstream = near.accept().await;
    upstream.head().await;
    upstream.write(OK).await;
    assert!(client.head().await.starts_with("http/1.1 200"));
    assert_eq!(far.requests(), 0);
}

#[tokio::test]
async fn reads_return_together_with_the_writes() {
    let near = Endpoint::start(StatusCode::OK).await;
    let far = Endpoint::start(StatusCode::OK).await;
    let rig = agent(&[near.address], &far, UNSET, "");
    let (read, write) = (Kind::Http("GET", "/"), Kind::Http("POST", "/"));
    fail_health_checks(&rig);
    assert!(read.send(&rig).await.is_served);
    assert!(!write.send(&rig).await.is_served);
    rig.backend("r").shared.avoid.set_unhealthy(false);
    assert!(write.send(&rig).await.is_served);
    assert!(read.send(&rig).await.is_served);
    assert_eq!([near.requests(), far.requests()], [2, 1]);
}

#[tokio::test]
async fn in_manual_mode_not_even_a_read_leaves_without_an_approval() {
    for kind in ALL.concat() {
        let (answer, got) = outcome("mode: manual", kind, open).await;
        assert_eq!(got, [0, 0], "{kind:?}");
        assert_rejected(kind, &answer, "reason=open");
    }
}

#[tokio::test]
async fn a_primary_gets_the_requests_that_may_not_use_the_nearest_region() {
    for (setting, kind, is_free) in cases(WHILE_UP).filter(|(setting, ..)| *setting != TRUE) {
        let (answer, got) = outcome(&format!("primary: far, {setting}"), kind, |_| {}).await;
        assert!(answer.is_served, "{setting} {kind:?}: {answer:?}");
        let expected = if is_free { [1, 0] } else { [0, 1] };
        assert_eq!(got, expected, "{setting} {kind:?}");
    }
}

#[tokio::test]
async fn a_trial_that_fails_is_resent_if_it_may_leave_its_region() {
    let (read, write) = (Kind::Http("GET", "/"), Kind::Http("POST", "/"));
    for (setting, kind, leaves) in [
        (TRUE, read, true),
        (UNSET, read, true),
        (FALSE, read, false),
        (TRUE, write, false),
    ] {
        let near = Endpoint::start(StatusCode::INTERNAL_SERVER_ERROR).await;
        let far = Endpoint::start(StatusCode::OK).await;
        let rig = agent(&[near.address], &far, setting, "");
        let trial = rig.grant_trial("r");
        let answer = kind.send(&rig).await;
        assert_eq!(answer.is_served, leaves, "{setting} {kind:?}: {answer:?}");
        assert_eq!([near.requests(), far.requests()], [1, usize::from(leaves)]);
        assert_eq!(trial.outcome(), Some(TrialOutcome::Failed));
    }
}

#[tokio::test]
async fn a_split_takes_no_request_to_a_region_that_its_route_may_not_use() {
    let (read, write) = (Kind::Http("GET", "/"), Kind::Http("POST", "/"));
    for (failover, region, kind, is_split) in [
        ("primary: r", "r", write, true),
        ("primary: far", "r", write, false),
        ("primary: far", "r", read, false),
        (
            "primary: far, interchangeable: for_repeatable",
            "r",
            read,
            true,
        ),
        ("primary: far", "own", write, true),
        (TRUE, "far", write, true),
    ] {
        let old = Endpoint::start(StatusCode::OK).await;
        let new = Endpoint::start(StatusCode::OK).await;
        let settings = format!(
            "routes: [{{path_prefix: /, split: {{v2: 100%}}}}]\n    failover: {{{failover}}}\n  \
             v2: {{backends: {{{region}: {{endpoints: ['http://{}']}}}}}}",
            new.address
        );
        let file = plain_fleet(&[("r", old.address), ("far", old.address)], &settings);
        let order = if region == "own" {
            "[r, far, own]"
        } else {
            "[r, far]"
        };
        let rig = Rig::start(&file.replace("[r, far]", order));
        assert!(kind.send(&rig).await.is_served);
        let case = format!("{failover}, {region}, {kind:?}");
        assert_eq!(new.requests(), usize::from(is_split), "{case}");
    }
}

#[tokio::test]
async fn the_404_of_a_standby_is_final() {
    let faults: [(&str, Fault); 3] = [(TRUE, slow), (FOR_REPEATABLE, slow), (UNSET, open)];
    for (setting, fault) in faults {
        let near = Endpoint::start(StatusCode::OK).await;
        let far = Endpoint::start(StatusCode::NOT_FOUND).await;
        let rig = agent(&[near.address], &far, setting, "");
        fault(&rig);
        let answer = Kind::Http("GET", "/").send(&rig).await;
        assert!(answer.head.starts_with("http/1.1 404"), "{answer:?}");
        assert_eq!([near.requests(), far.requests()], [0, 1], "{setting}");
    }
}
