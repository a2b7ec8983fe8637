//! Tests route matching, rewriting and timeouts. The cases follow the rules of the Gateway API's
//! HTTPRoute and GRPCRoute.

use std::process::Command;

use test_support::until;

use super::gateway::{Echo, Gateway, all, request};

#[tokio::test]
async fn a_prefix_is_whole_segments_and_an_exact_path_beats_a_regular_expression_and_that_a_prefix()
{
    let gateway = Gateway::start(&[
        ("short", "routes: [{path_prefix: /shop}]"),
        ("long", "routes: [{path_prefix: /shop/cart/}]"),
        ("regex", "routes: [{path_regex: '/shop/cart/[0-9]+'}]"),
        ("exact", "routes: [{path: /shop/cart/1}, {path: /about}]"),
    ])
    .await;
    let cases = [
        ("/shop", "short"),
        ("/shop/", "short"),
        ("/shopping", "404"),
        ("/Shop", "404"),
        ("/shop/carts", "short"),
        ("/shop/cart", "long"),
        ("/shop/cart/2?a=b", "regex"),
        ("/shop/cart/2/x", "long"),
        ("/shop/cart/1", "exact"),
        ("/about", "exact"),
        ("/about/", "404"),
    ];
    gateway.routes(&cases).await;
}

#[tokio::test]
async fn fields_method_and_query_decide_between_equal_paths_and_then_the_order_of_the_file() {
    let gateway = Gateway::start(&[
        ("plain", "routes: [{path_prefix: /}]"),
        ("tenant", "routes: [{path_prefix: /, headers: {X-Tenant: blue}}]"),
        ("beta", "routes: [{path_prefix: /, headers: {x-beta: 'on'}}]"),
        ("both", "routes: [{path_prefix: /, headers: {x-beta: 'on', x-os: ios}}]"),
        ("get", "routes: [{path_prefix: /m, methods: [GET]}]"),
        ("csv", "routes: [{path_prefix: /, query: {format: csv}}, {path_prefix: /m, query: {format: csv}}]"),
        ("page", "routes: [{path_prefix: /, query: {format: csv, sort: 'a b'}}]"),
    ])
    .await;
    let cases = [
        ("/ | x-tenant: blue", "tenant"),
        ("/ | x-tenant: Blue", "plain"),
        ("/ | x-beta: on | x-tenant: blue", "tenant"),
        ("/ | x-beta: on | x-os: ios | x-tenant: blue", "both"),
        ("/m | x-beta: on", "get"),
        ("HEAD /m", "plain"),
        ("/m?format=csv", "get"),
        ("POST /m?format=csv", "csv"),
        ("/?x=1&format=%63sv", "csv"),
        ("/?Format=csv", "plain"),
        ("/?format=json&format=csv", "plain"),
        ("/?sort=a+b&format=csv", "page"),
        ("/?format=csv | x-beta: on", "beta"),
    ];
    gateway.routes(&cases).await;
}

#[tokio::test]
async fn a_wildcard_covers_several_labels_but_not_its_domain_and_ports_do_not_count() {
    let gateway = Gateway::start(&[
        ("wide", "routes: [{hosts: ['*.shop.test'], path_prefix: /}]"),
        (
            "named",
            "routes: [{hosts: [pay.shop.test], path_prefix: /}]",
        ),
    ])
    .await;
    let cases = [
        ("a.shop.test/", "wide"),
        ("a.b.shop.test/", "wide"),
        ("shop.test/", "404"),
        ("ashop.test/", "404"),
        ("PAY.shop.test:8080/", "named"),
    ];
    gateway.routes(&cases).await;
    assert_eq!(
        gateway.over_http2("pay.shop.test/").await.0["x-backend"],
        "named"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn over_https_the_host_decides_whatever_name_the_handshake_had_and_nothing_is_misdirected() {
    let own = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
    let pem = own.cert.pem() + &own.signing_key.serialize_pem();
    let host = "listeners: [{address: '127.0.0.1:0', tls: {certificates: [{cert_file: DIR/pem, key_file: DIR/pem}]}}]";
    let services = [
        (
            "a",
            "routes: [{hosts: [a.test], path_prefix: /}], https_redirect: true",
        ),
        (
            "b",
            "routes: [{hosts: [b.test], path_prefix: /}], access: {allow: [10.0.0.0/8]}",
        ),
    ];
    let gateway = Gateway::with_files(&services, &[("pem", &pem), ("host.yaml", host)])
        .await
        .unwrap();
    for (host, status) in [("a.test", "200"), ("b.test", "403"), ("c.test", "404")] {
        let flags = format!(
            "-sk --noproxy * --connect-to ::{} -H host:{host}",
            gateway.agent.address
        );
        let mut curl = Command::new("curl");
        curl.args(flags.split(' ')).args([
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
            "https://a.test/",
        ]);
        assert_eq!(
            String::from_utf8(curl.output().unwrap().stdout).unwrap(),
            status,
            "{host}"
        );
    }
}

#[tokio::test]
async fn a_websocket_meets_the_filters_of_its_route() {
    let service = "upgrades: [websocket], gzip: true, response_headers: {set: {x-edge: 'yes'}},
        routes: [{path: /chat, path_rewrite: /ws}, {path: /staff, access: {allow: [10.0.0.0/8]}}]";
    let gateway = Gateway::start(&[("s", service)]).await;
    let upgrade = "connection: upgrade | upgrade: websocket | accept-encoding: gzip";
    let agrees = "x-status: 101 | answer-connection: upgrade | answer-upgrade: websocket";
    for (path, expected) in [("/chat", (101, "/ws", "yes")), ("/staff", (403, "", "yes"))] {
        let reply = gateway.ask(&format!("{path} | {upgrade} | {agrees}")).await;
        assert_eq!(
            (
                reply.status,
                reply.header("x-target"),
                reply.header("x-edge")
            ),
            expected
        );
    }
}

#[tokio::test]
async fn a_redirect_replaces_what_it_names_and_leaves_out_default_ports() {
    let routes = "routes: [
        {path_prefix: /host, redirect: {host: other.test}},
        {path_prefix: /scheme, redirect: {scheme: https, status: 301}},
        {path_prefix: /port, redirect: {port: 81, status: 303}},
        {path_prefix: /80, redirect: {host: other.test, port: 80, status: 307}},
        {path_prefix: /both, redirect: {scheme: https, port: 8443, status: 308}},
        {path_prefix: /whole, redirect: {path: /new}},
        {path_prefix: /prefix, redirect: {path_prefix: /}},
        {path_regex: '/u/([0-9]+)', redirect: {path: /users/$1}},
        {path_prefix: /secure, https_redirect: true},
        {path: /robots.txt, respond: {body: 'Disallow: /'}}]";
    let gateway = Gateway::start(&[("s", routes)]).await;
    for (line, status, location) in [
        ("/host/a?b=c", 302, "http://other.test/host/a?b=c"),
        ("shop.test:8080/host", 302, "http://other.test:8080/host"),
        ("shop.test:8080/scheme", 301, "https://shop.test/scheme"),
        ("/port", 303, "http://shop.test:81/port"),
        ("shop.test:8080/80", 307, "http://other.test/80"),
        ("/both", 308, "https://shop.test:8443/both"),
        ("/whole/a", 302, "http://shop.test/new"),
        ("/prefix", 302, "http://shop.test/"),
        ("/prefix//evil.test", 302, "http://shop.test/evil.test"),
        ("/u/7", 302, "http://shop.test/users/7"),
        (
            "POST /secure?a | x-forwarded-proto: https",
            308,
            "https://shop.test/secure?a",
        ),
        ("other.test/host", 200, ""),
    ] {
        let reply = gateway.ask(line).await;
        assert_eq!(
            (reply.status, reply.header("location")),
            (status, location),
            "{line}"
        );
    }
    assert_eq!(gateway.ask("/robots.txt").await.body, "Disallow: /");
    assert_eq!(gateway.ask("HEAD /robots.txt").await.body, "");
    assert_eq!(gateway.backends["s"].count(), 1);
}

#[tokio::test]
async fn a_trusted_proxy_says_whether_its_client_came_over_https() {
    let host = "{listeners: [{address: '127.0.0.1:0'}], trusted_proxies: [127.0.0.0/8]}";
    let service = ("s", "routes: [{path_prefix: /}], https_redirect: true");
    let gateway = Gateway::with_files(&[service], &[("host.yaml", host)])
        .await
        .unwrap();
    let cases = [
        ("/ | x-forwarded-proto: https", "s"),
        ("/ | x-forwarded-proto: http", "308"),
    ];
    gateway.routes(&cases).await;
}

#[tokio::test]
async fn a_rewritten_path_is_never_empty_and_gets_no_doubled_slash() {
    let routes = "host_header: inner.test, routes: [
        {path_prefix: /strip, strip_prefix: true},
        {path_prefix: /old, prefix_rewrite: /new/},
        {path_prefix: /whole, path_rewrite: /one},
        {path_regex: '/u/([0-9]+)(/.*)?', path_rewrite: /users/$1$2},
        {path_regex: '/files(.*)', path_rewrite: /public/$1}]";
    let gateway = Gateway::start(&[("s", routes)]).await;
    let cases = [
        ("/strip", "/"),
        ("/strip/", "/"),
        ("/strip/a?b", "/a?b"),
        ("/old/a", "/new/a"),
        ("/whole/a/b?c", "/one?c"),
        ("/u/7", "/users/7"),
        ("/u/7/cart?x=1", "/users/7/cart?x=1"),
        ("/files../secret", ""),
    ];
    gateway.answers("x-target", &cases).await;
    gateway.answers("got-host", &[("/old", "inner.test")]).await;
}

#[tokio::test]
async fn shares_of_a_split_are_kept_and_a_share_of_nothing_gets_nothing() {
    let split = "routes: [{path_prefix: /, split: {b: 30%, c: 0%}}], request_headers: {set: {x-version: a}}";
    let target = "request_headers: {set: {x-version: b}}, host_header: b.test";
    let gateway = Gateway::start(&[("a", split), ("b", target), ("c", "")]).await;
    for _ in 0..500 {
        let reply = gateway.ask("/").await;
        assert_eq!(reply.header("got-x-version"), reply.header("x-backend"));
        assert_eq!(
            reply.header("got-host") == "b.test",
            reply.header("x-backend") == "b"
        );
    }
    let [b, c] = ["b", "c"].map(|name| gateway.backends[name].count());
    assert!((125..=175).contains(&b) && c == 0, "{b}, {c}");
}

#[tokio::test]
async fn mirrors_get_their_share_of_copies_and_their_answers_never_count() {
    let hung = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let hung = format!(
        "backends: {{r: {{endpoints: ['http://{}']}}}}",
        hung.local_addr().unwrap()
    );
    let routes = "routes: [{path_prefix: /, mirror: {all: 100%, some: 20%, hung: 100%}, mirror_writes: true}]";
    let gateway =
        Gateway::start(&[("s", routes), ("all", ""), ("some", ""), ("hung", &hung)]).await;
    for _ in 0..200 {
        let request = request("POST /").map(|_| "order".into());
        let reply = e2e::send(gateway.agent.address, request).await.unwrap();
        assert_eq!((reply.status, reply.header("x-backend")), (200, "s"));
    }
    let count = |name: &str| gateway.backends[name].count();
    until("the copies arrive", || {
        count("all") == 200 && (23..=57).contains(&count("some"))
    })
    .await;
    for name in ["s", "all"] {
        assert!(
            gateway.backends[name]
                .bodies
                .lock()
                .unwrap()
                .iter()
                .all(|body| body == "order")
        );
    }
}

#[tokio::test]
async fn a_mirror_copies_only_reads_even_on_a_repeatable_route() {
    let routes = "routes: [{path_prefix: /, repeatable: true, mirror: {copies: 100%}}]";
    let gateway = Gateway::start(&[("s", routes), ("copies", "")]).await;
    for method in ["POST", "PUT", "PATCH", "DELETE", "GET", "HEAD", "OPTIONS"] {
        let request = request(&format!("{method} /")).map(|_| method.into());
        let reply = e2e::send(gateway.agent.address, request).await.unwrap();
        assert_eq!(reply.status, 200);
    }
    let copies = || gateway.backends["copies"].bodies.lock().unwrap().clone();
    until("the reads are copied", || {
        let is_copied = |method: &&str| copies().iter().any(|body| body == method);
        ["GET", "HEAD", "OPTIONS"].iter().all(is_copied)
    })
    .await;
    assert_eq!(copies().len(), 3, "{:?}", copies());
}

#[tokio::test]
async fn a_route_has_its_own_time_outs_and_zero_is_none() {
    let routes = "timeouts: {total: 100ms}, breaker: {mode: DISABLED}, routes: [
        {path_prefix: /},
        {path_prefix: /export, timeouts: {total: 1m}},
        {path_prefix: /endless, timeouts: {total: 0s}},
        {path_prefix: /try, timeouts: {total: 1m, per_try: 100ms}}]";
    let gateway = Gateway::start(&[("s", routes)]).await;
    let cases = [
        ("/ | x-delay-ms: 9000", "504"),
        ("/try | x-delay-ms: 9000", "504"),
        ("/export | x-delay-ms: 300", "s"),
        ("/endless | x-delay-ms: 300", "s"),
    ];
    gateway.routes(&cases).await;
}

#[tokio::test]
async fn only_the_listed_statuses_are_retried() {
    let service = "routes: [{path_prefix: /}], retry: {statuses: [500], max_retries: 2}";
    for (statuses, expected, attempts) in [
        ("500 500", 200, 3),
        ("500 500 500", 500, 3),
        ("502", 502, 1),
    ] {
        let gateway = Gateway::start(&[("s", service)]).await;
        let reply = gateway.ask(&format!("/ | x-statuses: {statuses}")).await;
        assert_eq!(
            (reply.status, gateway.backends["s"].count()),
            (expected, attempts),
            "{statuses}"
        );
    }
}

#[tokio::test]
async fn grpc_calls_are_routed_by_host_method_and_fields_and_split() {
    let gateway = Gateway::start(&[
        ("pay", "protocol: http2, routes: [{path: /shop.Pay/Charge}], request_headers: {add: {x-via: edge}}"),
        ("beta", "protocol: http2, routes: [{path_prefix: /shop.Pay, headers: {x-beta: 'on'}}]"),
        ("old", "protocol: http2, routes: [{hosts: [new.test], path_prefix: /, split: {new: 100%}}]"),
        ("new", "protocol: http2"),
    ])
    .await;
    for (call, name, expected) in [
        ("/shop.Pay/Charge", "x-backend", "pay"),
        ("/shop.Pay/Charge", "got-x-via", "edge"),
        ("/shop.Pay/Refund | x-beta: on", "x-backend", "beta"),
        ("new.test/shop.Pay/Charge", "x-backend", "new"),
        ("/shop.Pay/Refund", "grpc-status", "12"),
    ] {
        let line = format!(
            "POST {call} | content-type: application/grpc | te: trailers | answer-grpc-status: 0"
        );
        assert_eq!(
            all(&gateway.over_http2(&line).await.0, name),
            expected,
            "{call}"
        );
    }
}

#[tokio::test]
async fn a_cookie_keeps_a_client_at_the_endpoint_of_its_first_request() {
    let pods = [Echo::start("one").await, Echo::start("two").await];
    let [one, two] = pods.each_ref().map(|pod| pod.address);
    let backends = format!("backends: {{r: {{endpoints: ['http://{one}', 'http://{two}']}}}}");
    let service = format!("routes: [{{path_prefix: /}}], affinity: 'cookie:pod', {backends}");
    let gateway = Gateway::start(&[("s", &service)]).await;
    for _ in 0..40 {
        let first = gateway.ask("/").await;
        let (cookie, attributes) = first.header("set-cookie").split_once("; ").unwrap();
        assert_eq!(attributes, "Path=/; HttpOnly; SameSite=Lax");
        let next = gateway.ask(&format!("/ | cookie: a=b; {cookie}")).await;
        assert_eq!(
            (next.header("x-backend"), next.header("set-cookie")),
            (first.header("x-backend"), "")
        );
    }
    assert!(pods.iter().all(|pod| pod.count() > 0));
}

#[tokio::test]
async fn rampctl_says_what_a_request_meets() {
    let service = "https_redirect: true, request_headers: {set: {x-key: hush}}, routes: [
        {path_regex: '/u/([0-9]+)', path_rewrite: /users/$1},
        {path_prefix: /admin, access: {allow: [10.0.0.0/8]}},
        {path: /cart, methods: [PUT]}]";
    let gateway = Gateway::start(&[("shop", service)]).await;
    let route = |arguments: &[&str]| {
        let mut command = Command::new(e2e::binary("rampctl").unwrap());
        command
            .args(["route", "--file", "fleet.yaml"])
            .args(arguments)
            .current_dir(&gateway.dir);
        let output = command.output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    for (arguments, expected) in [
        (
            &["GET https://shop.test/u/7"][..],
            &["shop", "routes[0]", "/users/7", "x-key", "p: r"][..],
        ),
        (
            &["http://shop.test/u/7?a"],
            &["308 to https://shop.test/u/7?a"],
        ),
        (
            &["https://shop.test/admin", "--client", "192.0.2.1"],
            &["403"],
        ),
        (
            &[
                "OPTIONS https://shop.test/cart",
                "-H",
                "Origin: https://app.test",
                "-H",
                "Access-Control-Request-Method: PUT",
            ],
            &["routes[2]"],
        ),
        (&["https://shop.test/other"], &["no route matches"]),
        (&["shop.test"], &["a method and a URL"]),
    ] {
        let said = route(arguments);
        assert!(
            expected.iter().all(|part| said.contains(part)) && !said.contains("hush"),
            "{said}"
        );
    }
}
