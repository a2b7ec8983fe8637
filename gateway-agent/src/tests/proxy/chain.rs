//! The priority and shed key that travel from one service to the next in `baggage`.

use breaker_core::OutcomeClass;
use fleet_client::{admit::rejection::RejectionReason, classify};
use http::{HeaderMap, StatusCode};
use rampmeter_api::convert::attempts::service_tag;

use super::{
    OK,
    rig::{Rig, Scripted, field, fleet},
    sharing::behind_trusted_proxy,
};

const TRUSTING: &str = "priority: {trusted_callers: [127.0.0.0/8], shed_key: 'header:x-user'}";
const CLAIM: &str = "baggage: a=1, rampmeter=CRITICAL.00000001.00ff\r\n";

/// Returns the baggage that the backend of service `s` gets for a request with `headers`, in lower case
/// and with `S` for the tag of `s`. Another service trusts this machine.
async fn received(rig: &Rig, keys: &str, headers: &str) -> String {
    let backend = Scripted::start().await;
    let own = fleet(&[("r", backend.address)], keys);
    rig.configure(&format!(
        "{own}\n  other: {{routes: [{{path: /other}}], {TRUSTING}, backends: {{r: {{endpoints: ['http://{}']}}}}}}\n",
        backend.address
    ));
    let mut client = rig.client().await;
    let request = format!("GET / HTTP/1.1\r\nhost: a\r\n{headers}\r\n");
    client.write(&request).await;
    let mut upstream = backend.accept().await;
    let head = upstream.head().await;
    upstream.write(OK).await;
    client.until("ok").await;
    field(&head, "baggage").replace(&format!("{:08x}", service_tag("s")), "S")
}

#[tokio::test]
async fn a_trusted_callers_priority_is_passed_on_unless_the_route_lowers_it() {
    let low = format!("{TRUSTING}\n    routes: [{{path: /, priority: LOW}}]");
    for (keys, priority) in [(TRUSTING, "critical"), (&low, "low")] {
        let baggage = received(&Rig::unconfigured(), keys, CLAIM).await;
        assert_eq!(baggage, format!("rampmeter={priority}.S.00ff,a=1"));
    }
}

#[tokio::test]
async fn a_client_behind_a_proxy_cannot_set_its_priority() {
    for proxied in [
        "x-forwarded-for: 192.0.2.1",
        "x-forwarded-for: 127.0.0.1, 192.0.2.1",
        "x-forwarded-for: unknown",
        "forwarded: for=192.0.2.1",
    ] {
        for rig in [Rig::unconfigured(), behind_trusted_proxy()] {
            let baggage = received(&rig, TRUSTING, &format!("{CLAIM}{proxied}\r\n")).await;
            assert_eq!(baggage, "rampmeter=normal.S,a=1", "{proxied}");
        }
    }
}

#[tokio::test]
async fn no_priority_reaches_a_service_or_an_endpoint_that_is_not_trusted() {
    for keys in ["", "priority: {trusted_callers: [10.0.0.0/8]}"] {
        assert_eq!(received(&Rig::unconfigured(), keys, CLAIM).await, "a=1");
    }
}

#[tokio::test]
async fn only_a_trusted_callers_signature_protects_the_member() {
    let signed = format!("{CLAIM}authorization: AWS4 SignedHeaders=baggage;host\r\n");
    let baggage = received(&Rig::unconfigured(), "", &signed).await;
    assert_eq!(baggage, field(CLAIM, "baggage").to_lowercase());
    let outside = format!("{signed}x-forwarded-for: 192.0.2.1\r\n");
    assert_eq!(
        received(&behind_trusted_proxy(), TRUSTING, &outside).await,
        "a=1"
    );
}

#[tokio::test]
async fn a_shed_key_travels_as_a_short_hash_that_later_hops_keep() {
    let first = received(&Rig::unconfigured(), TRUSTING, "x-user: ann\r\n").await;
    let group = first.strip_prefix("rampmeter=normal.S.").unwrap();
    assert_eq!(group.len(), 4, "{first}");
    let copied = format!("baggage: rampmeter=NORMAL.00000001.{group}\r\n");
    assert_eq!(
        received(&Rig::unconfigured(), TRUSTING, &copied).await,
        first
    );
}

#[tokio::test]
async fn the_text_of_a_rejection_makes_a_callers_error_an_overload() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "");
    rig.refuse(
        "r",
        RejectionReason::Open,
        std::time::Duration::from_secs(600),
    );
    let mut client = rig.client().await;
    client
        .write("POST / HTTP/1.1\r\nhost: a\r\ncontent-type: application/grpc\r\n\r\n")
        .await;
    let message = field(&client.head().await, "grpc-message");
    let mut passed_on = HeaderMap::new();
    passed_on.insert("grpc-status", 14.into());
    passed_on.insert("grpc-message", message.parse().unwrap());
    let verdict = classify::at_end(true, StatusCode::OK, Some(&passed_on));
    assert_eq!(verdict.class, OutcomeClass::Overload, "{message}");
}
