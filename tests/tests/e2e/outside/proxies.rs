//! Tests the advice in SECURITY.md, with real proxies on the same machine in front of Rampmeter.

use std::time::Duration;

use e2e::{Process, eventually};
use serde_json::json;
use test_support::free_port;

use super::site::{Site, refuses, says, token_in};

const MAKE_ADMIN: &str = "token create --name x --role admin";

async fn haproxy(site: &Site, to: u16) -> (Process, u16) {
    let port = free_port();
    let config = format!("listen a\n bind 127.0.0.1:{port}\n server a 127.0.0.1:{to}\n");
    site.write(
        "haproxy.cfg",
        "global\n maxconn 100\ndefaults\n mode tcp\n".to_owned() + &config,
    );
    (site.serve("haproxy -f haproxy.cfg", port).await, port)
}

/// Starts an Envoy that forwards TCP connections to the port `to`, using the source address `from`.
async fn envoy(site: &Site, to: u16, from: &str) -> (Process, u16) {
    let port = free_port();
    let at = |port| json!({"socket_address": {"address": "127.0.0.1", "port_value": port}});
    let kind = "type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy";
    let proxy = json!({"@type": kind, "stat_prefix": "a", "cluster": "a"});
    let filters = json!([{"name": "a", "typed_config": proxy}]);
    let endpoints = json!([{"lb_endpoints": [{"endpoint": {"address": at(to)}}]}]);
    let config = json!({"static_resources": {
        "listeners": [{"address": at(port), "filter_chains": [{"filters": filters}]}],
        "clusters": [{
            "name": "a",
            "upstream_bind_config": {"source_address": {"address": from, "port_value": 0}},
            "load_assignment": {"cluster_name": "a", "endpoints": endpoints},
        }],
    }});
    site.write("envoy.json", config);
    let program = std::env::var("ENVOY").unwrap_or_else(|_| "envoy".to_owned());
    let line = format!("{program} -c envoy.json --concurrency 1 --disable-hot-restart");
    (site.serve(&line, port).await, port)
}

#[tokio::test]
async fn a_sidecars_callers_are_no_admins() {
    let site = Site::new();
    let plane = site.control_plane("").await;
    let (_envoy, port) = envoy(&site, plane.port, "127.0.0.6").await;
    refuses(site.rampctl("http", port, "config"), "only on 127.0.0.1");
    says(site.rampctl("http", plane.port, "config"), "pops");
}

#[tokio::test]
async fn other_machines_get_only_health_checks_and_public_metrics() {
    let site = Site::new();
    for public in ["", "--public-metrics"] {
        let plane = site.control_plane(&format!("--pki pki {public}")).await;
        let join = token_in(&site.admin(&plane, "join create --pop p"));
        let joined = format!(
            "{public} --state-dir a --join {join}@127.0.0.1:{}",
            plane.port
        );
        let servers = [
            (site.control_plane(public).await, ""),
            (site.agent(&joined).await, "state"),
            (
                site.agent(&format!("{public} --config fleet.yaml --pop p"))
                    .await,
                "state",
            ),
        ];
        for (server, private) in servers {
            let get = |flags: &str, page: &str| {
                site.curl(&format!("{flags} 127.0.0.1:{}/{page}", server.http))
            };
            get("", private).unwrap();
            for outsider in ["--interface 127.0.0.6", "-H x-forwarded-for:192.0.2.1"] {
                get(outsider, "healthz")
                    .and(get(outsider, "readyz"))
                    .unwrap();
                refuses(get(outsider, private), "401");
                assert_eq!(get(outsider, "metrics").is_ok(), !public.is_empty());
            }
        }
    }
}

#[test]
fn a_control_plane_does_not_start_with_an_exposed_store_or_without_required_tls() {
    let site = Site::new();
    for (flags, why) in [
        (
            "--store redis://:secret@redis.invalid",
            "--trust-store-network",
        ),
        ("--require-tls", "--pki"),
        (
            "--require-tls --pki pki --insecure",
            "cannot be used together",
        ),
    ] {
        let ports = "--listen 127.0.0.1:0 --http 127.0.0.1:0";
        refuses(site.run(&format!("control-plane {ports} {flags}")), why);
    }
}

#[tokio::test]
async fn with_pki_a_tcp_proxy_lends_its_callers_nothing() {
    let site = Site::new();
    let plane = site.control_plane("--pki pki").await;
    let viewer = token_in(&site.admin(&plane, "token create --name v --role viewer"));
    for (_proxy, port) in [
        haproxy(&site, plane.port).await,
        envoy(&site, plane.port, "127.0.0.1").await,
    ] {
        for command in [MAKE_ADMIN, "config"] {
            refuses(site.rampctl("http", port, command), "runs with --pki");
            refuses(
                site.rampctl("https", port, &format!("--ca pki/ca.pem {command}")),
                "this call needs a token",
            );
        }
        says(
            site.rampctl("https", port, &format!("--token {viewer} revoke list")),
            "",
        );
        let flags = "--pop p --listen 127.0.0.1:0 --admin 127.0.0.1:0";
        let mut agent = site.spawn(&format!(
            "gateway-agent {flags} --control-plane http://127.0.0.1:{port}"
        ));
        agent.line("runs with --pki").await.unwrap();
    }
    let (_proxy, port) = haproxy(&site, plane.http).await;
    for path in ["", "metrics", "dashboard/feed", "dashboard/main.js"] {
        refuses(
            site.curl(&format!("127.0.0.1:{port}/{path}")),
            "runs with --pki",
        );
    }
    says(site.curl(&format!("127.0.0.1:{port}/healthz")), "ok");
}

#[tokio::test]
async fn an_agents_admin_port_wants_a_token_that_is_not_revoked() {
    let site = Site::new();
    let plane = site.control_plane("--pki pki").await;
    let join = token_in(&site.admin(&plane, "join create --pop p"));
    let flags = format!(
        "--admin-require-tls --state-dir a --join {join}@127.0.0.1:{}",
        plane.port
    );
    let agent = site.agent(&flags).await;
    let (_proxy, port) = haproxy(&site, agent.http).await;
    refuses(site.curl(&format!("127.0.0.1:{port}/state")), "401");
    let state = |proof: &str| site.curl(&format!("-k {proof} https://127.0.0.1:{port}/state"));
    refuses(state(""), "401");
    says(state("--cert a/pki/cert.pem"), "backends");
    let viewer = token_in(&site.admin(&plane, "token create --name v --role viewer"));
    let viewer = format!("--oauth2-bearer {viewer}");
    says(state(&viewer), "backends");
    site.admin(&plane, "revoke person v --reason left");
    let why = eventually("it is refused", Duration::from_secs(30), async || {
        state(&viewer).err()
    })
    .await;
    assert!(why.contains("revoked"), "{why}");
    drop(plane);
    refuses(state(&viewer), "revoked");
}

#[tokio::test]
async fn the_dashboard_works_behind_default_nginx_and_asks_for_a_token() {
    let site = Site::new();
    let port = free_port();
    let plane = site.control_plane("--pki pki").await;
    let location = format!(
        "location / {{ proxy_pass https://127.0.0.1:{}; }}",
        plane.http
    );
    let _nginx = site
        .nginx(
            port,
            &format!("server {{ listen 127.0.0.1:{port}; {location} }}"),
        )
        .await;
    let page = format!("http://127.0.0.1:{port}");
    let call = format!("-H origin:{page} --json {{}} {page}/rampmeter.v1.FleetService/GetFleet");
    let feed = format!("-N -H accept:text/event-stream {page}/dashboard/feed");
    says(site.curl(&format!("-H accept:text/html {page}/")), "<html");
    let settings =
        format!(r#"--json {{"service":"s"}} {page}/rampmeter.v1.ConfigService/GetServiceSettings"#);
    let incidents = format!("--json {{}} {page}/rampmeter.v1.HistoryService/ListIncidents");
    for closed in [
        &call,
        &settings,
        &incidents,
        &feed,
        &format!("{page}/metrics"),
    ] {
        refuses(site.curl(closed), "401");
    }
    let viewer = token_in(&site.admin(&plane, "token create --name v --role viewer"));
    says(
        site.curl(&format!("--oauth2-bearer {viewer} {call}")),
        "replicas",
    );
    says(
        site.curl(&format!("--oauth2-bearer {viewer} {settings}")),
        "path_prefix /",
    );
    let mut reading = site.spawn(&format!("curl -m 60 --oauth2-bearer {viewer} {feed}"));
    reading.line("data: ").await.unwrap();
}

#[tokio::test]
async fn rampctl_watch_goes_on_when_a_load_balancer_cuts_it() {
    let site = Site::new();
    let port = free_port();
    let plane = site.control_plane("").await;
    let start = "global\n maxconn 100\nlisten a\n log stdout local0\n option tcplog\n";
    let route = format!(
        " bind 127.0.0.1:{port}\n server cut 127.0.0.1:{}\n",
        plane.port
    );
    site.write(
        "haproxy.cfg",
        format!("{start} option dontlognull\n timeout client 2s\n{route}"),
    );
    let mut balancer = site.serve("haproxy -f haproxy.cfg", port).await;
    let mut watch = site.spawn(&format!(
        "rampctl --control-plane http://127.0.0.1:{port} watch"
    ));
    // `cD` is HAProxy's termination code for a client timeout.
    balancer.line(" cD ").await.unwrap();
    let open = "override s/r --mode FORCED_OPEN --for 1m --reason x --break-glass";
    site.rampctl("http", plane.port, open).unwrap();
    watch.line("OPEN").await.unwrap();
}
