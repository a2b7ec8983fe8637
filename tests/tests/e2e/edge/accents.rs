//! Tests that text outside ASCII passes wherever the agent puts it into a header.

use serde_json::json;

use super::{
    access::Issuer,
    gateway::{Echo, Gateway, all},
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
