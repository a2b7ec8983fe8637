//! Sends the same requests through each example with and without its lines for the agents, and compares
//! everything that the client and the service see.

use std::fmt::Write;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpListener, task::JoinSet};

use super::*;

/// curl's flags and the path of each request.
const REQUESTS: [(&str, &str); 14] = [
    ("", "/search?q=a%20b&q=%7e|"),
    ("", "/search/x/../%65cho//a%2fb"),
    (
        "-H host:stock.internal -H accept-encoding:gzip -H via:1.1",
        "/search",
    ),
    (
        "-H x-forwarded-for:192.0.2.1 -H forwarded:for=192.0.2.1 -H x-real-ip:192.0.2.1",
        "/search",
    ),
    (
        "-H x-forwarded-host:a -H x-original-url:/a -H x_real_ip:a -H proxy:a",
        "/payments",
    ),
    (
        "-H cookie:a=1 -H cookie:b=2 -H authorization:Basic -H range:bytes=0-",
        "/payments",
    ),
    (
        "-H baggage:a=1 -H traceparent:00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
        "/payments",
    ),
    ("-d a=1", "/payments"),
    (
        "-X PUT -H transfer-encoding:chunked --data-binary @fleet.yaml",
        "/payments",
    ),
    ("-X DELETE", "/payments"),
    (
        "-X OPTIONS -H origin:https://a.test -H access-control-request-method:PUT",
        "/search",
    ),
    ("", "/search/302"),
    ("", "/search/404"),
    ("", "/search/500"),
];

/// The lines that differ between any two requests, or that describe only one connection.
const VARYING: [&str; 5] = [
    "date:",
    "x-request-id:",
    "x-envoy-upstream-service-time:",
    "x-envoy-expected-rq-timeout-ms:",
    "connection:",
];

/// Responds with the whole request, and with the status that ends its path.
async fn echo(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, !> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.expect("a body").to_bytes();
    let mut seen = format!("{} {} {body:?}\n", head.method, head.uri);
    for (name, value) in &head.headers {
        if !VARYING.contains(&format!("{name}:").as_str()) {
            writeln!(seen, "got {name}: {value:?}").expect("a string");
        }
    }
    let status = head.uri.path().rsplit('/').next().expect("a path").parse();
    let response = Response::builder()
        .status(status.unwrap_or(200_u16))
        .header("location", "/elsewhere")
        .header("set-cookie", "a=1")
        .header("set-cookie", "b=2");
    Ok(response.body(seen.into()).expect("a response"))
}

async fn serve(listener: TcpListener) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let connection =
            http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(echo));
        connections.spawn(connection);
    }
}

fn without_agents(example: &str) -> String {
    let own = example.lines().filter(|line| !line.ends_with("  # +"));
    let own = String::from_iter(own.map(|line| format!("{line}\n")));
    let own = own.replace(" backup", "").replace("-via-agents", "");
    own.replace(":9000 down", ":9000")
        .replace(":9000 disabled", ":9000")
}

impl Scene {
    /// Returns the sorted lines of a response, with those of the request in its body.
    fn seen(&self, flags: &str, path: &str) -> Vec<String> {
        let text = self.get(&format!("-i {flags}"), path).to_lowercase();
        let lines = text
            .lines()
            .filter(|line| !VARYING.iter().any(|name| line.starts_with(name)));
        let mut lines = Vec::from_iter(lines.map(str::to_owned));
        lines.sort();
        lines
    }

    /// Runs the gateway with `config`. Returns the responses to all requests, and one in an outage.
    async fn observe(
        &self,
        (file, command): (&str, &str),
        config: &str,
    ) -> (Vec<Vec<String>>, Vec<String>) {
        let mut services = JoinSet::new();
        for n in [1, 2] {
            let address = format!("127.0.{n}.10:{}", self.ports[2]);
            let bind = async || TcpListener::bind(&address).await.ok();
            services.spawn(serve(
                eventually("the port is free", GATEWAY_REACTS, bind).await,
            ));
        }
        let config = on_loopback(config, self.ports);
        let _gateway = if file == "nginx.conf" {
            let pages = "error_page 404 500 502 503 /page; location = /page { return 200 sorry; }
                location /search ";
            let config = config.replace("location /search ", pages);
            self.site.nginx(self.ports[0], &config).await
        } else {
            let page =
                "local_reply_config: {body_format: {text_format_source: {inline_string: sorry}}}";
            self.site.write(
                file,
                config.replace(
                    "stat_prefix: clients",
                    &format!("stat_prefix: clients\n                {page}"),
                ),
            );
            self.site
                .spawn(&command.replace("PORT", &self.ports[0].to_string()))
        };
        for path in ["/payments", "/search"] {
            self.until_all(path, "GET /").await;
            eventually(
                "no request bypasses the agents",
                GATEWAY_REACTS,
                async || settled(self.count(path, "got x-service") == 0),
            )
            .await;
        }
        let responses = Vec::from_iter(REQUESTS.map(|(flags, path)| self.seen(flags, path)));
        services.shutdown().await;
        self.until_all("/search", "HTTP/1.1 50").await;
        (responses, self.seen("", "/search"))
    }
}

/// Compares the requests, and returns the responses in an outage, without and with the agents.
async fn compare(file: &str, command: &str) -> [Vec<String>; 2] {
    let mut scene = Scene::start(&example("host.yaml")).await;
    scene.services = None;
    let config = example(file);
    let (before, outage_before) = scene
        .observe((file, command), &without_agents(&config))
        .await;
    let (after, outage_after) = scene.observe((file, command), &config).await;
    for ((request, before), after) in REQUESTS.iter().zip(before).zip(after) {
        assert!(
            before.iter().any(|line| line.starts_with("got host")),
            "{before:?}"
        );
        assert_eq!(before, after, "{request:?}");
    }
    [outage_before, outage_after]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn nothing_changes_behind_nginx_and_an_outage_shows_its_error_page() {
    let [before, after] = compare("nginx.conf", "").await;
    assert!(before.concat().contains("sorry"), "{before:?}");
    assert_eq!(before, after);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn nothing_changes_behind_haproxy_and_an_outage_shows_its_error_page() {
    let [before, after] = compare("haproxy.cfg", HAPROXY).await;
    assert_eq!(before, after);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn nothing_changes_behind_envoy_and_an_outage_shows_its_error_page() {
    let [before, after] = compare("envoy.yaml", &envoy()).await;
    assert!(before.concat().contains("sorry"), "{before:?}");
    assert_eq!(before, after);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = ".ci/traefik installs Traefik and runs this test"]
async fn nothing_changes_behind_traefik() {
    let [_, after] = compare("traefik-dynamic.yaml", TRAEFIK).await;
    assert!(after.concat().contains("x-rampmeter"), "{after:?}");
}
