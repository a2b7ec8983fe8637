use std::time::{SystemTime, UNIX_EPOCH};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use ring::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair},
};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::{claims, *};
use crate::auth::MAX_NAME;

/// An identity provider with one key.
struct Provider {
    key: EcdsaKeyPair,
    url: String,
}

impl Provider {
    async fn start() -> Self {
        let random = SystemRandom::new();
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(algorithm, &random).expect("a key");
        let key = EcdsaKeyPair::from_pkcs8(algorithm, pkcs8.as_ref(), &random).expect("a key");
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("bound"));
        let (x, y) = key.public_key().as_ref()[1..].split_at(32);
        let keys = json!({"keys": [{
            "kty": "EC", "crv": "P-256", "kid": "one",
            "x": BASE64.encode(x), "y": BASE64.encode(y),
        }]});
        let about = json!({"issuer": url, "jwks_uri": format!("{url}/keys")});
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 1024];
                let read = stream.read(&mut request).await.unwrap_or(0);
                let is_keys = request[..read].starts_with(b"GET /keys ");
                let body = if is_keys { &keys } else { &about }.to_string();
                let length = body.len();
                let answer = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}");
                let _ = stream.write_all(answer.as_bytes()).await;
            }
        });
        Self { key, url }
    }

    fn token(&self, change: Value) -> String {
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .expect("later")
            .as_secs();
        let mut claims = json!({
            "iss": self.url, "aud": "rampmeter", "sub": "4711", "email": "ana@example.com",
            "groups": ["all", "sre"], "iat": now, "exp": now + 60,
        });
        for (claim, value) in change.as_object().expect("claims") {
            claims[claim] = value.clone();
        }
        let header = json!({"alg": "ES256", "kid": "one"});
        let text = [header, claims]
            .map(|part| BASE64.encode(part.to_string()))
            .join(".");
        let signature = self
            .key
            .sign(&SystemRandom::new(), text.as_bytes())
            .expect("signed");
        format!("{text}.{}", BASE64.encode(signature))
    }
}

#[tokio::test]
async fn a_providers_token_has_the_highest_role_that_its_claims_allow() {
    let provider = Provider::start().await;
    let rules = [
        "groups=sre=operator",
        "groups=all=viewer",
        "sub=repo:a/b=admin",
    ];
    let rules = rules.map(|rule| rule.parse().expect("a rule"));
    let oidc = Oidc::new(&provider.url, "rampmeter", rules.to_vec()).expect("local");
    let early = oidc.check(&provider.token(json!({})));
    assert!(
        early
            .expect_err("no keys")
            .contains("could not be fetched yet")
    );
    oidc.keys.update().await;

    let known = oidc.check(&provider.token(json!({}))).expect("ana");
    assert_eq!(known.holder.to_string(), "/role/operator/ana@example.com");
    let script = json!({"sub": "repo:a/b", "email": "", "groups": "none"});
    let known = oidc.check(&provider.token(script)).expect("a script");
    assert_eq!(known.holder.to_string(), "/role/admin/repo:a/b");

    let unaddressed = provider.token(json!({"aud": null}));
    assert!(
        oidc.check(&unaddressed).is_err(),
        "for nobody in particular"
    );
    for (change, why) in [
        (json!({"exp": 1_000_000_000}), "has expired"),
        (json!({"aud": "other"}), "audience is not \"rampmeter\""),
        (
            json!({"iss": "https://other.example"}),
            "was not issued by http://",
        ),
        (json!({"groups": []}), "has no role on this control plane"),
    ] {
        let error = oidc.check(&provider.token(change)).expect_err("refused");
        assert!(error.contains(why), "{error}");
    }
    let token = provider.token(json!({}));
    let (signed, _) = token.rsplit_once('.').expect("a signature");
    let other = Provider::start().await.token(json!({"iss": provider.url}));
    let (_, signature) = other.rsplit_once('.').expect("a signature");
    assert!(
        oidc.check(&format!("{signed}.{signature}")).is_err(),
        "forged"
    );
    let none = BASE64.encode(json!({"alg": "HS256", "kid": "one"}).to_string());
    let (_, rest) = token.split_once('.').expect("parts");
    assert!(
        oidc.check(&format!("{none}.{rest}")).is_err(),
        "no shared secrets"
    );
}

#[test]
fn a_rule_has_a_claim_a_value_and_a_role() {
    let rule: RoleRule = "sub=repo:a/b:ref=main=admin".parse().expect("a rule");
    assert_eq!((&*rule.claim, &*rule.value), ("sub", "repo:a/b:ref=main"));
    for wrong in [
        "",
        "groups",
        "groups=sre",
        "groups=sre=root",
        "=sre=admin",
        "groups==admin",
    ] {
        assert!(wrong.parse::<RoleRule>().is_err(), "{wrong}");
    }
    assert!(
        Oidc::new("http://idp.example", "a", vec![]).is_err(),
        "plain text"
    );
}

#[tokio::test]
async fn claims_count_in_the_shapes_that_providers_have() {
    let provider = Provider::start().await;
    let ana = "email=ana@example.com";
    for (rule, claims, counts) in [
        (
            "realm_access.roles=sre",
            json!({"realm_access": {"roles": ["sre"]}}),
            true,
        ),
        (
            "kubernetes.io.namespace=ci",
            json!({"kubernetes.io": {"namespace": "ci"}}),
            true,
        ),
        (
            "https://a.example/roles=sre",
            json!({"https://a.example/roles": "sre"}),
            true,
        ),
        ("is_admin=true", json!({"is_admin": true}), true),
        ("is_admin=true", json!({"is_admin": false}), false),
        ("scope=read", json!({"scope": "openid read"}), true),
        ("groups=sre", json!({"groups": "not sre"}), false),
        ("groups=sre", json!({"exp": 4e9 + 0.5}), true),
        (ana, json!({"email_verified": true}), true),
        (ana, json!({"email_verified": false}), false),
        (ana, json!({"email_verified": "false"}), false),
        (
            "upn=ana@example.com",
            json!({"upn": "ana@example.com", "xms_edov": false}),
            false,
        ),
    ] {
        let rules = vec![
            RoleRule::parse_list(&format!("{rule}=admin"))
                .unwrap()
                .remove(0)
                .0,
        ];
        let oidc = Oidc::new(&provider.url, "rampmeter", rules).unwrap();
        oidc.keys.update().await;
        let known = oidc.check(&provider.token(claims.clone()));
        assert_eq!(
            known.is_ok_and(|known| known.until > SystemTime::now()),
            counts,
            "{rule}: {claims}"
        );
    }
}

#[test]
fn the_commas_of_an_ldap_name_do_not_end_its_rule() {
    let list = r"g=CN=admin,OU=Groups,DC=com=viewer,ou=sre=operator,team=a\,b=admin";
    let rules = RoleRule::parse_list(list).unwrap();
    let values = Vec::from_iter(rules.iter().map(|(rule, _)| rule.value.as_str()));
    assert_eq!(values, ["CN=admin,OU=Groups,DC=com", "sre", "a,b"]);
    assert!(RoleRule::parse_list("groups=sre=oprator,groups=all=viewer").is_err());
}

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config {
        rng_seed: proptest::test_runner::RngSeed::Fixed(30),
        ..Default::default()
    })]

    #[test]
    fn any_name_in_a_token_is_printable_and_short_enough_to_be_revoked(sub in "(?s).{1,500}") {
        let token = format!("ey.{}.x", BASE64.encode(json!({"sub": sub}).to_string()));
        let names = claims::names(&claims::read(&token).unwrap());
        assert!((1..=MAX_NAME).contains(&names[0].len()));
        assert!(!names[0].contains(fleet_rules::text::is_unprintable));
    }
}
