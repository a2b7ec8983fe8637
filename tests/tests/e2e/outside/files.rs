//! Tests input that users write: fleet files, reasons and requests.

use control_plane::store::{self, Presence, ReplicaId, Store};
use e2e::{Process, RedisServer};
use rampmeter_api::v1::{
    ConnectRequest, Hello, agent_service_client::AgentServiceClient, connect_request,
    connect_response::Message,
};
use test_support::{free_port, soon, within};
use tokio_stream::StreamExt;

use super::{
    logins::call,
    site::{FLEET, Site, refuses, says, token_in},
};

/// Starts a backend and returns a fleet file with two services whose routes tie, with `z` first.
/// The backend responds with the name of the service.
async fn tied(site: &Site) -> (Process, String) {
    let port = free_port();
    let nginx = site
        .nginx(
            port,
            &format!("server {{ listen 127.0.0.1:{port}; return 200 $uri; }}"),
        )
        .await;
    let mut file = "pops: {p: {region_order: [r]}}\nservices:\n".to_owned();
    for name in ["z", "a"] {
        file += &format!("  {name}:\n    routes: [{{path_prefix: /, headers: {{{name}: x}}}}]\n");
        file += &format!(
            "    backends: {{r: {{endpoints: ['http://127.0.0.1:{port}'], path: /{name}}}}}\n"
        );
    }
    site.write("fleet.yaml", &file);
    (nginx, file)
}

#[tokio::test]
async fn the_first_of_two_tied_routes_wins_and_the_log_has_the_client_and_no_raw_escape() {
    let site = Site::new();
    let _backend = tied(&site).await;
    says(
        site.run("rampctl validate fleet.yaml"),
        "ties with services.z",
    );
    site.write(
        "host.yaml",
        "trusted_proxies: [127.0.0.0/8]\naccess_log: {}",
    );
    let mut agent = site
        .agent("--config fleet.yaml --pop p --host-config host.yaml")
        .await;
    let cookies = "-H cookie:a=b ".repeat(150) + "--http2-prior-knowledge";
    let fields = "-H a:x -H z:x -H x-forwarded-for:192.0.2.1,127.0.0.9 -A a\u{9b}\u{202e}b";
    says(
        site.curl(&format!("{cookies} {fields} 127.0.0.1:{}", agent.port)),
        "/z",
    );
    let line = agent.process.line(r#""client":"192.0.2.1""#).await.unwrap();
    assert!(line.contains(r"a\u009b\u202eb"), "{line}");
}

#[tokio::test]
async fn an_older_agent_is_named_and_gets_a_file_that_closes_only_the_service_it_cannot_serve() {
    let site = Site::new();
    let (_backend, file) = tied(&site).await;
    site.write("next.yaml", file + "    requires: [write_region]");
    let plane = site.control_plane("").await;
    let url = format!("http://127.0.0.1:{}", plane.port);
    let new = site
        .agent(&format!("--pop p --id new --control-plane {url}"))
        .await;
    let hello = Hello {
        agent: "old".into(),
        instance: "1".into(),
        pop: "p".into(),
        version: "0.3.0+features.8".into(),
        ..Hello::default()
    };
    let beats = tokio_stream::wrappers::IntervalStream::new(tokio::time::interval(
        std::time::Duration::from_secs(1),
    ));
    let beats = beats.map(|_| connect_request::Message::Heartbeat(Default::default()));
    let up = tokio_stream::once(connect_request::Message::Hello(hello)).chain(beats);
    let mut client =
        AgentServiceClient::new(tonic::transport::Endpoint::new(url).unwrap().connect_lazy());
    let mut down = client
        .connect(up.map(ConnectRequest::from))
        .await
        .unwrap()
        .into_inner();
    says(
        site.rampctl("http", plane.port, "apply next.yaml"),
        "respond with 503 for a until they are upgraded: old\n",
    );
    says(
        site.rampctl("http", plane.port, "status"),
        "do not support write_region",
    );
    let sent = soon("it gets the file", async || {
        match within("a message", down.message())
            .await
            .unwrap()?
            .message?
        {
            Message::Config(config) if config.revision == 2 => Some(config.yaml),
            _ => None,
        }
    })
    .await;
    site.write("sent.yaml", sent);
    let old = site.agent("--pop p --config sent.yaml").await;
    refuses(site.curl(&format!("-H a:x 127.0.0.1:{}", old.port)), "503");
    says(site.curl(&format!("-H z:x 127.0.0.1:{}", old.port)), "/z");
    says(site.curl(&format!("-H a:x 127.0.0.1:{}", new.port)), "/a");
}

#[tokio::test]
async fn secrets_and_raw_text_of_users_reach_no_viewer_and_no_log() {
    let site = Site::new();
    let routed = FLEET.replace("prefix: /", "prefix: /hunter, headers: {x-origin: hunter0}");
    let with = |secret| format!("{routed}    health_check: {{headers: {{x-probe: {secret}}}}}");
    site.write("fleet.yaml", with("hunter1"));
    site.write("next.yaml", with("hunter2"));
    let mut plane = site.control_plane("--pki pki").await;
    let mut seen = site.admin(
        &plane,
        "apply next.yaml --reason a\nFAKE --actor \x1b[2J\u{202e}",
    );
    let viewer = token_in(&site.admin(&plane, "token create --name v --role viewer"));
    for command in [
        "events",
        "services",
        "service s",
        "backends",
        "explain s/r",
        "status",
        "config",
        "config --revision 1",
        "config --history",
        "config --defaults",
        "routes",
    ] {
        for output in ["table", "json"] {
            seen += &call(&site, &plane, &viewer, &format!("-o {output} {command}")).unwrap();
        }
    }
    plane.process.line("was created for viewer").await.unwrap();
    seen += &plane.process.output();
    let feed = format!(
        "-k --oauth2-bearer {viewer} https://127.0.0.1:{}/dashboard/feed",
        plane.http
    );
    seen += &site
        .spawn(&format!("curl -N -H accept:text/event-stream {feed}"))
        .line("data: ")
        .await
        .unwrap();
    for raw in ["hunter", "\nFAKE", "\x1b", "\u{202e}"] {
        assert!(!seen.contains(raw), "{raw:?} in {seen}");
    }
    assert!(seen.contains(r"a\nFAKE"));
    refuses(
        call(&site, &plane, &viewer, "route http://a.test/"),
        "hidden from you",
    );
    assert_eq!(site.admin(&plane, "config").find(&with("hunter2")), Some(0));
}

#[tokio::test]
async fn requires_is_refused_while_an_older_control_plane_runs() {
    let site = Site::new();
    let redis = RedisServer::start(&[]);
    site.write("next.yaml", format!("{FLEET}    requires: [write_region]"));
    let plane = site
        .control_plane(&format!("--store {}", redis.url()))
        .await;
    let old = store::redis::RedisStore::open(&redis.url(), ReplicaId::new("old"))
        .await
        .unwrap();
    let why = soon("it is refused", async || {
        old.heartbeat(Presence {
            version: "0.3.0+features.8".to_owned(),
            ..Presence::default()
        })
        .await
        .ok()?;
        site.rampctl("http", plane.port, "apply next.yaml --dry-run")
            .err()
    })
    .await;
    assert!(why.contains("upgrade old"), "{why}");
}
