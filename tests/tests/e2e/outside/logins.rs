//! Tests logins through identity providers, and revoking a person's access.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use e2e::Process;
use rcgen::{KeyPair, SigningKey};
use serde_json::{Value, json};
use test_support::{free_port, until};

use super::{
    issuer::unix_time,
    site::{FLEET, Server, Site, refuses, says, token_in},
};

/// Starts a web server for the identity providers' files. The server requires a User-Agent header,
/// and serves the keys through a redirect.
async fn web_server(site: &Site) -> (Process, u16) {
    let port = free_port();
    let rules = "if ($http_user_agent = '') { return 403; } rewrite ^(.*)/moved$ $1/keys redirect;";
    (
        site.nginx(
            port,
            &format!("server {{ listen 127.0.0.1:{port}; root .; {rules} }}"),
        )
        .await,
        port,
    )
}

struct Provider {
    url: String,
    key: KeyPair,
}

impl Provider {
    /// Publishes an identity provider with a new signing key that has no key ID.
    fn publish(site: &Site, port: u16, name: &str) -> Self {
        let url = format!("http://127.0.0.1:{port}/{name}");
        let keys = [(); 2].map(|()| KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key"));
        let public = keys
            .each_ref()
            .map(|key| BASE64.encode(key.public_key_raw()));
        let public = public.map(|x| json!({"kty": "OKP", "crv": "Ed25519", "x": x}));
        site.write(&format!("{name}/keys"), json!({"keys": public}));
        site.write(
            &format!("{name}/.well-known/openid-configuration"),
            json!({"issuer": url, "jwks_uri": format!("{url}/moved")}),
        );
        let [_, key] = keys;
        Self { url, key }
    }

    fn token(&self, mut claims: Value) -> String {
        claims["iss"] = json!(self.url);
        claims["aud"] = json!("rampmeter");
        claims["exp"] = json!(unix_time() + 600);
        let text = [json!({"alg": "EdDSA"}), claims]
            .map(|part| BASE64.encode(part.to_string()))
            .join(".");
        format!(
            "{text}.{}",
            BASE64.encode(self.key.sign(text.as_bytes()).expect("signed"))
        )
    }
}

pub(crate) fn call(site: &Site, at: &Server, token: &str, command: &str) -> Result<String, String> {
    site.rampctl(
        "https",
        at.port,
        &format!("--ca pki/ca.pem --token {token} {command}"),
    )
}

#[tokio::test]
async fn each_provider_has_its_own_rules_and_a_new_key_works_at_the_first_call() {
    let site = Site::new();
    let (_nginx, port) = web_server(&site).await;
    let [people, ci] = ["people", "ci"].map(|name| Provider::publish(&site, port, name));
    let issuers = format!("--oidc-issuer {} --oidc-issuer {}", people.url, ci.url);
    let rules = format!("groups=CN=sre,DC=com=admin,{}#sub=job=viewer", ci.url);
    let plane = site
        .control_plane(&format!(
            "--pki pki --public-metrics {issuers} --oidc-role {rules}"
        ))
        .await;
    let who =
        |of: &Provider, claims: &Value| call(&site, &plane, &of.token(claims.clone()), "whoami");
    let sre = json!({"sub": "ana", "groups": ["CN=sre,DC=com"]});
    let job = json!({"sub": "job"});
    says(who(&people, &sre), "ana, admin");
    says(who(&ci, &job), "job, viewer");
    refuses(who(&ci, &sre), "has no role");
    refuses(who(&people, &job), "has no role");
    says(
        who(&Provider::publish(&site, port, "ci"), &job),
        "job, viewer",
    );
    assert_eq!(site.metric(&plane, "control_oidc_provider_up"), Some(1));
}

#[tokio::test]
async fn a_group_can_have_its_role_for_one_owner_only() {
    let site = Site::new();
    let (_nginx, port) = web_server(&site).await;
    let people = Provider::publish(&site, port, "people");
    let flags = format!(
        "--pki pki --oidc-issuer {} --oidc-role groups=a:b=admin:ads",
        people.url
    );
    let plane = site.control_plane(&flags).await;
    let token = people.token(json!({"sub": "ana", "groups": ["a:b"]}));
    for owner in ["ads", "shop"] {
        site.write(owner, format!("owner: {owner}\nservices: {{}}"));
    }
    says(call(&site, &plane, &token, "apply ads"), "is active");
    for command in ["apply shop", "token create --name x --role admin"] {
        refuses(
            call(&site, &plane, &token, command),
            "is limited to the services of ads",
        );
    }
}

#[tokio::test]
async fn a_provider_is_reached_through_the_proxy_of_the_environment() {
    let mut site = Site::new();
    let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    site.env.push((
        "HTTPS_PROXY",
        format!("http://{}", proxy.local_addr().unwrap()),
    ));
    let plane = site
        .control_plane(
            "--pki pki --public-metrics --oidc-issuer https://idp.invalid --oidc-role a=b=admin",
        )
        .await;
    let (mut asked, _) = test_support::within("it connects", proxy.accept())
        .await
        .unwrap();
    let mut start = [0; 23];
    tokio::io::AsyncReadExt::read_exact(&mut asked, &mut start)
        .await
        .unwrap();
    assert_eq!(&start, b"CONNECT idp.invalid:443");
    assert_eq!(site.metric(&plane, "control_oidc_provider_up"), Some(0));
}

#[tokio::test]
async fn a_name_with_accents_is_kept_or_rejected_but_never_changed() {
    let site = Site::new();
    let (_nginx, port) = web_server(&site).await;
    let provider = Provider::publish(&site, port, "people");
    let flags = format!(
        "--pki pki --oidc-issuer {} --oidc-role équipe=sûreté=admin",
        provider.url
    );
    let plane = site.control_plane(&flags).await;
    let token = provider.token(json!({"sub": "josé", "équipe": "sûreté"}));
    let as_jose = |command: &str| call(&site, &plane, &token, command);
    as_jose("override s/r --mode SHADOW --for 1m --reason 東京").unwrap();
    let events = as_jose("events").unwrap();
    assert!(
        events.contains("josé") && events.contains("東京"),
        "{events}"
    );
    site.write(
        "named.yaml",
        FLEET.replace("prefix: /", "prefix: /, name: café"),
    );
    for command in [
        "token create --role viewer --name josé",
        "join create --pop münchen",
        "apply named.yaml --reason test",
    ] {
        let why = if command.starts_with("apply") {
            "a-z"
        } else {
            "letters"
        };
        refuses(as_jose(command), why);
    }
    site.admin(&plane, "revoke person josé --reason left");
    refuses(as_jose("status"), "revoked");
}

#[tokio::test]
async fn a_revoked_person_stays_out_with_all_tokens_that_the_person_made() {
    let site = Site::new();
    let (_nginx, port) = web_server(&site).await;
    let provider = Provider::publish(&site, port, "people");
    let flags = format!(
        "--pki pki --oidc-issuer {} --oidc-role a=true=admin",
        provider.url
    );
    let plane = site.control_plane(&flags).await;
    let sub = "x".repeat(150);
    let login = |at| provider.token(json!({"sub": sub, "email": "e@x.org", "a": true, "iat": at}));
    let make = |by: &str, name| {
        token_in(
            &call(
                &site,
                &plane,
                by,
                &format!("token create --role admin --name {name}"),
            )
            .unwrap(),
        )
    };
    let first = login(unix_time());
    let child = make(&login(unix_time() + 30), "child");
    let grandchild = make(&child, "grandchild");
    says(
        Ok(site.admin(&plane, &format!("revoke person {sub} --reason left"))),
        "are revoked, too",
    );
    drop(plane);
    let plane = site.control_plane(&flags).await;
    let later = login(unix_time() + 30);
    for token in [&first, &later, &child, &grandchild] {
        refuses(call(&site, &plane, token, "status"), "revoked");
    }
    site.admin(&plane, &format!("revoke lift person/{sub} --reason back"));
    says(call(&site, &plane, &later, "whoami"), "e@x.org");
    site.admin(&plane, "revoke person Bob@x.org --reason left");
    let bob = json!({"sub": "b", "email": "bob@x.org", "email_verified": false, "a": true});
    for token in [&first, &grandchild, &provider.token(bob)] {
        refuses(call(&site, &plane, token, "status"), "revoked");
    }
}

#[tokio::test]
async fn a_token_that_is_made_while_the_store_is_away_goes_with_its_maker() {
    let site = Site::new();
    let mut redis = e2e::RedisServer::start(&[]);
    let flags = format!("--pki pki --store {}", redis.url());
    let one = site.control_plane(&flags).await;
    let other = site.control_plane(&flags).await;
    let ana = token_in(&site.admin(&one, "token create --name ana --role admin"));
    redis.kill();
    let made = token_in(&call(&site, &one, &ana, "token create --name b --role admin").unwrap());
    let port = free_port();
    let _new = site
        .serve(
            &format!("control-plane {flags} --listen 127.0.0.1:{port} --http 127.0.0.1:0"),
            port,
        )
        .await;
    let blind = format!("--token {ana} token create --name c --role admin");
    refuses(site.rampctl("https", port, &blind), "store");
    redis.restart();
    until("the store is back", || {
        site.rampctl(
            "https",
            other.port,
            "--local-pki pki revoke person ana --reason left",
        )
        .is_ok()
    })
    .await;
    until("it is revoked", || {
        call(&site, &other, &made, "whoami")
            .is_err_and(|why| why.contains("its creator person/ana was revoked"))
    })
    .await;
}

#[tokio::test]
async fn a_token_is_revoked_by_its_id_in_capitals() {
    let site = Site::new();
    let plane = site.control_plane("--pki pki").await;
    let made = site.admin(&plane, "-o json token create --name a --role admin");
    let made: Value = serde_json::from_str(&made).unwrap();
    let [id, token] = ["id", "token"].map(|field| made[field].as_str().unwrap());
    site.admin(
        &plane,
        &format!("revoke token {} --reason lost", id.to_uppercase()),
    );
    refuses(call(&site, &plane, token, "status"), "revoked");
}
