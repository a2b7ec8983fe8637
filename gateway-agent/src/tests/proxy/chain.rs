//! The priority and shed key that travel from one service to the next in `baggage`.

use agent_core::{admit::rejection::RejectionReason, classify, fleet::control::Control};
use fleet_config::model::Fleet;
use fleet_rules::OutcomeClass;
use http::{HeaderMap, StatusCode};
use rampmeter_api::convert::attempts::service_tag;

use super::{
    OK,
    rig::{Rig, Scripted, field, fleet},
    sharing::behind_trusted_proxy,
};

const TRUSTING: &str = "priority: {trusted_callers: [127.0.0.0/8], shed_key: 'header:x-user'}";
const CLAIM: &str = "baggage: a=1, rampmeter=CRITICAL.00000001.00ff\r\n";
const SIGNED: &str = "authorization: AWS4 SignedHeaders=baggage;host\r\n";
const OUTSIDE: &str = "x-forwarded-for: 192.0.2.1\r\n";

/// Returns the baggage that the backend of service `s` gets for a request with `headers`, in lower case
/// and with `S` for the tag of `s`. Another service trusts this machine.
async fn received(rig: &Rig, keys: &str, headers: &str) -> String {
    received_beside(rig, [keys, TRUSTING], headers).await
}

/// Works like [`received`], but also takes the keys of the other service.
async fn received_beside(rig: &Rig, [keys, other]: [&str; 2], headers: &str) -> String {
    let backend = Scripted::start().await;
    let own = fleet(&[("r", backend.address)], keys);
    rig.configure(&format!(
        "{own}\n  other: {{routes: [{{path: /other}}], {other}, backends: {{r: {{endpoints: ['http://{}']}}}}}}\n",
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
    let signed = format!("{CLAIM}{SIGNED}");
    let outside = format!("{signed}{OUTSIDE}");
    for (keys, of_outsider) in [("", "a=1"), (TRUSTING, "rampmeter=normal.S,a=1")] {
        let baggage = received(&Rig::unconfigured(), keys, &signed).await;
        assert_eq!(baggage, field(CLAIM, "baggage").to_lowercase());
        let baggage = received(&behind_trusted_proxy(), keys, &outside).await;
        assert_eq!(baggage, of_outsider);
    }
}

#[tokio::test]
async fn no_baggage_lets_a_client_escape_its_priority() {
    let low = format!("{TRUSTING}\n    routes: [{{path: /, priority: LOW}}]");
    for (sent, kept) in [
        ("a=1\r\nsignature: baggage".to_owned(), 1),
        ("a=1\r\nconnection: baggage".to_owned(), 0),
        (["a=1"; 64].join(","), 63),
        (format!("a=1,b={}", "x".repeat(8180)), 1),
        ("a=1,malformed".to_owned(), 1),
    ] {
        let headers = format!("baggage: {sent}\r\n{OUTSIDE}");
        let baggage = received(&behind_trusted_proxy(), &low, &headers).await;
        assert_eq!(baggage, format!("rampmeter=low.S{}", ",a=1".repeat(kept)));
    }
}

#[tokio::test]
async fn the_malformed_members_of_a_trusted_caller_stay() {
    let baggage = received(&Rig::unconfigured(), TRUSTING, "baggage: a=1 2\r\n").await;
    assert_eq!(baggage, "rampmeter=normal.S,a=1 2");
}

#[tokio::test]
async fn the_ranges_of_a_team_apply_only_to_its_own_services() {
    let every = "priority: {trusted_callers: [0.0.0.0/0]}";
    let (beside, own) = (
        format!("owner: red, {every}"),
        format!("owner: red\n    {every}"),
    );
    let splitting = format!("{own}\n    routes: [{{path: /, split: {{other: 100%}}}}]");
    let forged = format!("{CLAIM}{OUTSIDE}");
    let signed = format!("{forged}{SIGNED}");
    for (keys, headers, is_believed) in [
        ([TRUSTING, &*beside], &signed, false),
        (["", &*beside], &signed, false),
        ([&*splitting, TRUSTING], &signed, false),
        ([&*splitting, TRUSTING], &forged, false),
        ([&*own, TRUSTING], &forged, true),
    ] {
        let baggage = received_beside(&behind_trusted_proxy(), keys, headers).await;
        assert_eq!(
            baggage.contains("critical"),
            is_believed,
            "{keys:?}: {baggage}"
        );
    }
}

#[tokio::test]
async fn the_ranges_of_the_defaults_apply_to_a_service_that_has_none() {
    let backend = Scripted::start().await;
    let own = fleet(
        &[("r", backend.address)],
        "priority: {trusted_callers: none}",
    );
    let rig = Rig::start(&format!(
        "owner: red\ndefaults: {{{TRUSTING}}}\n{own}\n  other: {{routes: [{{path: /other}}], backends: {{r: {{endpoints: ['http://10.0.0.1:80']}}}}}}\n"
    ));
    let mut client = rig.client().await;
    client
        .write(&format!("GET / HTTP/1.1\r\nhost: a\r\n{CLAIM}{SIGNED}\r\n"))
        .await;
    let head = backend.accept().await.head().await;
    assert_eq!(
        field(&head, "baggage"),
        field(CLAIM, "baggage").to_lowercase()
    );
}

/// Returns the members that an agent writes for three users, after `prepare` has given it a secret.
async fn members_after(prepare: impl FnOnce(&mut Control)) -> Vec<String> {
    let rig = Rig::unconfigured();
    prepare(&mut rig.control.lock());
    let mut members = Vec::new();
    for user in ["ann", "bob", "cyd"] {
        members.push(received(&rig, TRUSTING, &format!("x-user: {user}\r\n")).await);
    }
    members
}

#[tokio::test]
async fn only_agents_of_one_fleet_or_one_local_file_give_users_the_same_hashes() {
    let in_fleet = |id| members_after(move |control| control.enter(id, control.clock.now()));
    let with_file = |comment| {
        let text = fleet(&[("r", ([127, 0, 0, 1], 80).into())], comment);
        let file = Fleet::parse(&text, "test").unwrap();
        members_after(move |control| {
            control
                .install_local(&text, file, control.clock.now())
                .unwrap();
        })
    };
    // An agent reads the hour when it starts, so one of two pairs starts within the same hour.
    let fleets = [
        in_fleet("a").await,
        in_fleet("a").await,
        in_fleet("a").await,
    ];
    assert!(
        fleets[0] == fleets[1] || fleets[1] == fleets[2],
        "{fleets:?}"
    );
    assert_ne!(fleets[2], in_fleet("b").await);
    let files = [
        with_file("# a").await,
        with_file("# a").await,
        with_file("# a").await,
    ];
    assert!(files[0] == files[1] || files[1] == files[2], "{files:?}");
    assert_ne!(files[2], with_file("# b").await);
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
