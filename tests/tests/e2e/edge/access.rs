//! Tests access rules: IP address lists, JWTs and forward authentication.

use std::{net::TcpListener, time::UNIX_EPOCH};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use rcgen::{KeyPair, SigningKey};
use serde_json::{Value, json};
use test_support::{free_port, settled, soon};

use super::gateway::{Echo, Gateway, all};

pub(crate) struct Issuer(KeyPair);

impl Issuer {
    pub(crate) fn new() -> Self {
        Self(KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key"))
    }

    pub(crate) fn keys(&self) -> String {
        json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": BASE64.encode(self.0.public_key_raw())}]}).to_string()
    }

    /// Returns a request line with a signed token. The token's claims are valid defaults,
    /// overridden by `claims`.
    pub(crate) fn request(&self, path: &str, claims: &Value) -> String {
        let expiry = UNIX_EPOCH.elapsed().expect("after 1970").as_secs() + 600;
        let mut all = json!({"iss": "id", "aud": "shop", "exp": expiry, "sub": "ana"});
        for (name, value) in claims.as_object().expect("claims") {
            all[name] = value.clone();
        }
        let text = [json!({"alg": "EdDSA"}), all]
            .map(|part| BASE64.encode(part.to_string()))
            .join(".");
        let signature = BASE64.encode(self.0.sign(text.as_bytes()).expect("signed"));
        format!("{path} | authorization: Bearer {text}.{signature}")
    }

    /// Starts a gateway with one service that requires this issuer's tokens and has the additional
    /// configuration `keys`.
    pub(crate) async fn gateway(&self, keys: &str) -> Gateway {
        let jwt = "issuer: id, audience: shop, jwks_file: DIR/keys, claims_to_headers: {sub: x-user, org.roles: x-roles}";
        let service = format!(
            "access: {{jwt: {{{jwt}}}}}, routes: [{{path_prefix: /}}, {{path: /open, access: none}}], {keys}"
        );
        Gateway::with_files(&[("s", &service)], &[("keys", &self.keys())])
            .await
            .expect("it starts")
    }
}

#[tokio::test]
async fn a_path_spelled_another_way_gets_past_no_list() {
    let routes = "routes: [{path_prefix: /}, {path_prefix: /admin, access: {allow: [10.0.0.0/8]}},
        {path: /metrics, respond: {status: 404}}]";
    let gateway = Gateway::start(&[("s", routes)]).await;
    for path in [
        "/admin",
        "//admin/",
        "/%61dmin",
        "/x/../admin",
        "/x/%2e%2e/admin",
        "/ADMIN",
        "/admin;a=b/users",
        "/x/..;/admin",
        "/admin%2Fusers",
        "/x%2F..%2Fadmin",
        "/%2561dmin",
        "/admin%5Cusers",
        "/admin.",
        "/metrics/",
        "/Metrics",
        "/admin | x-forwarded-for: 10.0.0.1",
    ] {
        let reply = gateway.ask(path).await;
        assert!(
            [400, 403].contains(&reply.status),
            "{path}: {}",
            reply.status
        );
    }
    assert_eq!(gateway.backends["s"].count(), 0);
    gateway
        .routes(&[
            ("/administration", "s"),
            ("/files/a%2Fb;v=1", "s"),
            ("/Docs/admin", "s"),
        ])
        .await;
}

#[tokio::test]
async fn lists_judge_the_client_that_a_trusted_proxy_names() {
    let host = "{listeners: [{address: '127.0.0.1:0'}], trusted_proxies: [127.0.0.0/8]}";
    let service = (
        "s",
        "routes: [{path_prefix: /}], access: {allow: [10.0.0.0/8], deny: [10.9.0.0/16]}",
    );
    let gateway = Gateway::with_files(&[service], &[("host.yaml", host)])
        .await
        .unwrap();
    let cases = [
        ("/ | x-forwarded-for: 10.0.0.1", "s"),
        ("/ | x-forwarded-for: 10.9.0.1", "403"),
        ("/ | x-forwarded-for: 10.0.0.1, 192.0.2.1", "403"),
        ("/ | x-forwarded-for: unknown", "403"),
        ("/", "403"),
    ];
    gateway.routes(&cases).await;
}

#[tokio::test]
async fn only_a_valid_token_passes_and_nobody_else_writes_its_claims() {
    let issuer = Issuer::new();
    let gateway = issuer.gateway("").await;
    let with = |claims: Value| issuer.request("/", &claims);
    let good = with(json!({"org": {"roles": ["a", "b"]}}));
    let unsigned = BASE64.encode(r#"{"alg":"none"}"#);
    for refused in [
        "/".to_owned(),
        with(json!({"exp": 1000})),
        with(json!({"exp": null})),
        with(json!({"nbf": 4_000_000_000_u64})),
        with(json!({"aud": "other"})),
        with(json!({"iss": "other"})),
        Issuer::new().request("/", &json!({})),
        format!(
            "/ | authorization: Bearer {unsigned}.{}.",
            good.split('.').nth(1).unwrap()
        ),
        format!("{good} | authorization: Bearer other"),
    ] {
        let reply = gateway.ask(&refused).await;
        assert_eq!(reply.status, 401, "{refused}");
        assert!(reply.header("www-authenticate").starts_with("Bearer"));
    }
    let forged = "x-user: root | x_user: root | x-roles: root | connection: x-user";
    let known = format!("{good} | {forged}");
    let open = format!("/open | {forged}");
    gateway
        .answers("got-x-user", &[(&known, "ana"), (&open, "")])
        .await;
    gateway
        .answers("got-x_user", &[(&known, ""), (&open, "")])
        .await;
    let without_roles = format!("{} | {forged}", with(json!({})));
    gateway
        .answers("got-x-roles", &[(&known, "a,b"), (&without_roles, "")])
        .await;
    let shown = gateway.agent.state().await.unwrap().to_string() + &gateway.agent.process.output();
    assert!(!shown.contains(good.rsplit('.').next().unwrap()));

    let next = Issuer::new();
    std::fs::write(gateway.dir.join("keys"), next.keys()).unwrap();
    soon("the new key counts", async || {
        settled(gateway.ask(&next.request("/", &json!({}))).await.status == 200)
    })
    .await;
    gateway.routes(&[(&good, "401")]).await;
}

#[tokio::test]
async fn a_token_that_was_seen_expires_and_counts_only_where_its_issuer_and_audience_do() {
    let issuer = Issuer::new();
    let routes = "routes: [{path: /one, access: {jwt: {issuer: id, audience: shop, jwks_file: DIR/keys}}},
        {path: /more, access: {jwt: {issuer: [id, v2], audience: [shop, app], jwks_file: DIR/keys}}},
        {path: /cognito, access: {jwt: {issuer: id, audience: shop, audience_claim: client_id, jwks_file: DIR/keys}}}]";
    let gateway = Gateway::with_files(&[("s", routes)], &[("keys", &issuer.keys())])
        .await
        .unwrap();
    for (claims, expected) in [
        (json!({}), ["s", "s", "401"]),
        (json!({"iss": "v2"}), ["401", "s", "401"]),
        (
            json!({"aud": ["x", "app"], "client_id": "x"}),
            ["401", "s", "401"],
        ),
        (
            json!({"aud": null, "client_id": "shop"}),
            ["401", "401", "s"],
        ),
    ] {
        let token = issuer.request("", &claims);
        for (path, expected) in ["/one", "/more", "/cognito"]
            .into_iter()
            .zip(expected)
            .cycle()
            .take(12)
        {
            gateway
                .routes(&[(&format!("{path}{token}"), expected)])
                .await;
        }
    }
    // A stall can outlast the token, in which case the test tries again with a new one.
    let brief = soon("a short-lived token passes repeatedly", async || {
        let expiry = UNIX_EPOCH.elapsed().unwrap().as_secs() + 2;
        let brief = issuer.request("/one", &json!({"exp": expiry}));
        for _ in 0..8 {
            settled(gateway.ask(&brief).await.header("x-backend") == "s")?;
        }
        Some(brief)
    })
    .await;
    soon("it expires", async || {
        settled(gateway.ask(&brief).await.status == 401)
    })
    .await;
}

#[tokio::test]
async fn access_comes_before_the_cache_and_a_claim_is_the_key_of_a_quota() {
    let issuer = Issuer::new();
    let keys = "fallback: {serve_fresh: true}, quota: {rate: 0.01, burst: 2, key: 'header:x-user'}";
    let gateway = issuer.gateway(keys).await;
    let of =
        |user: &str, more: &str| format!("{} | {more}", issuer.request("/", &json!({"sub": user})));
    let public = of("ana", "answer-cache-control: public, max-age=600").replacen('/', "/logo", 1);
    gateway
        .routes(&[(&public, "s"), (&public, "s"), ("/logo", "401")])
        .await;
    assert_eq!(gateway.backends["s"].count(), 1);
    let cases = [
        (of("bob", "x-user: 1"), "s"),
        (of("bob", "x-user: 2"), "s"),
        (of("bob", "x-user: 3"), "429"),
        (of("eve", "x-user: bob"), "s"),
    ];
    gateway
        .routes(&cases.each_ref().map(|(line, to)| (line.as_str(), *to)))
        .await;
}

#[tokio::test]
async fn the_authenticating_service_decides_and_names_the_user() {
    let auth = Echo::start("auth").await;
    let copied = "x-user, got-x-forwarded-uri, got-x-forwarded-method";
    let service = format!(
        "routes: [{{path_prefix: /}}], fallback: {{serve_fresh: true, harmless_headers: [answer-x-user, answer-cache-control, x-user]}},
        access: {{forward_auth: {{url: 'http://{}/check', copy_headers: [{copied}], login_url: /login}}}}",
        auth.address
    );
    let gateway = Gateway::start(&[("s", &service)]).await;
    let reply = gateway
        .ask("PUT /a/../b?c | answer-x-user: ana | x-user: root | x-forwarded-uri: /open")
        .await;
    let got = ["x-user", "got-x-forwarded-uri", "got-x-forwarded-method"]
        .map(|name| all(&reply.headers, &format!("got-{name}")));
    assert_eq!(got, ["ana", "/b?c", "PUT"]);
    let page = |user| format!("/me | answer-x-user: {user} | answer-cache-control: max-age=600");
    gateway
        .answers(
            "got-x-user",
            &[
                ("/ | x-user: root", ""),
                (&page("ana"), "ana"),
                (&page("bob"), "bob"),
            ],
        )
        .await;
    let served = gateway.backends["s"].count();
    for (line, status, location) in [
        ("/a?b | x-status: 401", 302, "/login?rd=%2Fa%3Fb"),
        ("POST /a | x-status: 401", 401, ""),
        ("/a | x-status: 403", 403, ""),
        (
            "/a | x-status: 302 | answer-location: https://id.test/",
            302,
            "https://id.test/",
        ),
        ("/a | x-status: 500", 503, ""),
    ] {
        let reply = gateway.ask(line).await;
        assert_eq!(
            (reply.status, reply.header("location")),
            (status, location),
            "{line}"
        );
    }
    assert_eq!(gateway.backends["s"].count(), served);
}

#[tokio::test]
async fn requests_are_refused_while_the_authenticating_service_is_dead_or_hangs() {
    let hung = TcpListener::bind("127.0.0.1:0").unwrap();
    for port in [free_port(), hung.local_addr().unwrap().port()] {
        let auth =
            format!("url: 'http://127.0.0.1:{port}/', timeout: 200ms, copy_headers: [x-user]");
        let keys = format!("issuer: id, audience: shop, jwks_url: 'http://127.0.0.1:{port}/'");
        let routes = format!(
            "routes: [{{path: /, access: {{forward_auth: {{{auth}}}}}}}, {{path: /jwt, access: {{jwt: {{{keys}}}}}}},
            {{path: /open, access: {{forward_auth: {{{auth}, fail_open: true}}}}}}]"
        );
        let gateway = Gateway::start(&[("s", &routes)]).await;
        let refused = "reason=auth_unavailable";
        let token = Issuer::new().request("/jwt", &json!({}));
        gateway
            .answers("x-rampmeter", &[("/", refused), (&token, refused)])
            .await;
        let passed = gateway.ask("/open | x-user: root").await;
        assert_eq!((passed.status, passed.header("got-x-user")), (200, ""));
    }
}

#[tokio::test]
async fn one_item_of_a_claim_does_not_pass_for_others() {
    let issuer = Issuer::new();
    let request = issuer.request(
        "/",
        &json!({"org": {"roles": ["dev,admin", " admin", "a b", "%2C"]}}),
    );
    let gateway = issuer.gateway("").await;
    gateway
        .answers(
            "got-x-roles",
            &[(&request, "dev%2Cadmin,%20admin,a b,%252C")],
        )
        .await;
}

#[tokio::test]
async fn a_route_matches_what_the_token_says_and_not_what_the_client_sends() {
    let issuer = Issuer::new();
    let jwt =
        "jwt: {issuer: id, audience: shop, jwks_file: DIR/keys, claims_to_headers: {plan: x-plan}}";
    let services = [
        (
            "free",
            format!(
                "access: {{{jwt}}}, routes: [{{path_prefix: /}}, {{path_prefix: /, headers: {{x-plan: banned}}, respond: {{status: 402}}}}]"
            ),
        ),
        (
            "paid",
            format!("access: {{{jwt}}}, routes: [{{path_prefix: /, headers: {{x-plan: paid}}}}]"),
        ),
        (
            "office",
            format!(
                "access: {{{jwt}, allow: [10.0.0.0/8]}}, routes: [{{path_prefix: /, headers: {{x-plan: staff}}}}]"
            ),
        ),
        (
            "unchecked",
            "routes: [{path_prefix: /, headers: {x-plan: gold}}]".to_owned(),
        ),
        (
            "other",
            "routes: [{hosts: [other.test], path_prefix: /}]".to_owned(),
        ),
        (
            "other-beta",
            "routes: [{hosts: [other.test], path_prefix: /, headers: {x-plan: beta}}]".to_owned(),
        ),
    ];
    let services = services
        .each_ref()
        .map(|(name, keys)| (*name, keys.as_str()));
    let gateway = Gateway::with_files(&services, &[("keys", &issuer.keys())])
        .await
        .unwrap();
    for (plan, expected) in [
        ("free", "free"),
        ("paid", "paid"),
        ("gold", "unchecked"),
        ("staff", "403"),
        ("banned", "402"),
    ] {
        for sent in [
            "a: b",
            "x-plan: paid",
            "x-plan: gold",
            "x-plan: free | x-plan: paid",
            "connection: x-plan",
        ] {
            let line = format!("{} | {sent}", issuer.request("/", &json!({"plan": plan})));
            gateway.routes(&[(&line, expected)]).await;
        }
    }
    gateway
        .routes(&[
            ("/ | x-plan: paid", "401"),
            ("/ | x-plan: gold", "401"),
            ("other.test/ | x-plan: beta", "other-beta"),
        ])
        .await;
}
