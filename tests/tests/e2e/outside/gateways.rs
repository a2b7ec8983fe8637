//! Runs the files in `deploy/gateways/`, with real gateways in front of two agents.

mod unchanged;

use std::{env, fs, time::Duration};

use e2e::{Process, eventually, settled};
use test_support::{free_port, until};

use super::site::{Server, Site, refuses, says};

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/gateways");

/// The source address of the client, which is not a gateway's.
const CLIENT: &str = "127.0.0.99";

/// The time that a gateway may take to start, or to react to its health checks, on a busy machine.
const GATEWAY_REACTS: Duration = Duration::from_secs(90);

/// The services' nginx configuration. Responses show `X-Service`, which only an agent removes.
const SERVICES: &str = "server {
    listen 10.0.0.1:9000; listen 10.0.1.10:9000; listen 10.0.2.10:9000; listen 10.0.3.10:9000;
    listen 10.0.4.10:9000;
    location /search/error { return 503; }
    location /search/large { add_header a LARGE; add_header b LARGE; return 200 large; }
    location /search/draining { add_header x-envoy-immediate-health-check-fail true; return 200; }
    location /search/socket { if ($http_upgrade = websocket) { return 418; } }
    location / { return 200 'at=$server_addr for=$http_x_forwarded_for service=$http_x_service.'; }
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
    services: Option<Process>,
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
            services: Some(site.nginx(ports[2], &on_loopback(&services, ports)).await),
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
        let own = "proxy_buffer_size 8k; proxy_buffers 8 8k;
            location /lost { proxy_set_header a b; proxy_pass http://payments; }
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

    fn check_headers(&self) {
        let websocket = "-H connection:upgrade -H upgrade:websocket \
                         -H sec-websocket-key:AAAAAAAAAAAAAAAAAAAAAA==";
        let text = self.get(websocket, "/search/socket");
        assert!(text.contains("error: 418"), "{text}");
        let text = self.get("-H x-service:search", "/payments");
        assert!(!text.contains("at=127.0.2.10"), "{text}");
        let named = format!(
            "--interface {CLIENT} -H x-service:search 127.0.0.11:{}",
            self.ports[1]
        );
        refuses(self.site.curl(&named), "404");
    }

    fn check_hosts(&self) {
        let [port, agent, ..] = self.ports;
        let direct = format!("-H host:stock.internal 127.0.0.11:{agent}");
        says(self.site.curl(&direct), "at=127.0.4.10");
        says(
            self.site.curl(&format!("-H x-service:search {direct}")),
            "at=127.0.2.10",
        );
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
        let through_agent = |n| format!("at=127.0.{n}.10 for={CLIENT} service=.");
        self.until_all("/payments", &through_agent(1)).await;
        self.until_all("/search", &through_agent(2)).await;
        assert_eq!(self.count("/", "at=127.0.3.10"), 10);

        self.check_headers();
        self.check_hosts();

        // No rejection and no response of a backend makes the gateway eject or bypass the agents.
        let open = "override payments/us-east --mode FORCED_OPEN --for 9m --reason x --break-glass";
        self.rampctl(open).expect(open);
        self.until_all("/payments", "HTTP/1.1 503").await;
        assert_eq!(self.count("/search/error", "HTTP/1.1 503"), 10);
        assert_eq!(self.count("/search/large", "HTTP/1.1 200"), 10);
        assert_eq!(self.count("/search/draining", "x-envoy-immediate"), 0);
        assert_eq!(self.count("/search", &through_agent(2)), 10);

        self.agents.pop();
        self.until_all("/search", &through_agent(2)).await;
        self.agents.pop();
        self.until_all("/search", "service=search.").await;
        assert_eq!(self.count("/payments", "at="), 0, "it has no bypass");
        self.start_agent("127.0.0.11").await;
        self.until_all("/payments", "HTTP/1.1 503").await;
        self.check_unsafe_bypass().await;
    }

    /// Gives the service that the gateway bypasses an access rule.
    async fn check_unsafe_bypass(&self) {
        let apply = |fleet: String| {
            self.site
                .write("next.yaml", on_loopback(&(fleet + INTERNAL), self.ports));
            self.rampctl("apply next.yaml --reason test")
        };
        let guarded = example("fleet.yaml") + "    access: {deny: [192.0.2.1]}\n";
        refuses(apply(guarded.clone()), "bypass the agents would ignore");
        apply(guarded.replace("gateway_bypass: true", "")).unwrap();
        self.until_all("/search", "remove the bypass").await;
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
    assert_eq!(scene.count("/search", "service=."), 10);
    scene.check().await;
}

const HAPROXY: &str = "haproxy -f haproxy.cfg";
const TRAEFIK: &str = "traefik --entrypoints.web.address=127.0.0.1:PORT \
    --providers.file.filename=traefik-dynamic.yaml --global.checknewversion=false \
    --global.sendanonymoususage=false";

fn envoy() -> String {
    let envoy = env::var("ENVOY").unwrap_or_else(|_| "envoy".to_owned());
    format!("{envoy} -c envoy.yaml --concurrency 1 --disable-hot-restart")
}

#[tokio::test]
async fn agents_work_behind_envoy() {
    check_behind(&envoy()).await;
}

#[tokio::test]
async fn agents_work_behind_haproxy() {
    check_behind(HAPROXY).await;
}

#[tokio::test]
#[ignore = ".ci/traefik installs Traefik and runs this test"]
async fn agents_work_behind_traefik() {
    check_behind(TRAEFIK).await;
}

#[tokio::test]
async fn in_a_wide_range_only_requests_with_the_secret_come_from_a_gateway() {
    const SECRET: &str = "0123456789abcdef";
    let site = Site::new();
    let port = free_port();
    let echo = "return 200 'for=$http_x_forwarded_for secret=$http_x_rampmeter_secret.';";
    let _service = site
        .nginx(
            port,
            &format!("server {{ listen 127.0.0.1:{port}; {echo} }}"),
        )
        .await;
    let backends = format!("backends: {{r: {{endpoints: ['http://127.0.0.1:{port}']}}}}");
    site.write("fleet.yaml", format!(
        "pops: {{p: {{region_order: [r]}}}}
services:
  ledger: {{access: {{allow: [10.8.0.0/16]}}, host_header: ledger, {backends}}}
  internal: {{routes: [{{path: /internal}}], access: {{allow: [127.0.0.0/16, 127.2.0.1]}}, host_header: internal, {backends}}}"
    ));
    site.write("secret", format!("{SECRET}\n"));
    let file = site.path("secret");
    site.write(
        "host.yaml",
        format!(
            "behind_gateway: [127.0.0.0/16]\ngateway_secret_file: {}",
            file.display()
        ),
    );
    let agent = site
        .agent("--config fleet.yaml --pop p --host-config host.yaml")
        .await;
    let ask = |from: &str, secret: &str, client: &str| {
        site.curl(&format!(
            "--interface {from} -H x-service:ledger -H x-rampmeter-secret:{secret} -H x-forwarded-for:{client} 127.0.0.1:{}",
            agent.port
        ))
    };
    says(
        ask("127.0.0.5", SECRET, "10.8.0.5"),
        "for=10.8.0.5 secret=.",
    );
    refuses(ask("127.0.7.7", "", "10.8.0.5"), "404");
    refuses(
        ask("127.0.7.7", "fedcba9876543210", "10.8.0.5"),
        "Secret is wrong",
    );
    refuses(ask("127.1.0.1", SECRET, "10.8.0.5"), "not listed");
    // A pod that calls through the gateway cannot pass for one either.
    refuses(ask("127.0.0.5", SECRET, "10.8.0.5,127.0.7.7"), "403");

    // An Ingress does not lend its private address to its clients.
    let internal = |flags: &str| site.curl(&format!("{flags} 127.0.0.1:{}/internal", agent.port));
    says(internal(""), "for=127.0.0.1");
    says(internal("-H x-forwarded-for:127.0.7.7"), "for=127.0.0.1");
    for hops in ["127.0.7.7,198.51.100.7", "198.51.100.7,127.0.7.7"] {
        refuses(internal(&format!("-H x-forwarded-for:{hops}")), "403");
    }
    says(
        internal("--interface 127.2.0.1 -H x-forwarded-for:198.51.100.7"),
        "for=127.2.0.1",
    );
}

#[tokio::test]
async fn a_gateway_that_is_not_trusted_is_named_in_the_log_and_in_the_status() {
    let mut scene = Scene::start("{}").await;
    let _gateway = scene.nginx().await;
    for _ in 0..10 {
        assert_eq!(scene.count("/payments", "HTTP/1.1 404"), 10);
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
fn only_a_written_route_for_the_header_is_warned_about_an_internal_route() {
    let site = Site::new();
    let validate = |more: &str| {
        site.write("fleet.yaml", example("fleet.yaml") + more);
        site.run("rampctl validate --strict fleet.yaml")
    };
    validate(INTERNAL).unwrap();
    let written =
        format!("    routes: [{{path_prefix: /, headers: {{x-service: search}}}}]\n{INTERNAL}");
    refuses(validate(&written), "without requiring x-service");
    validate(&format!("{written}    access: {{allow: [10.8.0.0/16]}}")).unwrap();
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
