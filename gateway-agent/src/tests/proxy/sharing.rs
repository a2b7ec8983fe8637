//! Which requests count as anonymous, so that their responses are shared.

use fleet_config::HostConfig;

use super::{
    GET,
    rig::{Rig, Scripted, Wire, field, fleet},
    tls,
};
use crate::tests::pki::Authority;

const CACHE: &str = "fallback: {serve_fresh: true, harmless_headers: [X-App-Version], credential_headers: [x-real-ip]}";
const PAGE: &str = "HTTP/1.1 200 OK\r\ncache-control: max-age=60\r\ncontent-length: 2\r\n\r\nok";
const STORED: &str = "rampmeter; fwd=miss; stored";

/// An agent without a fleet file that trusts the tests' clients as proxies.
pub(super) fn behind_trusted_proxy() -> Rig {
    let host = HostConfig::parse("trusted_proxies: [127.0.0.0/8]", "host.yaml");
    Rig::with_host(host.expect("it is valid"))
}

/// A request for `path` with these headers, whose names are separated by spaces.
fn get(path: &str, names: &str) -> String {
    let lines = String::from_iter(names.split_whitespace().flat_map(|name| [name, ": 1\r\n"]));
    format!("GET /{path} HTTP/1.1\r\nhost: a.example\r\n{lines}\r\n")
}

/// The `Cache-Status` of the next response.
async fn status(client: &mut Wire) -> String {
    let head = client.head().await;
    client.until("ok").await;
    field(&head, "cache-status")
}

/// The `Cache-Status` of a request that must reach the backend.
async fn forwarded(client: &mut Wire, backend: &Scripted, request: &str, response: &str) -> String {
    client.write(request).await;
    let mut upstream = backend.accept().await;
    upstream.head().await;
    upstream
        .write(&response.replace("\r\n\r\n", "\r\nconnection: close\r\n\r\n"))
        .await;
    status(client).await
}

async fn start() -> (Rig, Scripted, Wire) {
    let backend = Scripted::start().await;
    let rig = behind_trusted_proxy();
    rig.configure(&fleet(&[("r", backend.address)], CACHE));
    let client = rig.client().await;
    (rig, backend, client)
}

#[tokio::test]
async fn a_page_that_a_browser_requests_through_a_cdn_is_shared() {
    let browser = "accept accept-encoding accept-language user-agent referer priority dnt upgrade-insecure-requests \
        sec-ch-ua sec-ch-ua-platform sec-fetch-site sec-fetch-user x-forwarded-for x-forwarded-port via traceparent";
    let (_rig, backend, mut client) = start().await;
    for (path, added) in [
        (
            "cloudflare",
            "cf-ray cf-connecting-ip cf-ipcountry cf-visitor cdn-loop",
        ),
        (
            "cloudfront",
            "x-amz-cf-id x-amzn-trace-id cloudfront-viewer-country cloudfront-is-mobile-viewer",
        ),
        (
            "fastly",
            "fastly-client-ip fastly-ff fastly-ssl fastly-orig-accept-encoding x-timer x-varnish",
        ),
        (
            "akamai",
            "akamai-origin-hop true-client-ip x-akamai-config-log-detail pragma",
        ),
        ("google", "x-cloud-trace-context cdn-loop"),
        (
            "azure",
            "x-azure-ref x-azure-clientip x-azure-socketip x-azure-fdid x-azure-requestchain",
        ),
        ("listed", "x-app-version"),
    ] {
        let request = get(path, &format!("{browser} {added}"));
        assert_eq!(
            forwarded(&mut client, &backend, &request, PAGE).await,
            STORED,
            "{path}"
        );
        client.write(&request).await;
        assert!(status(&mut client).await.contains("hit"), "{path}");
    }
}

#[tokio::test]
async fn any_other_header_keeps_a_response_private_and_is_named() {
    let (_rig, backend, mut client) = start().await;
    let public = PAGE.replace("max-age", "public, max-age");
    for name in [
        "remote-user",
        "tailscale-user-login",
        "cf-cert-subject-dn",
        "x-never-seen",
        "x_app_version",
        "x-real-ip",
        "cookie",
    ] {
        let request = get(name, &format!("accept {name}"));
        let expected = format!("rampmeter; fwd=miss; detail=header:{name}");
        assert_eq!(
            forwarded(&mut client, &backend, &request, PAGE).await,
            expected
        );
        assert_eq!(
            forwarded(&mut client, &backend, &request, &public).await,
            STORED
        );
    }
}

#[tokio::test]
async fn a_response_for_an_overridden_path_is_not_served_for_the_real_one() {
    let (_rig, backend, mut client) = start().await;
    let public = PAGE.replace("max-age", "public, max-age");
    let overridden = get("", "x-original-url");
    for request in [overridden.as_str(), GET] {
        assert_eq!(
            forwarded(&mut client, &backend, request, &public).await,
            STORED
        );
    }
    client.write(&overridden).await;
    assert!(status(&mut client).await.contains("hit"));
}

#[tokio::test]
async fn a_response_for_another_scheme_or_host_is_not_served_to_other_clients() {
    let backend = Scripted::start().await;
    let rig = behind_trusted_proxy();
    let cache = "fallback: {serve_fresh: true, harmless_headers: [x-url-scheme]}";
    rig.configure(&fleet(&[("r", backend.address)], cache));
    let mut client = rig.client().await;
    for name in response_cache::url_headers::NAMES {
        let changed = get(name, name);
        for request in [&changed, &get(name, "")] {
            let said = forwarded(&mut client, &backend, request, PAGE).await;
            assert_eq!(said, STORED, "{request}");
        }
        client.write(&changed).await;
        assert!(status(&mut client).await.contains("hit"), "{name}");
    }
}

#[tokio::test]
async fn later_requests_of_an_ntlm_connection_are_not_anonymous() {
    let (rig, backend, mut ana) = start().await;
    let login = get("login", "authorization").replace(": 1", ": NTLM YQ==");
    forwarded(&mut ana, &backend, &login, PAGE).await;
    let private = "rampmeter; fwd=miss; detail=authenticated-connection";
    assert_eq!(forwarded(&mut ana, &backend, GET, PAGE).await, private);
    let mut stranger = rig.client().await;
    assert_eq!(forwarded(&mut stranger, &backend, GET, PAGE).await, STORED);
    assert_eq!(forwarded(&mut ana, &backend, GET, PAGE).await, private);
}

#[tokio::test]
async fn a_client_certificate_identifies_a_user_unless_it_is_a_trusted_proxy_s() {
    let authority = Authority::new();
    authority.sign("a", &["a.example"]);
    authority.sign("client", &["client.example"]);
    let auth = format!(
        ", client_auth: optional, client_ca_file: {}",
        authority.path("ca.pem").display()
    );
    for (identity, trusted, expected) in [
        (None, "", STORED),
        (
            Some((&authority, "client")),
            "",
            "rampmeter; fwd=miss; detail=client-certificate",
        ),
        (Some((&authority, "client")), "127.0.0.0/8", STORED),
    ] {
        let backend = Scripted::start().await;
        let host = format!(
            "{}\ntrusted_proxies: [{trusted}]\n",
            authority.host(&["a"], &auth)
        );
        let (rig, _) = tls::start(&authority, &host);
        rig.configure(&fleet(&[("r", backend.address)], CACHE));
        let config = authority.client_of(identity, rustls::DEFAULT_VERSIONS);
        let mut client = tls::connect(rig.address, config, "a.example")
            .await
            .expect("TLS");
        let serve = async {
            let mut upstream = backend.accept().await;
            upstream.head().await;
            upstream.write(PAGE).await;
        };
        let (response, ()) = tokio::join!(tls::ask(&mut client), serve);
        assert_eq!(field(&response, "cache-status"), expected);
    }
}
