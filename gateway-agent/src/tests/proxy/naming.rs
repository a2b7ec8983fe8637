//! Tests the host, path and headers that backends receive, and which parts of the client's request
//! are preserved.

use std::net::SocketAddr;

use http::{Request, Response, StatusCode};

use super::{
    GET, OK,
    http2::{self, full},
    rig::{Rig, Scripted, Wire, field, within},
    sharing::behind_trusted_proxy,
};

/// Returns a fleet file in which service `s` has one region per backend, preferred in the given
/// order.
fn regions(backends: &[(&str, SocketAddr, &str)], route: &str, settings: &str) -> String {
    let order: Vec<_> = backends.iter().map(|(region, ..)| *region).collect();
    let backend = |(region, endpoint, keys): &(&str, SocketAddr, &str)| {
        format!("{region}: {{endpoints: ['http://{endpoint}']{keys}}}")
    };
    let backends: Vec<_> = backends.iter().map(backend).collect();
    format!(
        "pops: {{p: {{region_order: [{}]}}}}\nservices:\n  s:\n    routes: [{{{route}}}]\n    \
         backends: {{{}}}\n    {settings}",
        order.join(", "),
        backends.join(", ")
    )
}

/// Sends `request`, and has the backend reply with `answer`. Returns the headers that the backend
/// received and those that the client received.
async fn exchange(rig: &Rig, backend: &Scripted, request: &str, answer: &str) -> (String, String) {
    let mut client = rig.client().await;
    client.write(request).await;
    let mut upstream = backend.accept().await;
    let request = upstream.head().await;
    upstream.write(answer).await;
    (request, client.head().await)
}

#[tokio::test]
async fn each_region_is_asked_for_its_own_name_also_after_a_failure() {
    let east = Scripted::start().await;
    let west = Scripted::start().await;
    let rig = Rig::start(&regions(
        &[
            ("east", east.address, ", host_header: endpoint, path: /e"),
            (
                "west",
                west.address,
                ", host_header: west.example, path: /w",
            ),
        ],
        "path_prefix: /shop, strip_prefix: true",
        "retry: {}\n    failover: {interchangeable: true}",
    ));
    let mut client = rig.client().await;
    let request = "GET /shop/a?b=/shop HTTP/1.1\r\nhost: a.example\r\n\r\n";
    client.write(request).await;
    let mut upstream = east.accept().await;
    let head = upstream.head().await;
    assert!(head.starts_with("get /e/a?b=/shop http/1.1\r\n"), "{head}");
    assert_eq!(field(&head, "host"), east.address.to_string());
    assert_eq!(field(&head, "x-forwarded-host"), "a.example");
    assert_eq!(field(&head, "x-forwarded-prefix"), "/shop");
    let broken = "HTTP/1.1 502 Bad Gateway\r\ncontent-length: 0\r\n\r\n";
    upstream.write(broken).await;
    let mut upstream = west.accept().await;
    let head = upstream.head().await;
    assert!(head.starts_with("get /w/a?b=/shop http/1.1\r\n"), "{head}");
    assert_eq!(field(&head, "host"), "west.example");
    let there = "location: http://west.example/w/b\r\n";
    upstream
        .write(&format!(
            "HTTP/1.1 302 Found\r\ncontent-length: 0\r\n{there}\r\n"
        ))
        .await;
    let head = client.head().await;
    assert_eq!(field(&head, "location"), "http://a.example/shop/b");
}

#[tokio::test]
async fn an_http_2_backend_gets_the_name_as_its_authority() {
    let address = http2::backend(async |request: Request<_>| {
        let uri = request.uri().to_string();
        let answer = Response::builder().header("x-uri", uri);
        answer.body(full("")).expect("a response")
    });
    let address = address.await;
    for (host, expected) in [
        ("host_header: b.example", "http://b.example/".to_owned()),
        ("host_header: endpoint", format!("http://{address}/")),
        ("host_header: client", "http://a.example/".to_owned()),
    ] {
        let rig = Rig::in_front_of(address, &format!("protocol: http2\n    {host}"));
        let mut client = rig.client().await;
        client.write(GET).await;
        assert_eq!(field(&client.head().await, "x-uri"), expected);
    }
    // A client sends an empty `Host` header when its URL has no host.
    let rig = Rig::in_front_of(address, "protocol: http2");
    let mut client = rig.client().await;
    client.write("GET / HTTP/1.1\r\nhost:\r\n\r\n").await;
    assert_eq!(
        field(&client.head().await, "x-uri"),
        format!("http://{address}/")
    );
}

#[tokio::test]
async fn the_host_of_an_absolute_target_counts_and_the_field_does_not() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "");
    for (request, expected) in [
        (
            "GET http://a.example:80/ HTTP/1.1\r\nhost: a.example\r\n\r\n",
            "a.example:80",
        ),
        (
            "GET http://a.example/ HTTP/1.1\r\nhost: b.example\r\n\r\n",
            "a.example",
        ),
    ] {
        let (head, _) = exchange(
            &rig,
            &backend,
            request,
            "HTTP/1.1 204 x\r\nconnection: close\r\n\r\n",
        )
        .await;
        assert_eq!(field(&head, "host"), expected);
        assert_eq!(head.matches("\r\nhost:").count(), 1, "{head}");
    }
    let mut client = http2::client(rig.address).await;
    let request = Request::get("http://a.example/").header("host", "a.example:80");
    let answer = tokio::spawn(client.send_request(request.body(full("")).expect("a request")));
    let mut upstream = backend.accept().await;
    assert_eq!(field(&upstream.head().await, "host"), "a.example");
    upstream.write(OK).await;
    let answer = within(answer).await.expect("no panic").expect("an answer");
    assert_eq!(answer.status(), StatusCode::OK);
}

#[tokio::test]
async fn a_path_that_is_signed_arrives_as_it_was_sent_but_not_out_of_its_route() {
    let backend = Scripted::start().await;
    let raw = "path_prefix: /bucket, normalize_path: false}, {path_prefix: /bucket/private";
    let rig = Rig::start(&regions(&[("r", backend.address, "")], raw, ""));
    let get = |path: &str| format!("GET {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
    let closing = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    for path in [
        "/bucket/a/../c",
        "/bucket/a/./b",
        "/bucket/%7e/%2d%2f?x",
        "/bucket//a//../b",
    ] {
        let (head, _) = exchange(&rig, &backend, &get(path), closing).await;
        assert!(
            head.starts_with(&format!("get {path} http/1.1\r\n")),
            "{head}"
        );
    }
    for (path, status) in [
        ("/other/../bucket/c", "400"),
        ("/bucket//../other", "400"),
        ("/bucket/private/../c", "400"),
        ("/bucket/a//../private/c", "400"),
        ("/bucket/../other", "404"),
        ("/bucket/../../other", "404"),
    ] {
        let answer = rig.ask(&get(path)).await;
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status} ")),
            "{path}: {answer}"
        );
    }
}

/// Sends each path to a service that has `route` and whose region has `keys`, and checks which path
/// the backend receives. `None` stands for a rejection with status 400.
async fn check_paths(rig: &Rig, route: &str, keys: &str, paths: &[(&str, Option<&str>)]) {
    let backend = Scripted::start().await;
    let other = "\n  other: {routes: [{path_prefix: /other}], \
                 backends: {r: {endpoints: ['http://127.0.0.1:1']}}}";
    rig.configure(&regions(&[("r", backend.address, keys)], route, other));
    let closing = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    for (path, expected) in paths {
        let get = format!("GET {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
        let (head, start) = match expected {
            Some(expected) => (
                exchange(rig, &backend, &get, closing).await.0,
                format!("get {expected} http/1.1"),
            ),
            None => (rig.ask(&get).await, "HTTP/1.1 400 ".to_owned()),
        };
        assert!(head.starts_with(&start), "{route}, {path}: {head}");
    }
}

#[tokio::test]
async fn a_trusted_proxys_path_is_not_normalised_unless_the_file_says_so() {
    let rig = behind_trusted_proxy();
    let paths = ["/x/../a", "/./a", "/%2e/a", "/%61", "//a", "/b%2f%7e"];
    let unchanged = paths.map(|path| (path, Some(path)));
    let routes = "path_prefix: /}, {path_prefix: /b";
    check_paths(&rig, routes, "", &unchanged).await;
    check_paths(&rig, routes, "", &[("//b", Some("//b"))]).await;

    let normalised = [("/x/../%61", Some("/a"))];
    let explicit = "path_prefix: /, normalize_path: true";
    check_paths(&rig, explicit, "", &normalised).await;
    check_paths(&Rig::unconfigured(), routes, "", &normalised).await;
}

#[tokio::test]
async fn a_trusted_proxys_path_is_rejected_if_it_could_reach_another_service_or_pass_a_rule() {
    let rig = behind_trusted_proxy();
    let paths = ["/x/../other", "/other/../x", "//other", "/%6fther"];
    check_paths(&rig, "path_prefix: /", "", &paths.map(|path| (path, None))).await;

    let guarded =
        "path_prefix: /, access: {deny: [127.0.0.0/8]}}, {path_prefix: /open, access: none";
    let paths = [
        ("/open/%61", Some("/open/%61")),
        ("/%6fpen/a", None),
        ("//open/a", None),
        ("/a/../open", None),
        ("/open/;/../a", None),
    ];
    check_paths(&rig, guarded, "", &paths).await;

    let paths = [("/%61", Some("/v2/%61")), ("/%2e%2e/v1", None)];
    check_paths(&rig, "path_prefix: /", ", path: /v2", &paths).await;

    let auth = "path_prefix: /, access: {forward_auth: {url: 'http://127.0.0.1:1/'}}";
    check_paths(&rig, auth, "", &[("/open/../a", None)]).await;
}

#[tokio::test]
async fn a_rewrite_changes_only_the_matched_part_of_a_trusted_proxys_path() {
    let rig = behind_trusted_proxy();
    let paths = [
        ("/v1/%61//b", Some("/%61//b")),
        ("/v1/x/../a", None),
        ("/v1//a", None),
        ("/v1//a%2f", None),
        ("//v1/a", None),
        ("/%761/a", None),
    ];
    check_paths(&rig, "path_prefix: /v1, strip_prefix: true", "", &paths).await;

    let route = "path_prefix: /%C3%A9, strip_prefix: true";
    check_paths(&rig, route, "", &[("/%c3%a9/a", Some("/a"))]).await;

    let paths = [
        ("/f%61", Some("/public/%61")),
        ("/f%2e%2e/a", None),
        ("/fa//b", None),
    ];
    let route = "path_regex: '/f(.*)', path_rewrite: /public/$1";
    check_paths(&rig, route, "", &paths).await;
}

#[tokio::test]
async fn an_empty_header_cannot_hide_the_routing_header_from_a_trusted_proxy() {
    let rig = behind_trusted_proxy();
    let backend = Scripted::start().await;
    let route = "path_prefix: /, headers: {x-service: s}";
    rig.configure(&regions(&[("r", backend.address, "")], route, ""));
    let get =
        "GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\nx-service:\r\nx-service: s\r\n\r\n";
    let answer = rig.ask(get).await;
    assert!(answer.starts_with("HTTP/1.1 400 "), "{answer}");
}

#[tokio::test]
async fn names_of_fields_keep_their_case_where_that_is_wanted() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "preserve_header_case: true");
    let mut client = rig.client().await;
    client
        .write("POST / HTTP/1.1\r\nHOST: a\r\nContent-Length: 2\r\nX-myField: 1\r\n\r\nhi")
        .await;
    let mut upstream = backend.accept().await;
    let head = upstream.until("\r\n\r\n").await;
    for line in [
        "HOST: a",
        "Content-Length: 2",
        "X-myField: 1",
        "X-Forwarded-For: 127.0.0.1",
    ] {
        assert!(
            head.contains(&format!("\r\n{line}\r\n")),
            "{line} in {head}"
        );
    }
    upstream
        .write("HTTP/1.1 200 OK\r\nCONTENT-Length: 0\r\nETag: \"1\"\r\n\r\n")
        .await;
    let head = client.until("\r\n\r\n").await;
    for line in ["CONTENT-Length: 0", "ETag: \"1\"", "Via: 1.1 rampmeter"] {
        assert!(
            head.contains(&format!("\r\n{line}\r\n")),
            "{line} in {head}"
        );
    }
    // HTTP/2 header names are always lower case, so there is no original case to preserve.
    let mut client = http2::client(rig.address).await;
    let request = Request::get("http://a/").header("x-field", "1");
    let _answer = tokio::spawn(client.send_request(request.body(full("")).expect("a request")));
    upstream.until("hi").await;
    let head = upstream.until("\r\n\r\n").await;
    assert!(head.contains("\r\nX-Field: 1\r\n"), "{head}");
}

#[tokio::test]
async fn a_field_cannot_pass_for_one_of_ours_by_underscores() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "");
    let names = ["x_forwarded_client_cert", "X_Real_IP", "x_forwarded-for"];
    let fields = names.map(|name| format!("{name}: 6.6.6.6\r\n")).concat();
    let request = format!("GET / HTTP/1.1\r\nhost: a\r\nx_mine: 1\r\n{fields}\r\n");
    let closing = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    let (head, _) = exchange(&rig, &backend, &request, closing).await;
    assert!(
        head.contains("x_mine: 1") && !head.contains("6.6.6.6"),
        "{head}"
    );
    let mut client = http2::client(rig.address).await;
    let mut request = Request::get("http://a/").header("x_mine", "1");
    for name in names.iter().chain(&["content_length", "transfer_encoding"]) {
        request = request.header(*name, "6.6.6.6");
    }
    let _answer = tokio::spawn(client.send_request(request.body(full("")).expect("a request")));
    let head = backend.accept().await.head().await;
    assert!(
        head.contains("x_mine: 1") && !head.contains("6.6.6.6"),
        "{head}"
    );
}

#[tokio::test]
async fn what_is_for_the_next_hop_is_said_to_be() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "");
    let request = "GET / HTTP/1.1\r\nhost: a\r\nte: trailers\r\nconnection: te\r\n\r\n";
    let answer = "HTTP/1.1 426 Upgrade Required\r\nupgrade: websocket\r\nconnection: upgrade\r\n\
                  content-length: 0\r\n\r\n";
    let (head, reply) = exchange(&rig, &backend, request, answer).await;
    assert_eq!(
        (field(&head, "te"), field(&head, "connection")),
        ("trailers".into(), "te".into())
    );
    assert_eq!(field(&reply, "upgrade"), "websocket");
    assert_eq!(field(&reply, "connection"), "upgrade");
    let mut client = http2::client(rig.address).await;
    let request = Request::get("http://a/").body(full("")).expect("a request");
    let asked = tokio::spawn(client.send_request(request));
    let mut upstream = backend.accept().await;
    upstream.head().await;
    upstream.write(answer).await;
    let reply = within(asked).await.expect("no panic").expect("an answer");
    assert_eq!(reply.status(), StatusCode::UPGRADE_REQUIRED);
    assert!(!reply.headers().contains_key("upgrade"));
}

#[tokio::test]
async fn an_ipv6_address_is_an_endpoint() {
    let Ok(listener) = tokio::net::TcpListener::bind("[::1]:0").await else {
        // Skip the test, because this machine has no IPv6.
        return;
    };
    let address = listener.local_addr().expect("an address");
    let rig = Rig::in_front_of(address, "host_header: endpoint");
    let mut client = rig.client().await;
    client.write(GET).await;
    let (stream, _) = within(listener.accept()).await.expect("a connection");
    let mut upstream = Wire(stream);
    let head = upstream.head().await;
    assert_eq!(field(&head, "host"), address.to_string());
    upstream.write(OK).await;
    assert!(client.head().await.starts_with("http/1.1 200"));
}

#[tokio::test]
async fn a_redirect_to_the_clients_host_loses_the_backends_port() {
    let east = Scripted::start().await;
    let rig = Rig::start(&regions(
        &[("east", east.address, "")],
        "path_prefix: /",
        "",
    ));
    let port = east.address.port();
    let answer = format!(
        "HTTP/1.1 301 Moved\r\nlocation: http://a.example:{port}/docs/\r\ncontent-length: 0\r\n\r\n"
    );
    let request = "GET /docs HTTP/1.1\r\nhost: a.example\r\n\r\n";
    let (_, head) = exchange(&rig, &east, request, &answer).await;
    assert_eq!(field(&head, "location"), "http://a.example/docs/");
}
