//! Tests header modification, request IDs, CORS and gzip.

use std::{fs, io::Read};

use flate2::read::GzDecoder;
use test_support::{settled, soon, within};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::gateway::{Gateway, all};

#[tokio::test]
async fn add_goes_behind_set_replaces_all_and_a_route_wins_over_its_service() {
    let service = "request_headers: {set: {X-Set: ours}, add: {x-add: ours}, remove: [X-Debug]},
        response_headers: {set: {server: edge}, add: {link: ours}, remove: [x-powered-by]},
        routes: [{path_prefix: /}, {path: /own, request_headers: {set: {x-debug: 'on'}}}]";
    let gateway = Gateway::start(&[("s", service)]).await;
    let sent = "x-set: a | x-set: b | x_set: c | x-add: a | x-debug: 1 | connection: x-set";
    let answered = "answer-server: django | answer-link: a | answer-x-powered-by: php";
    for (path, name, expected) in [
        ("/", "got-x-set", "ours"),
        ("/", "got-x_set", ""),
        ("/", "got-x-add", "a, ours"),
        ("/", "got-x-debug", ""),
        ("/own", "got-x-debug", "on"),
        ("/own", "got-x-set", "ours"),
        ("/", "server", "edge"),
        ("/", "link", "a, ours"),
        ("/", "x-powered-by", ""),
    ] {
        gateway
            .answers(
                name,
                &[(&format!("{path} | {sent} | {answered}"), expected)],
            )
            .await;
    }
}

#[tokio::test]
async fn cached_answers_and_our_own_get_the_fields_once_and_each_its_own_id() {
    let service = "request_id: true, response_headers: {add: {x-edge: 'yes'}}, fallback: {serve_fresh: true, harmless_headers: [answer-cache-control]},
        routes: [{path_prefix: /}, {path: /admin, access: {deny: [127.0.0.0/8]}}, {path: /gone, respond: {status: 410}}]";
    let gateway = Gateway::start(&[("s", service)]).await;
    let page = "/ | answer-cache-control: max-age=600 | x-request-id: forged";
    let first = gateway.ask(page).await;
    assert_eq!(
        first.header("got-x-request-id"),
        first.header("x-request-id")
    );
    let mut ids = vec![first.header("x-request-id").to_owned()];
    for (line, status) in [(page, 200), (page, 200), ("/admin", 403), ("/gone", 410)] {
        let reply = gateway.ask(line).await;
        let id = all(&reply.headers, "x-request-id");
        assert_eq!(
            (
                reply.status,
                all(&reply.headers, "x-edge").as_str(),
                id.len()
            ),
            (status, "yes", 36)
        );
        assert!(!ids.contains(&id));
        ids.push(id);
    }
    assert_eq!(gateway.backends["s"].count(), 1);
}

#[tokio::test]
async fn a_value_follows_its_file_and_no_secret_is_shown() {
    let service = "routes: [{path_prefix: /}], request_headers: {set: {x-key: {file: DIR/key}, x-other: hush-inline}}";
    let gateway = Gateway::with_files(&[("s", service)], &[("key", "hush-one\n")])
        .await
        .unwrap();
    gateway.answers("got-x-key", &[("/", "hush-one")]).await;
    let write = |value: &str| {
        fs::write(gateway.dir.join("key"), value).unwrap();
        gateway.agent.process.signal("HUP").unwrap();
    };
    write("hush-two");
    soon("the new value is sent", async || {
        settled(gateway.ask("/").await.header("got-x-key") == "hush-two")
    })
    .await;
    write("hush\nthree");
    let state = soon("the problem shows", async || {
        let state = gateway.agent.state().await.unwrap();
        state["problems"][0].is_string().then(|| state.to_string())
    })
    .await;
    gateway.answers("got-x-key", &[("/", "hush-two")]).await;
    let shown = state + &gateway.agent.process.output();
    assert!(
        shown.contains("must have one line") && !shown.contains("hush"),
        "{shown}"
    );
}

#[tokio::test]
async fn an_agent_does_not_start_with_a_file_that_it_cannot_read() {
    let service = "routes: [{path_prefix: /}], request_headers: {set: {x-key: {file: DIR/absent}}}";
    let error = Gateway::with_files(&[("s", service)], &[])
        .await
        .err()
        .unwrap();
    assert!(
        format!("{error:#}").contains("/absent cannot be read"),
        "{error:#}"
    );
}

#[tokio::test]
async fn the_gateway_answers_preflights_and_with_credentials_never_writes_a_star() {
    let service =
        "routes: [{path_prefix: /}], cors: {origins: ['https://*.app.test'], credentials: true,
        methods: ['*'], headers: ['*'], expose_headers: [x-total], max_age: 1h}";
    let gateway = Gateway::start(&[("s", service)]).await;
    let asks = "access-control-request-method: PUT | access-control-request-headers: x-id";
    let preflight = gateway
        .ask(&format!(
            "OPTIONS / | origin: https://a.b.app.test | {asks}"
        ))
        .await;
    let allowed = [
        "allow-origin",
        "allow-methods",
        "allow-headers",
        "allow-credentials",
        "max-age",
    ]
    .map(|name| preflight.header(&format!("access-control-{name}")));
    assert_eq!(
        allowed,
        ["https://a.b.app.test", "PUT", "x-id", "true", "3600"]
    );
    assert_eq!((preflight.status, gateway.backends["s"].count()), (204, 0));
    let cases = [
        (
            "/ | origin: https://a.app.test | answer-access-control-allow-origin: *",
            "https://a.app.test",
        ),
        (
            "/ | origin: https://evil.test | answer-access-control-allow-origin: *",
            "",
        ),
        ("/ | origin: https://app.test", ""),
        ("/ | origin: http://a.app.test", ""),
        (
            &format!("OPTIONS / | origin: https://a.app.test.evil.test | {asks}"),
            "",
        ),
    ];
    gateway.answers("access-control-allow-origin", &cases).await;
    gateway
        .answers("access-control-expose-headers", &[(cases[0].0, "x-total")])
        .await;
    gateway.answers("vary", &[("/", "origin")]).await;
}

#[tokio::test]
async fn text_is_compressed_for_clients_that_take_it_unless_the_backend_has_or_forbids_it() {
    let gateway = Gateway::start(&[("s", "routes: [{path_prefix: /}], gzip: true")]).await;
    let page = "x-bytes: 60000 | answer-content-type: text/html";
    let line = format!("/ | accept-encoding: br, gzip | answer-etag: \"1\" | {page}");
    let (headers, body) = gateway.over_http2(&line).await;
    let mut text = String::new();
    GzDecoder::new(&body[..]).read_to_string(&mut text).unwrap();
    assert!(text == "word ".repeat(12_000) && body.len() < 2000);
    assert_eq!(
        ["content-encoding", "vary", "etag"].map(|name| all(&headers, name)),
        ["gzip", "accept-encoding", "W/\"1+gzip\""]
    );
    for (fields, encoding) in [
        (page.to_owned(), ""),
        (format!("accept-encoding: gzip;q=0, * | {page}"), ""),
        (
            format!("accept-encoding: gzip | {page} | answer-content-encoding: br"),
            "br",
        ),
        (
            format!("accept-encoding: gzip | {page} | answer-cache-control: no-transform"),
            "",
        ),
        (
            format!(
                "accept-encoding: gzip | {}",
                page.replace("text/html", "image/png")
            ),
            "",
        ),
        (
            format!(
                "accept-encoding: gzip | {}",
                page.replace("html", "event-stream")
            ),
            "",
        ),
        (
            format!("accept-encoding: gzip | {}", page.replace("60000", "900")),
            "",
        ),
    ] {
        gateway
            .answers("content-encoding", &[(&format!("/ | {fields}"), encoding)])
            .await;
    }
}

#[tokio::test]
async fn a_stream_of_any_type_comes_uncompressed_while_it_runs() {
    let backend = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = backend.local_addr().unwrap();
    let service = format!(
        "routes: [{{path_prefix: /}}], gzip: true, backends: {{r: {{endpoints: ['http://{endpoint}']}}}}"
    );
    let gateway = Gateway::start(&[("s", &service)]).await;
    let mut client = TcpStream::connect(gateway.agent.address).await.unwrap();
    client
        .write_all(b"GET / HTTP/1.1\r\nhost: a\r\naccept-encoding: gzip\r\n\r\n")
        .await
        .unwrap();
    let (mut upstream, _) = within("it connects", backend.accept()).await.unwrap();
    upstream.read_u8().await.unwrap();
    let line = "a".repeat(2048);
    let head =
        "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ntransfer-encoding: chunked\r\n\r\n";
    upstream
        .write_all(format!("{head}800\r\n{line}\r\n").as_bytes())
        .await
        .unwrap();
    let mut seen = Vec::new();
    while !String::from_utf8_lossy(&seen).contains(&line) {
        assert!(
            within("the first part comes", client.read_buf(&mut seen))
                .await
                .unwrap()
                > 0
        );
    }
}
