//! Tests that text outside ASCII passes wherever the agent puts it into a header.

use serde_json::json;

use super::{
    access::Issuer,
    gateway::{Echo, Gateway, all, request},
};

#[tokio::test]
async fn claims_keep_their_accents_and_a_dropped_one_is_logged() {
    let issuer = Issuer::new();
    let gateway = issuer.gateway("").await;
    let claims = json!({"sub": "josé", "org": {"roles": ["staff", "Geschäftsführung"]}});
    let reply = gateway.ask(&issuer.request("/", &claims)).await;
    let got = ["got-x-user", "got-x-roles"].map(|name| all(&reply.headers, name));
    assert_eq!(got, ["josé", "staff,Geschäftsführung"]);

    let reply = gateway
        .ask(&issuer.request("/", &json!({"sub": "a\nb"})))
        .await;
    assert_eq!(all(&reply.headers, "got-x-user"), "");
    test_support::until("the claim is named", || {
        (gateway.agent.process.output()).contains("claim is not forwarded")
    })
    .await;
}

#[tokio::test]
async fn a_url_with_accents_is_checked_redirected_and_rewritten_like_any_other() {
    let auth = Echo::start("auth").await;
    let routes = format!(
        "routes: [
            {{path_prefix: /login, access: {{forward_auth: {{url: 'http://{}/check', copy_headers: [got-x-forwarded-uri]}}}}}},
            {{path_prefix: /secure, https_redirect: true}},
            {{path_prefix: /old, redirect: {{path: /new}}}},
            {{path_prefix: /app, prefix_rewrite: /}}]",
        auth.address
    );
    let gateway = Gateway::start(&[("s", &routes)]).await;
    for (line, header, expected) in [
        (
            "/login?q=München",
            "got-got-x-forwarded-uri",
            "/login?q=München",
        ),
        (
            "/secure?q=München",
            "location",
            "https://shop.test/secure?q=München",
        ),
        ("/old?q=München", "location", "/new?q=München"),
        ("/app/a?q=München", "x-target", "/a?q=München"),
        (
            "/app/a | x-status: 302 | answer-location: /Köln",
            "location",
            "/app/Köln",
        ),
    ] {
        let got = all(&gateway.ask(line).await.headers, header);
        assert!(got.ends_with(expected), "{line}: {got}");
    }
}

#[tokio::test]
async fn an_authenticating_service_names_users_and_gets_them_back_to_any_page() {
    let auth = Echo::start("auth").await;
    let service = format!(
        "routes: [{{path_prefix: /}}],
        access: {{forward_auth: {{url: 'http://{}/check', copy_headers: [x-user], login_url: /login}}}}",
        auth.address
    );
    let gateway = Gateway::start(&[("s", &service)]).await;
    // Both the authenticating service and the backend set the cookie.
    for (line, header, expected) in [
        ("/ | answer-x-user: 山田", "got-x-user", "山田"),
        (
            "/ | answer-set-cookie: name=josé",
            "set-cookie",
            "name=josé, name=josé",
        ),
        (
            "/?q=ü | x-status: 401",
            "location",
            "/login?rd=%2F%3Fq%3D%C3%BC",
        ),
    ] {
        assert_eq!(
            all(&gateway.ask(line).await.headers, header),
            expected,
            "{line}"
        );
    }
}

#[tokio::test]
async fn accents_select_routes_and_survive_compression_affinity_and_the_access_log() {
    let services = [
        (
            "plain",
            "routes: [{path_prefix: /}], gzip: true, request_id: true, affinity: 'cookie:pin'",
        ),
        (
            "city",
            "routes: [{path_prefix: /, query: {città: München}}, {path: /caf%C3%A9}]",
        ),
    ];
    let host = "trusted_proxies: [127.0.0.1]\naccess_log: {file: DIR/access.log}";
    let gateway = Gateway::with_files(&services, &[("host.yaml", host)])
        .await
        .unwrap();
    let routes = [
        ("/?città=München", "city"),
        ("/?citt%C3%A0=M%C3%BCnchen", "city"),
        ("/caf%c3%a9", "city"),
        ("/?città=Köln", "plain"),
    ];
    gateway.routes(&routes).await;

    let page = "/ | accept-encoding: gzip | x-bytes: 6000 | answer-content-type: text/html";
    let (headers, _) = gateway
        .over_http2(&format!("{page} | answer-etag: \"Köln\""))
        .await;
    let again = gateway
        .ask(&format!("/ | if-none-match: {}", all(&headers, "etag")))
        .await;
    assert_eq!(all(&again.headers, "got-if-none-match"), "\"Köln\"");

    let pin = all(&headers, "set-cookie");
    let (pin, _) = pin.split_once(';').unwrap();
    let pinned = gateway
        .ask(&format!(
            "/ | cookie: name=josé; {pin} | x-request-id: año-1"
        ))
        .await;
    assert_eq!(all(&pinned.headers, "set-cookie"), "");
    assert!(all(&pinned.headers, "got-cookie").contains("name=josé"));
    test_support::until("the request ID is logged", || {
        std::fs::read_to_string(gateway.dir.join("access.log"))
            .is_ok_and(|log| log.contains("año-1"))
    })
    .await;
}

#[tokio::test]
async fn a_redirect_in_latin_1_keeps_its_prefix() {
    let gateway =
        Gateway::start(&[("s", "routes: [{path_prefix: /app, prefix_rewrite: /}]")]).await;
    let mut asked = request("/app/a | x-status: 302");
    let location = http::HeaderValue::from_bytes(b"/K\xf6ln").unwrap();
    asked.headers_mut().insert("answer-location", location);
    let reply = e2e::send(gateway.agent.address, asked).await.unwrap();
    assert_eq!(all(&reply.headers, "location"), "/app/K%F6ln");
}
