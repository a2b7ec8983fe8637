//! Tests which requests may share a cached response.

use super::gateway::Gateway;

/// The cache settings. The headers that control the test backend are harmless, because they
/// identify no user.
const FRESH: &str =
    "fallback: {serve_fresh: true, harmless_headers: [x-nth, answer-cache-control]}";

/// Returns whether the second request gets the cached response to the first.
async fn shares(gateway: &Gateway, first: &str, second: &str) -> bool {
    gateway
        .ask(&format!(
            "{first} | x-nth: 1 | answer-cache-control: max-age=600"
        ))
        .await;
    gateway.ask(second).await.header("got-x-nth") == "1"
}

#[tokio::test]
async fn an_address_is_a_credential_where_the_file_tells_callers_apart_by_it() {
    for (keys, expected) in [
        ("access: {allow: [127.0.0.0/8]}", false),
        ("quota: {rate: 1000, key: client_address}", false),
        ("access: {deny: [192.0.2.0/24]}", true),
        (
            "request_headers: {set: {authorization: the same for all}}",
            true,
        ),
    ] {
        let gateway = Gateway::start(&[(
            "s",
            &format!("routes: [{{path_prefix: /}}], {FRESH}, {keys}"),
        )])
        .await;
        assert_eq!(shares(&gateway, "/", "/").await, expected, "{keys}");
        assert!(
            shares(&gateway, "/logo | answer-cache-control: public", "/logo").await,
            "{keys}"
        );
    }
}

#[tokio::test]
async fn fields_count_as_the_backend_reads_them() {
    let host = "{listeners: [{address: '127.0.0.1:0'}], trusted_proxies: [127.0.0.0/8]}";
    let service = "routes: [{path_prefix: /}], fallback: {serve_fresh: true, credential_headers: [X-Customer],
        harmless_headers: [x-nth, answer-cache-control, answer-vary, x-shop, x_shop, x-customer, x_customer]}, request_headers: {remove: [x-debug]}";
    let gateway = Gateway::with_files(&[("s", service)], &[("host.yaml", host)])
        .await
        .unwrap();
    for (first, second, expected) in [
        ("/1 | x-customer: ana", "/1", false),
        ("/2 | x_customer: ana", "/2", false),
        ("/3 | answer-vary: x-shop | x_shop: a", "/3", false),
        (
            "/4 | answer-vary: x-shop | x-shop: a | connection: x-shop",
            "/4 | x-shop: a",
            false,
        ),
        (
            "/5 | x-forwarded-host: a.test",
            "/5 | x-forwarded-host: b.test",
            false,
        ),
        ("/6 | answer-vary: x-debug | x-debug: 1", "/6", true),
        ("/7", "/7 | cookie: seen=1", true),
        ("/8", "/8 | x-api-key: ana", false),
    ] {
        assert_eq!(shares(&gateway, first, second).await, expected, "{first}");
    }
}

#[tokio::test]
async fn each_route_keeps_its_answer_until_a_write_on_any_route() {
    let routes = String::from_iter(
        (0..12).map(|shop| format!(", {{path: /, headers: {{x-shop: s{shop}}}}}")),
    );
    let gateway = Gateway::start(&[(
        "s",
        &format!("routes: [{{path: /, methods: [POST]}}{routes}], {FRESH}"),
    )])
    .await;
    let ask_all = async || {
        for shop in 0..12 {
            let reply = gateway
                .ask(&format!(
                    "/ | x-shop: s{shop} | answer-cache-control: max-age=600"
                ))
                .await;
            assert_eq!(reply.header("got-x-shop"), format!("s{shop}"));
        }
        gateway.backends["s"].count()
    };
    assert_eq!([ask_all().await, ask_all().await], [12, 12]);
    gateway.ask("POST /").await;
    assert_eq!(ask_all().await, 25);
}
