//! Runs the files in `deploy/gateways/`, with real gateways in front of two agents.

use std::{env, fs, time::Duration};

use e2e::{Process, eventually, settled};
use test_support::{free_port, until};

use super::site::{Server, Site, says};

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/gateways");

/// The source address of the client, which is outside `trusted_proxies`.
const CLIENT: &str = "127.0.0.99";

/// The time that a gateway may take to start, or to react to its health checks, on a busy machine.
const GATEWAY_REACTS: Duration = Duration::from_secs(90);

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
        for name in [
            "fleet.yaml",
            "envoy.yaml",
            "haproxy.cfg",
            "traefik-dynamic.yaml",
        ] {
            site.write(name, on_loopback(&example(name), ports));
        }
        let services = "server { listen 10.0.0.1:9000; listen 10.0.1.10:9000; listen 10.0.2.10:9000; \
            listen 10.0.3.10:9000; location /search/error { return 503; } \
            location / { return 200 'at=$server_addr for=$http_x_forwarded_for via=$http_via'; } }";
        let mut scene = Self {
            _services: site.nginx(ports[2], &on_loopback(services, ports)).await,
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
        let config = on_loopback(&example("nginx.conf"), self.ports);
        self.site.nginx(self.ports[0], &config).await
    }

    /// Requests `path` ten times with a forged `X-Service` header, and returns how often `part`
    /// appears in the responses.
    fn count(&self, path: &str, part: &str) -> usize {
        let port = self.ports[0];
        let (Ok(text) | Err(text)) = self.site.curl(&format!(
            "-i --interface {CLIENT} -H x-service:search 127.0.0.1:{port}{path}?[1-10]"
        ));
        text.matches(part).count()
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

        // Neither rejections nor a backend's errors make the gateway eject or bypass the agents.
        let open = "override payments/us-east --mode FORCED_OPEN --for 9m --reason x --break-glass";
        self.rampctl(open).expect(open);
        self.until_all("/payments", "HTTP/1.1 429").await;
        assert_eq!(self.count("/search/error", "HTTP/1.1 503"), 10);
        assert_eq!(self.count("/search", &through_agent(2)), 10);

        self.agents.pop();
        self.until_all("/search", &through_agent(2)).await;
        self.agents.pop();
        self.until_all("/search", &direct(2)).await;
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
