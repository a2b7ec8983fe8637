//! Tests what the agent sends to a `forward_auth` service, and how it handles that service's
//! response headers and cookies.

use super::gateway::{Echo, Gateway, all};

fn access(auth: &Echo, copied: &str) -> String {
    format!(
        "access: {{forward_auth: {{url: 'http://{}/', copy_headers: [{copied}], login_url: /login}}}}",
        auth.address
    )
}

#[tokio::test]
async fn the_login_service_gets_only_the_verified_address() {
    let host = "{listeners: [{address: '127.0.0.1:0'}], trusted_proxies: [127.0.0.0/8]}";
    let auth = Echo::start("auth").await;
    let service = format!(
        "routes: [{{path_prefix: /}}], {}",
        access(&auth, "got-x-forwarded-for, got-x-real-ip, got-forwarded")
    );
    let gateway = Gateway::with_files(&[("s", &service)], &[("host.yaml", host)])
        .await
        .unwrap();
    let reply = gateway.ask("/ | x-forwarded-for: 10.0.0.1, 192.0.2.7 | x-real-ip: 10.0.0.1 | forwarded: for=10.0.0.1").await;
    let got = ["x-forwarded-for", "x-real-ip", "forwarded"]
        .map(|name| all(&reply.headers, &format!("got-got-{name}")));
    assert_eq!(got, ["192.0.2.7", "192.0.2.7", ""]);
}

#[tokio::test]
async fn a_login_cookie_reaches_its_client_on_a_private_answer() {
    let auth = Echo::start("auth").await;
    let service = format!(
        "routes: [{{path_prefix: /, request_headers: {{remove: [answer-set-cookie]}}}}, {{path: /canary, split: {{v2: 100%}}}}], {}",
        access(&auth, "x-user")
    );
    let gateway = Gateway::start(&[("s", &service), ("v2", "")]).await;
    let public = "answer-cache-control: public, max-age=60, s-maxage=9 | answer-cdn-cache-control: max-age=9";
    for (line, expected) in [
        (
            format!("/ | {public}"),
            ["", "public, max-age=60, s-maxage=9", "max-age=9"],
        ),
        (
            format!("/ | {public} | answer-set-cookie: s=1"),
            ["s=1", "private, max-age=60", ""],
        ),
        // The canary's echo backend also sets the cookie, so it appears twice.
        (
            "/canary | answer-set-cookie: s=1".to_owned(),
            ["s=1, s=1", "private", ""],
        ),
        (
            "/ | x-status: 401 | answer-set-cookie: s=".to_owned(),
            ["s=", "private", ""],
        ),
    ] {
        let reply = gateway.ask(&line).await;
        assert_eq!(
            ["set-cookie", "cache-control", "cdn-cache-control"]
                .map(|name| all(&reply.headers, name)),
            expected,
            "{line}"
        );
    }
}

#[tokio::test]
async fn a_request_that_its_login_leads_to_another_route_is_checked_once() {
    let auth = Echo::start("auth").await;
    let service = |more| {
        format!(
            "routes: [{{path_prefix: /, {more}}}], {}",
            access(&auth, "x-plan")
        )
    };
    let gateway = Gateway::start(&[
        ("free", &service("")),
        ("paid", &service("headers: {x-plan: paid}")),
    ])
    .await;
    let reply = gateway.ask("/ | answer-x-plan: paid").await;
    assert_eq!(
        (
            reply.header("x-backend"),
            reply.header("got-x-plan"),
            auth.count()
        ),
        ("paid", "paid", 1)
    );
}

#[tokio::test]
async fn a_split_brings_no_forged_field_to_a_target_that_trusts_it() {
    let target = format!(
        "routes: [{{path: /v2, {}}}]",
        access(&Echo::start("auth").await, "x-user")
    );
    let gateway = Gateway::start(&[
        ("s", "routes: [{path: /, split: {v2: 100%}}]"),
        ("v2", &target),
    ])
    .await;
    let reply = gateway.ask("/ | x-user: root").await;
    assert_eq!(
        (reply.header("x-backend"), reply.header("got-x-user")),
        ("v2", "")
    );
}
