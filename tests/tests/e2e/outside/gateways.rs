//! Runs the files in `deploy/gateways/`, with real gateways in front of two agents.

use std::{env, fs, time::Duration};

use e2e::{Process, eventually, settled};
use test_support::{free_port, until};

use super::site::{Server, Site, refuses, says};

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/gateways");

/// The source address of the client, which is outside `trusted_proxies`.
const CLIENT: &str = "127.0.0.99";

/// The time that a gateway may take to start, or to react to its health checks, on a busy machine.
const GATEWAY_REACTS: Duration = Duration::from_secs(90);

/// The services' nginx configuration. Paths under `echo` report what the service received,
/// and respond to a WebSocket upgrade with 418.
const SERVICES: &str = "server {
    listen 10.0.0.1:9000; listen 10.0.1.10:9000; listen 10.0.2.10:9000; listen 10.0.3.10:9000;
    listen 10.0.4.10:9000;
    underscores_in_headers on;
    location /search/error { return 503; }
    location /search/large { add_header a LARGE; add_header b LARGE; return 200 large; }
    location /search/draining { add_header x-envoy-immediate-health-check-fail true; return 200; }
    location ~ /echo {
        if ($http_upgrade = websocket) { return 418; }
        return 200 'at=$server_addr uri=$request_uri for=$http_x_forwarded_for upgrade=$http_upgrade \
            claims=$http_forwarded$http_x_forwarded_host$http_x_forwarded_prefix$http_x_real_ip\
            $http_x_forwarded_ssl$http_x_original_url$http_script_name';
    }
    location / { return 200 'at=$server_addr for=$http_x_forwarded_for via=$http_via'; }
}";

/// An internal service, which follows the example's services. No gateway has a route to it.
const INTERNAL: &str = "  stock:
    routes: [{hosts: [stock.internal], path_prefix: /}]
    backends: {us-east: {endpoints: ['http://10.0.4.10:9000']}}
";

pub(super) fn example(name: &str) -> String {
    fs::read_to_string(format!("{EXAMPLES}/{name}")).expect(name)
}

/// The services, control plane and agents of the examples, moved to loopback addresses.
struct Scene {
    site: Site,
    /// The ports that replace 8000 (gateway), 8080 (agents), 9000 (services) and 9901 (admin).
    ports: [u16; 4],
    plane: Server,
    agents: Vec<Process>,
    _services: Process,
}

fn on_loopback(text: &str, ports: [u16; 4]) -> String {
    let text = text.replace("10.0.", "127.0.");
    let words = text
        .split_inclusive(|c: char| !c.is_ascii_digit())
        .map(|word| {
            let mut known = ["8000", "8080", "9000", "9901"].iter().zip(ports);
            let moved =
                known.find_map(|(old, new)| Some(format!("{new}{}", word.strip_prefix(old)?)));
            moved.unwrap_or_else(|| word.to_owned())
        });
    words.collect()
}

impl Scene {
    async fn start(host_file: &str) -> Self {
        let site = Site::new();
        let ports = [(); 4].map(|()| free_port());
        site.write("host.yaml", on_loopback(host_file, ports));
        let fleet = example("fleet.yaml") + INTERNAL;
        site.write("fleet.yaml", on_loopback(&fleet, ports));
        for name in ["envoy.yaml", "haproxy.cfg", "traefik-dynamic.yaml"] {
            site.write(name, on_loopback(&example(name), ports));
        }
        let services = SERVICES.replace("LARGE", &"x".repeat(3000));
        let mut scene = Self {
            _services: site.nginx(ports[2], &on_loopback(&services, ports)).await,
            plane: site.control_plane("").await,
            agents: Vec::new(),
            site,
            ports,
        };
        scene.start_agent("127.0.0.11").await;
        scene.start_agent("127.0.0.12").await;
        scene
    }

    async fn start_agent(&mut self, address: &str) {
        let [_, listen, _, admin] = self.ports;
        self.agents.push(self.site.spawn(&format!(
            "gateway-agent --cores 1 --pop iad1 --host-config host.yaml --listen {address}:{listen} \
             --admin {address}:{admin} --control-plane http://127.0.0.1:{}",
            self.plane.port
        )));
        let ready = format!("{address}:{admin}/readyz");
        until("the agent is ready", || self.site.curl(&ready).is_ok()).await;
    }

    async fn nginx(&self) -> Process {
        // Two locations stand for a user's own: one loses the example's headers, and one gets
        // responses whose headers exceed its buffer.
        let own = "location /lost { proxy_set_header a b; proxy_pass http://payments; }
            location /small { proxy_buffer_size 4k; proxy_pass http://search/search; }
            location /search ";
        let config = example("nginx.conf").replace("location /search ", own);
        let config = on_loopback(&config, self.ports);
        self.site.nginx(self.ports[0], &config).await
    }

    /// Requests `path` from the gateway, and returns what curl prints.
    fn get(&self, flags: &str, path: &str) -> String {
        let port = self.ports[0];
        let (Ok(text) | Err(text)) = self.site.curl(&format!(
            "--interface {CLIENT} --path-as-is {flags} 127.0.0.1:{port}{path}"
        ));
        text
    }

    /// Requests `path` ten times, and returns how often `part` appears in the responses.
    fn count(&self, path: &str, part: &str) -> usize {
        let text = self.get("-i", &format!("{path}?[1-10]"));
        text.matches(part).count()
    }

    /// Returns the request targets that the service receives for some unusual paths.
    fn targets(&self) -> [String; 5] {
        [
            "x/../echo",
            "./echo",
            "%2e/echo",
            "/%65cho",
            "echo/a%2fb?c=%7e|/../",
        ]
        .map(|path| {
            let text = self.get("", &format!("/search/{path}"));
            let target = text.split(' ').find(|word| word.starts_with("uri="));
            target.expect(&text).to_owned()
        })
    }

    fn check_headers(&self) {
        let forged = "forwarded x-forwarded-host x-forwarded-prefix x-real-ip x-forwarded-ssl \
                      x-original-url script-name script_name";
        let forged = String::from_iter(forged.split(' ').map(|name| format!("-H {name}:forged ")));
        let websocket = "-H connection:upgrade -H upgrade:websocket \
                         -H sec-websocket-key:AAAAAAAAAAAAAAAAAAAAAA==";
        for path in ["/payments/echo", "/search/echo"] {
            let text = self.get(&forged, path);
            assert!(
                text.contains("claims=") && !text.contains("forged"),
                "{text}"
            );
            let text = self.get(websocket, path);
            assert!(text.contains("error: 418"), "{text}");
            let text = self.get("-H connection:upgrade -H upgrade:h2c", path);
            assert!(!text.contains("upgrade=h2c"), "{text}");
            let text = self.get("-H connection:x-forwarded-for", path);
            assert!(!text.contains("for=127.0.0.1 "), "{text}");
        }
        let text = self.get("-H x-service:search", "/payments");
        assert!(!text.contains("at=127.0.2.10"), "{text}");
    }

    fn check_hosts(&self) {
        let [port, agent, ..] = self.ports;
        let direct = format!("-H host:stock.internal -H x-service:search 127.0.0.11:{agent}");
        says(self.site.curl(&direct), "at=127.0.4.10");
        for host in [
            "www.example.com",
            "WWW.Example.com",
            &format!("www.example.com:{port}"),
        ] {
            let text = self.get(&format!("-H host:{host}"), "/search");
            assert!(text.contains("at=127.0.2.10"), "{host}: {text}");
        }
        for host in [
            "stock.internal",
            "STOCK.Internal",
            "stock.internal.",
            &format!("stock.internal:{port}"),
            "stock.internal:80@www.example.com",
            "www.example.com:80@stock.internal",
            "stock.internal,www.example.com",
        ] {
            let target = format!("--request-target http://{host}/search");
            for flags in [
                format!("-H host:{host}"),
                format!("-H host:{host} {target}"),
                format!("-H host:www.example.com {target}"),
                format!("-H host: --http1.0 {target}"),
                format!("-H host:{host} --request-target http://www.example.com/search"),
            ] {
                let text = self.get(&flags, "/search");
                let is_rejected = text.contains("returned error: 4");
                assert!(
                    is_rejected || text.contains("at=127.0.2.10"),
                    "{flags}: {text}"
                );
            }
        }
    }

    async fn until_all(&self, path: &str, part: &str) {
        eventually(
            &format!("{path} gives {part}"),
            GATEWAY_REACTS,
            async || settled(self.count(path, part) == 10),
        )
        .await;
    }

    fn rampctl(&self, arguments: &str) -> Result<String, String> {
        self.site.rampctl("http", self.plane.port, arguments)
    }

    async fn check(mut self) {
        let through_agent =
            |n| format!("at=127.0.{n}.10 for={CLIENT}, 127.0.0.1 via=1.1 rampmeter");
        let direct = |n| format!("at=127.0.{n}.10 for={CLIENT} via=");
        self.until_all("/payments", &through_agent(1)).await;
        self.until_all("/search", &through_agent(2)).await;
        assert_eq!(self.count("/", &direct(3)), 10);

        self.check_headers();
        self.check_hosts();
        let targets = self.targets();

        // No rejection and no response of a backend makes the gateway eject or bypass the agents.
        let open = "override payments/us-east --mode FORCED_OPEN --for 9m --reason x --break-glass";
        self.rampctl(open).expect(open);
        self.until_all("/payments", "HTTP/1.1 429").await;
        assert_eq!(self.count("/search/error", "HTTP/1.1 503"), 10);
        assert_eq!(self.count("/search/large", "HTTP/1.1 200"), 10);
        assert_eq!(self.count("/search/draining", "x-envoy-immediate"), 0);
        assert_eq!(self.count("/search", &through_agent(2)), 10);

        self.agents.pop();
        self.until_all("/search", &through_agent(2)).await;
        self.agents.pop();
        self.until_all("/search", &direct(2)).await;
        assert_eq!(self.targets(), targets, "the agents changed a path");
        self.start_agent("127.0.0.11").await;
        self.until_all("/payments", "HTTP/1.1 429").await;
    }
}

async fn check_behind(command: &str) {
    let scene = Scene::start(&example("host.yaml")).await;
    let command = command.replace("PORT", &scene.ports[0].to_string());
    let _gateway = scene.site.spawn(&command);
    scene.check().await;
}

#[tokio::test]
async fn agents_work_behind_nginx() {
    let scene = Scene::start(&example("host.yaml")).await;
    let _gateway = scene.nginx().await;
    for flags in [
        "",
        "-H x-service:search",
        "-H x-service; -H x-service:search",
    ] {
        let text = scene.get(flags, "/lost");
        assert!(text.contains("returned error: 40"), "{flags}: {text}");
    }
    assert_eq!(scene.count("/small/large", "HTTP/1.1 502"), 10);
    assert_eq!(scene.count("/search", "via=1.1 rampmeter"), 10);
    scene.check().await;
}

#[tokio::test]
async fn agents_work_behind_envoy() {
    let envoy = env::var("ENVOY").unwrap_or_else(|_| "envoy".to_owned());
    check_behind(&format!(
        "{envoy} -c envoy.yaml --concurrency 1 --disable-hot-restart"
    ))
    .await;
}

#[tokio::test]
async fn agents_work_behind_haproxy() {
    check_behind("haproxy -f haproxy.cfg").await;
}

#[tokio::test]
#[ignore = ".ci/traefik installs Traefik and runs this test"]
async fn agents_work_behind_traefik() {
    check_behind(
        "traefik --entrypoints.web.address=127.0.0.1:PORT --providers.file.filename=traefik-dynamic.yaml \
         --global.checknewversion=false --global.sendanonymoususage=false",
    )
    .await;
}

#[tokio::test]
async fn a_gateway_that_is_not_trusted_is_named_in_the_log_and_in_the_status() {
    let mut scene = Scene::start("{}").await;
    let _gateway = scene.nginx().await;
    for _ in 0..10 {
        assert_eq!(scene.count("/search", CLIENT), 0);
    }
    scene.agents[0].line("trusted_proxies").await.unwrap();
    until("the status warns", || {
        scene
            .rampctl("status")
            .is_ok_and(|text| text.contains("trusted_proxies"))
    })
    .await;
    says(scene.rampctl("status"), "such as 127.0.0.1,");
}

#[test]
fn the_example_fleet_file_has_a_warning_only_with_an_unprotected_internal_route() {
    let site = Site::new();
    let validate = |more: &str| {
        site.write("fleet.yaml", example("fleet.yaml") + more);
        site.run("rampctl validate --strict fleet.yaml")
    };
    validate("").unwrap();
    refuses(validate(INTERNAL), "without requiring x-service");
    validate(&format!("{INTERNAL}    access: {{allow: [10.8.0.0/16]}}")).unwrap();
}

#[test]
fn the_kubernetes_examples_name_their_hosts() {
    assert!(example("httproute.yaml").contains("\n  hostnames: [www.example.com]"));
    assert!(example("ingress.yaml").contains("- host: payments.example.com"));
}

#[test]
fn the_examples_remove_every_header_that_agents_accept_only_from_trusted_proxies() {
    let guide = include_str!("../../../../docs/reference/http.md").to_lowercase();
    let (_, section) = guide.split_once("### forwarding headers").unwrap();
    let (section, _) = section.split_once("### the client's address").unwrap();
    let rows = section.lines().filter(|line| line.starts_with('|'));
    let names = Vec::from_iter(rows.flat_map(|row| row.split('`').skip(1).step_by(2)));
    assert!(names.contains(&"script-name") && names.contains(&"x-forwarded-host"));
    for gateway in ["nginx.conf", "haproxy.cfg", "envoy.yaml", "httproute.yaml"] {
        let files = (example(gateway) + &example("fleet.yaml")).to_lowercase();
        let words = Vec::from_iter(files.split([' ', ',', '[', ']', '\n']));
        // Every gateway sets `X-Forwarded-Proto` itself.
        for name in names.iter().filter(|name| **name != "x-forwarded-proto") {
            assert!(words.contains(name), "{gateway}: {name}");
        }
    }
}

#[test]
fn the_guide_quotes_the_example_files() {
    let guide = include_str!("../../../../docs/guides/existing-gateway.md");
    let files = fs::read_dir(EXAMPLES).unwrap();
    let files: String = files
        .map(|file| fs::read_to_string(file.unwrap().path()).unwrap())
        .collect();
    for block in guide.split("```").skip(1).step_by(2) {
        let (language, code) = block.split_once('\n').unwrap();
        assert!(language == "text" || files.contains(code), "{code}");
    }
}
