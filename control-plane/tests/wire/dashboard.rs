//! Tests the dashboard's page, its live feed, and the JSON form of the API.

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};

use control_plane::{
    Access, AccessOptions,
    store::{ReplicaId, memory::MemoryStore},
};
use identity::{Authority, Claims, PersonToken, Role};
use rampmeter_api::v1::{EventKind, Mode};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::timeout,
};

use crate::{
    harness::{EAST, FLEET, Replica, SOON, soon},
    ports::send,
};

const OVERRIDE: &str = "/rampmeter.v1.OperatorService/OverrideBackend";

/// Makes a JSON API call as a script would. Entries in `headers` replace default headers of the
/// same name.
pub(crate) async fn call(
    address: SocketAddr,
    path: &str,
    headers: &[&str],
    body: &Value,
) -> (u16, Value) {
    let mut head = format!("POST {path} HTTP/1.1\r\nconnection: close\r\n");
    for usual in ["host: 127.0.0.1", "content-type: application/json"] {
        let name = usual.split(':').next().expect("a name");
        if !headers.iter().any(|header| header.starts_with(name)) {
            head += &format!("{usual}\r\n");
        }
    }
    for header in headers {
        head += &format!("{header}\r\n");
    }
    let body = body.to_string();
    let request = format!("{head}content-length: {}\r\n\r\n{body}", body.len());
    let answer = send(address, &request).await;
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head");
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    (
        status.expect("a status"),
        serde_json::from_str(body).expect("JSON"),
    )
}

fn force_open(backend: &str) -> Value {
    json!({
        "name": backend, "mode": "MODE_FORCED_OPEN", "reason": "the database moves",
        "expiresIn": "600s", "actor": "ada",
    })
}

async fn settled() -> Replica {
    let replica = Replica::alone(FLEET).await;
    soon("ready", async || {
        let ready = get(replica.http, "/readyz", "").await;
        ready.starts_with("HTTP/1.1 200").then_some(())
    })
    .await;
    replica
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_as_json_does_what_it_does_over_grpc() {
    let replica = settled().await;
    let (status, answer) = call(replica.http, OVERRIDE, &[], &force_open(EAST)).await;
    assert_eq!(
        (status, &answer["override"]["actor"]),
        (200, &json!("ada")),
        "{answer}"
    );
    assert_eq!(replica.backend(EAST).await.mode(), Mode::ForcedOpen);
    let events = replica.events(EAST).await;
    let set = events.iter().find(|e| e.kind() == EventKind::OverrideSet);
    let set = set.expect("an event");
    assert!(set.actor_address.starts_with("127.0.0.1:"), "{set:?}");
    let named = json!({"name": EAST});
    let get = "/rampmeter.v1.FleetService/GetBackend";
    let (_, answer) = call(replica.http, get, &[], &named).await;
    assert_eq!(
        answer["backend"]["admission"],
        json!(0.0),
        "zeros are there: {answer}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_have_the_codes_of_grpc_in_the_words_of_connect() {
    let replica = settled().await;
    let mut without_reason = force_open(EAST);
    without_reason["reason"] = json!("");
    let mut misspelt = force_open(EAST);
    misspelt["expires"] = json!("1s");
    for (path, body, status, code, words) in [
        (
            OVERRIDE,
            force_open("pay/us-eats"),
            404,
            "not_found",
            "did you mean",
        ),
        (
            OVERRIDE,
            without_reason,
            400,
            "invalid_argument",
            "whoever is on call",
        ),
        (OVERRIDE, misspelt, 400, "invalid_argument", "expires"),
        (
            OVERRIDE,
            json!([]),
            400,
            "invalid_argument",
            "OverrideBackendRequest",
        ),
        (
            OVERRIDE,
            json!({"reason": "x".repeat(70_000)}),
            429,
            "resource_exhausted",
            "longer",
        ),
        (
            "/rampmeter.v1.FleetService/WatchBackends",
            json!({}),
            501,
            "unimplemented",
            "stream",
        ),
        (
            "/rampmeter.v1.FleetService/GetNothing",
            json!({}),
            404,
            "unimplemented",
            "no such call",
        ),
    ] {
        let (got, answer) = call(replica.http, path, &[], &body).await;
        assert_eq!((got, &answer["code"]), (status, &json!(code)), "{answer}");
        let message = answer["message"].as_str().expect("a message");
        assert!(message.contains(words), "{message}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_sites_cannot_use_a_browser_on_this_machine() {
    let replica = settled().await;
    for (headers, status) in [
        (&["origin: http://evil.example"][..], 403),
        (&["origin: http://127.0.0.1:1"], 403),
        (&["sec-fetch-site: cross-site"], 403),
        (&["host: evil.example", "origin: http://evil.example"], 403),
        (&["content-type: text/plain"], 415),
        (&["content-type: application/x-www-form-urlencoded"], 415),
        (&["content-encoding: gzip"], 415),
    ] {
        let (got, answer) = call(replica.http, OVERRIDE, headers, &force_open(EAST)).await;
        assert_eq!(got, status, "{headers:?}: {answer}");
    }
    assert_eq!(replica.backend(EAST).await.mode(), Mode::Enforce);
    let own = ["host: localhost:7780", "origin: http://localhost:7780"];
    let (status, answer) = call(replica.http, OVERRIDE, &own, &force_open(EAST)).await;
    assert_eq!(status, 200, "{answer}");
}

#[tokio::test(flavor = "multi_thread")]
async fn roles_count_as_over_grpc() {
    let dir = tempfile::tempdir().expect("a folder");
    let access = Access::open(AccessOptions {
        pki: Some(dir.path()),
        name: "one",
        addresses: Vec::new(),
        listen: [127, 0, 0, 1].into(),
        // The test client has no TLS.
        is_insecure: true,
    });
    let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).expect("made");
    let file = dir.path().join("fleet.yaml");
    std::fs::write(&file, FLEET).expect("written");
    let store = Arc::new(MemoryStore::new(ReplicaId::new("one")));
    let access = access.expect("a new authority");
    let replica = Replica::start_with("one", store, Some(&file), access).await;
    let authority = Authority::open(&read("ca.pem"), &read("ca.key")).expect("it fits");
    let token = |name: &str, role: Role| {
        let until = SystemTime::now() + Duration::from_hours(1);
        let token = PersonToken::new(name, role, until).sign(&authority);
        format!("authorization: Bearer {}", token.expect("signed"))
    };
    let viewer = token("vera", Role::Viewer);
    let operator = token("otto", Role::Operator);
    soon("the fleet is known", async || {
        let (status, answer) = call(replica.http, OVERRIDE, &[&operator], &force_open(EAST)).await;
        (status == 200).then_some(answer)
    })
    .await;
    let events = replica.events(EAST).await;
    let set = events.iter().find(|e| e.kind() == EventKind::OverrideSet);
    let set = set.expect("an event");
    assert!(
        set.actor_verified && set.actor.starts_with("otto"),
        "{set:?}"
    );
    for (headers, status, code) in [
        (&[&*viewer][..], 403, "permission_denied"),
        (&["authorization: Bearer nonsense"], 401, "unauthenticated"),
    ] {
        let (got, answer) = call(replica.http, OVERRIDE, headers, &force_open(EAST)).await;
        assert_eq!((got, &answer["code"]), (status, &json!(code)), "{answer}");
    }
    let who = "/rampmeter.v1.IdentityService/GetCaller";
    for (headers, name, role) in [
        (&[&*viewer], "vera", "viewer"),
        (&[&*operator], "otto", "operator"),
    ] {
        let (_, answer) = call(replica.http, who, headers, &json!({})).await;
        assert_eq!(
            (&answer["name"], &answer["role"]),
            (&json!(name), &json!(role))
        );
    }
}

async fn get(address: SocketAddr, path: &str, headers: &str) -> String {
    let head = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n");
    send(address, &format!("{head}{headers}\r\n")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn browsers_get_the_page_with_strict_headers_and_others_the_index() {
    let replica = Replica::alone(FLEET).await;
    let index = get(replica.http, "/", "accept: */*\r\n").await;
    assert!(index.contains("/metrics  Prometheus"), "{index}");
    let page = get(replica.http, "/", "accept: text/html,*/*;q=0.8\r\n").await;
    for header in [
        "content-type: text/html",
        "default-src 'none'; script-src 'self'",
        "frame-ancestors 'none'",
        "x-content-type-options: nosniff",
        "x-frame-options: DENY",
    ] {
        assert!(page.contains(header), "{header} is missing in {page}");
    }
    assert!(!page.contains("unsafe-inline") && !page.contains("<style"));
    let script = get(replica.http, "/dashboard/main.js", "").await;
    let tag = script.lines().find(|line| line.starts_with("etag: "));
    let known = tag.expect("a tag").replace("etag", "if-none-match");
    let again = get(replica.http, "/dashboard/main.js", &format!("{known}\r\n")).await;
    assert!(again.starts_with("HTTP/1.1 304"), "{again}");
    let missing = get(replica.http, "/dashboard/../Cargo.toml", "").await;
    assert!(missing.starts_with("HTTP/1.1 404"), "{missing}");
}

/// A client that reads messages from the dashboard's live feed.
struct Feed(BufReader<TcpStream>);

impl Feed {
    async fn open(address: SocketAddr) -> Self {
        let mut stream = TcpStream::connect(address).await.expect("it listens");
        let request = "GET /dashboard/feed HTTP/1.1\r\nhost: localhost\r\n\
                       accept: text/event-stream\r\n\r\n";
        stream.write_all(request.as_bytes()).await.expect("sent");
        Self(BufReader::new(stream))
    }

    /// Waits for the next message for which `wanted` returns a value.
    async fn find<T>(&mut self, wanted: impl Fn(&Value) -> Option<T>) -> T {
        let search = async {
            loop {
                let mut line = String::new();
                let read = self.0.read_line(&mut line).await.expect("text");
                assert!(read > 0, "the feed ended");
                let message = line.strip_prefix("data: ");
                let message = message.map(|text| serde_json::from_str(text).expect("JSON"));
                if let Some(found) = message.as_ref().and_then(&wanted) {
                    return found;
                }
            }
        };
        timeout(SOON, search).await.expect("it comes soon")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_feed_begins_with_everything_and_goes_on_with_what_changes() {
    let replica = settled().await;
    let mut readers = [
        Feed::open(replica.http).await,
        Feed::open(replica.http).await,
    ];
    for reader in &mut readers {
        let whole = reader.find(|first| Some(first.clone())).await;
        assert_eq!(whole["whole"], json!(true));
        assert_eq!(
            whole["backends"][EAST]["state"],
            json!("BREAKER_STATE_CLOSED")
        );
        assert_eq!(whole["fleet"]["all"]["backends"], json!(2));
        // The feed counts a backend's endpoints instead of listing them.
        assert_eq!(whole["endpointCounts"][EAST], json!({"listed": 1}));
        assert_eq!(whole["backends"][EAST].get("endpoints"), None);
    }
    call(replica.http, OVERRIDE, &[], &force_open(EAST)).await;
    let began = std::time::Instant::now();
    for reader in &mut readers {
        // The event can come before the state, with it, or after it.
        let mut changed = None;
        let mut is_told = false;
        while changed.is_none() || !is_told {
            let message = reader.find(|next| Some(next.clone())).await;
            let mut events = message["events"].as_array().into_iter().flatten();
            is_told |= events.any(|event| event["kind"] == "EVENT_KIND_OVERRIDE_SET");
            let backend = &message["backends"][EAST];
            if backend["override"].is_object() {
                changed = Some(backend.clone());
            }
            assert!(began.elapsed() < SOON, "{changed:?}, event: {is_told}");
        }
        let changed = changed.expect("the loop has ended");
        assert_eq!(changed["mode"], json!("MODE_FORCED_OPEN"));
        assert_eq!(changed.get("name"), None, "only what changed");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_feed_is_for_our_own_page_only() {
    let replica = Replica::alone(FLEET).await;
    let stream = "accept: text/event-stream\r\n";
    let from = |site: &str| format!("{stream}origin: {site}\r\n");
    let refused = get(
        replica.http,
        "/dashboard/feed",
        &from("http://evil.example"),
    )
    .await;
    assert!(refused.starts_with("HTTP/1.1 403"), "{refused}");
    let refused = get(replica.http, "/dashboard/feed", "accept: */*\r\n").await;
    assert!(refused.starts_with("HTTP/1.1 400"), "{refused}");
}
