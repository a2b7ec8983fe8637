//! Starts one of the benchmarked gateways, configured for one task (a `Duty`).
//!
//! nginx and HAProxy get typical configurations for one backend: keep-alive connections on
//! both sides, `X-Forwarded-For` and `Via` headers for the backend, no access log, and one worker.

use std::{
    fmt,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use e2e::{FleetFile, Process, Reply, binary, get};
use serde_json::json;
use tokio::net::TcpSocket;

use crate::{
    backend::ECHO,
    envoy::{self, Envoy, Setup},
    machine::{free_address, listens, on_the_gateways_core, program},
    usage::counter,
};

/// The maximum number of failing requests sent to open the agent's local breaker. The breaker needs
/// far fewer.
const MAX_FAILURES: u32 = 1000;

const HSTS: &str = "strict-transport-security";

/// A gateway product.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Rampmeter's gateway-agent.
    Agent,
    /// Another build of gateway-agent to compare with, named by the `BEFORE` environment variable.
    Before,
    /// nginx.
    Nginx,
    /// HAProxy.
    Haproxy,
    /// Envoy.
    Envoy,
}

/// Returns the path of the agent to compare with, from the `BEFORE` environment variable.
pub fn before() -> Option<PathBuf> {
    std::env::var_os("BEFORE").map(PathBuf::from)
}

/// The work that a gateway is configured to do in one benchmark.
#[derive(Debug, Clone, Default)]
pub struct Duty {
    /// The backend for all requests. With `None`, the gateway itself responds to every request with
    /// 503.
    pub backend: Option<SocketAddr>,
    /// Further endpoints of the backend, which only an agent is given.
    pub siblings: Vec<SocketAddr>,
    /// Whether clients use HTTP/2 with prior knowledge.
    pub http2: bool,
    /// The PEM file with the certificate and key, if clients connect over TLS.
    pub identity: Option<PathBuf>,
    /// Whether one client address opens more connections than the agent allows by default.
    pub crowd: bool,
    /// Whether the gateway has a redirect rule, sets and removes a request header, and adds a
    /// response header.
    pub filters: bool,
}

/// A running gateway. Dropping this value stops all of the gateway's processes.
#[derive(Debug)]
pub struct Gateway {
    /// The gateway product.
    pub kind: Kind,
    /// The address that clients connect to.
    pub address: SocketAddr,
    process: Process,
    /// The agent's admin port.
    admin: Option<SocketAddr>,
    /// A socket that is bound but not listening, which acts as a backend that refuses connections.
    _dead: Option<TcpSocket>,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Kind::Agent => "gateway-agent",
            Kind::Before => "agent before",
            Kind::Nginx => "nginx",
            Kind::Haproxy => "HAProxy",
            Kind::Envoy => "Envoy",
        })
    }
}

impl Kind {
    /// Returns the path of the agent executable.
    fn agent(self) -> anyhow::Result<PathBuf> {
        match self {
            Self::Before => before().context("BEFORE is not set"),
            _ => binary("gateway-agent"),
        }
    }

    /// Returns the gateway's version.
    ///
    /// # Errors
    /// Fails if the gateway is not installed. The error says how to install it.
    pub fn version(self) -> anyhow::Result<String> {
        let (program, argument) = match self {
            Kind::Agent | Kind::Before => (self.agent()?, "--version"),
            Kind::Nginx => (nginx_program()?, "-v"),
            Kind::Haproxy => (haproxy_program()?, "-v"),
            Kind::Envoy => (envoy::program().context("ENVOY is not set")?, "--version"),
        };
        let output = Command::new(&program).arg(argument).output();
        let output = output.with_context(|| format!("cannot run {}", program.display()))?;
        // nginx prints its version to standard error, and Envoy prints its version after its own
        // path.
        let said = [output.stdout, output.stderr].concat();
        let said = String::from_utf8_lossy(&said);
        let line = said.trim_start().lines().next().unwrap_or_default();
        let mut words = line.split(|char: char| char == '/' || char.is_whitespace());
        let is_version =
            |word: &&str| word.contains('.') && word.starts_with(|c: char| c.is_ascii_digit());
        let version = words.rfind(is_version);
        Ok(version
            .with_context(|| format!("no version in {said:?}"))?
            .to_owned())
    }
}

impl Gateway {
    /// Starts a gateway with its configuration in `dir`, and checks that it behaves as `duty`
    /// requires.
    ///
    /// # Errors
    /// Fails if the gateway is not installed, does not start, or behaves differently.
    pub async fn start(kind: Kind, duty: &Duty, dir: &Path) -> anyhow::Result<Self> {
        let started = match kind {
            Kind::Agent | Kind::Before => start_agent(kind, duty, dir).await,
            Kind::Nginx => {
                let address = free_address()?;
                let command = nginx(address, duty, &dir.join("nginx"))?;
                start_peer(kind, address, command).await
            }
            Kind::Haproxy => {
                let address = free_address()?;
                let command = haproxy(address, duty, &dir.join("haproxy"))?;
                start_peer(kind, address, command).await
            }
            Kind::Envoy => start_envoy(duty, dir).await,
        };
        let gateway = started.with_context(|| format!("cannot start {kind}"))?;
        // Skip the check for HTTP/2 and TLS. The load generator checks those responses.
        if !duty.http2 && duty.identity.is_none() {
            let expected = if duty.backend.is_some() { 200 } else { 503 };
            let Reply {
                status,
                body,
                headers,
            } = gateway.get().await?;
            ensure!(status == expected, "{kind} answers {status}");
            // All gateways must add the client's address, so that they do the same work.
            let received = body.to_ascii_lowercase();
            let has_client =
                received.contains("\r\nx-forwarded-for: ") && received.contains("\r\nvia: ");
            ensure!(
                has_client || status != 200,
                "{kind} hides its clients: {body}"
            );
            if duty.filters {
                let has_changed = received.contains("\r\nx-env: lab") && headers.contains_key(HSTS);
                ensure!(has_changed, "{kind} changes no fields");
                let redirect = get(gateway.address, "/old").await?.status;
                ensure!(redirect == 301, "{kind} does not redirect");
            }
        }
        Ok(gateway)
    }

    /// Returns the gateway's process ID.
    pub fn id(&self) -> u32 {
        self.process.id()
    }

    /// Returns the number of requests that the agent has forwarded to its backend, or `None` for
    /// other gateways.
    ///
    /// # Errors
    /// Fails if the agent's admin port does not respond.
    pub async fn forwarded(&self) -> anyhow::Result<Option<f64>> {
        let Some(admin) = self.admin else {
            return Ok(None);
        };
        let page = get(admin, "/metrics").await?.body;
        Ok(Some(counter(&page, "rampmeter_agent_requests_total")))
    }

    async fn get(&self) -> anyhow::Result<Reply> {
        let reply = get(self.address, ECHO).await;
        reply.with_context(|| format!("{} does not answer", self.kind))
    }

    /// Sends requests until the agent's local breaker opens and rejects them.
    async fn open_breaker(&self) -> anyhow::Result<()> {
        for _ in 0..MAX_FAILURES {
            if self
                .get()
                .await?
                .header("x-rampmeter")
                .contains("reason=local")
            {
                return Ok(());
            }
        }
        bail!("the agent's breaker is not open after {MAX_FAILURES} failures")
    }
}

impl Drop for Gateway {
    /// Sends SIGTERM to nginx and to agents before they are killed. Only on SIGTERM does nginx's
    /// master stop its worker, and an instrumented agent write its profile.
    fn drop(&mut self) {
        let is_asked = matches!(self.kind, Kind::Nginx | Kind::Agent | Kind::Before);
        if !is_asked || self.process.signal("TERM").is_err() {
            return;
        }
        let deadline = Instant::now() + Duration::from_secs(3);
        while self.process.is_running() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(5));
        }
    }
}

async fn start_agent(kind: Kind, duty: &Duty, dir: &Path) -> anyhow::Result<Gateway> {
    let mut dead = None;
    let backend = match duty.backend {
        Some(backend) => backend,
        None => {
            let socket = TcpSocket::new_v4()?;
            socket.bind(([127, 0, 0, 1], 0).into())?;
            dead.insert(socket).local_addr()?
        }
    };
    let endpoints = [&[backend], &duty.siblings[..]].concat();
    let endpoints = Vec::from_iter(endpoints.into_iter().map(|address| ("us-east", address)));
    let mut file = FleetFile::new(1, &["us-east"]).service("lab", &endpoints);
    if duty.backend.is_none() {
        // Keep the breaker open for an hour, because trial requests would disturb the measurement.
        file = file
            .breaker("open_duration", "1h")
            .breaker("max_open_duration", "1h");
    }
    if duty.filters {
        let redirect = json!({ "path": "/old", "redirect": { "path": "/lab", "status": 301 } });
        let request = json!({ "set": { "x-env": "lab" }, "remove": ["x-debug"] });
        file = file
            .of_service(
                "lab",
                "routes",
                json!([redirect, { "path_prefix": "/lab" }]),
            )
            .of_service("lab", "request_headers", request)
            .of_service(
                "lab",
                "response_headers",
                json!({ "add": { HSTS: "max-age=31536000" } }),
            );
    }
    let config = dir.join("fleet.json");
    file.write(&config)?;
    let mut command = on_the_gateways_core(&kind.agent()?);
    command.args(["--pop", "pop0", "--cores", "1", "--admin", "127.0.0.1:0"]);
    command.arg("--config").arg(config);
    let mut host = json!({});
    if duty.crowd {
        host["limits"] = json!({ "max_connections_per_address": 10_000 });
    }
    if let Some(pem) = &duty.identity {
        let tls = json!({ "certificates": [{ "cert_file": pem, "key_file": pem }] });
        host["listeners"] = json!([{ "address": "127.0.0.1:0", "tls": tls }]);
    } else {
        command.args(["--listen", "127.0.0.1:0"]);
    }
    if duty.crowd || duty.identity.is_some() {
        let path = dir.join("host.json");
        std::fs::write(&path, host.to_string())?;
        command.arg("--host-config").arg(path);
    }
    let mut process = Process::start("gateway-agent", &mut command)?;
    let line = process.line(" listening on ").await?;
    let (_, addresses) = line.split_once(" listening on ").unwrap_or_default();
    let (address, admin) = addresses
        .split_once(", admin on ")
        .with_context(|| format!("no addresses in {line:?}"))?;
    let gateway = Gateway {
        kind,
        address: address.trim().parse()?,
        process,
        admin: Some(admin.trim().parse()?),
        _dead: dead,
    };
    if duty.backend.is_none() {
        gateway.open_breaker().await?;
    }
    Ok(gateway)
}

async fn start_peer(
    kind: Kind,
    address: SocketAddr,
    mut command: Command,
) -> anyhow::Result<Gateway> {
    let process = Process::start(&kind.to_string(), &mut command)?;
    let mut gateway = Gateway {
        kind,
        address,
        process,
        admin: None,
        _dead: None,
    };
    listens(&mut gateway.process, address).await?;
    Ok(gateway)
}

async fn start_envoy(duty: &Duty, dir: &Path) -> anyhow::Result<Gateway> {
    let setup = Setup {
        backend: duty.backend,
        identity: duty.identity.as_deref(),
    };
    let Envoy { process, address } = Envoy::start("envoy", &setup, dir).await?;
    Ok(Gateway {
        kind: Kind::Envoy,
        address,
        process,
        admin: None,
        _dead: None,
    })
}

/// The connection limit. The largest benchmark needs less: 5,000 client connections and as many
/// backend connections.
const MAX_CONNECTIONS: usize = 12_000;

/// Returns the path of the nginx executable.
///
/// # Errors
/// Fails if nginx is not installed.
pub fn nginx_program() -> anyhow::Result<PathBuf> {
    program("nginx", "nginx")
}

/// Returns the path of the HAProxy executable.
///
/// # Errors
/// Fails if HAProxy is not installed.
pub fn haproxy_program() -> anyhow::Result<PathBuf> {
    program("haproxy", "haproxy")
}

/// Writes an nginx configuration to `dir`, which nothing else may use, and returns the command that
/// serves on `listen`.
///
/// # Errors
/// Fails if nginx is not installed or the configuration cannot be written.
pub fn nginx(listen: SocketAddr, duty: &Duty, dir: &Path) -> anyhow::Result<Command> {
    std::fs::create_dir_all(dir)?;
    std::fs::write(dir.join("nginx.conf"), nginx_config(listen, duty))?;
    let mut command = on_the_gateways_core(&nginx_program()?);
    command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]);
    command.arg(dir);
    Ok(command)
}

/// Writes an HAProxy configuration to `dir`, and returns the command that serves on `listen`.
///
/// # Errors
/// Fails if HAProxy is not installed or the configuration cannot be written.
pub fn haproxy(listen: SocketAddr, duty: &Duty, dir: &Path) -> anyhow::Result<Command> {
    std::fs::create_dir_all(dir)?;
    let file = dir.join("haproxy.cfg");
    std::fs::write(&file, haproxy_config(listen, duty))?;
    let mut command = on_the_gateways_core(&haproxy_program()?);
    command.arg("-db").arg("-f").arg(file);
    Ok(command)
}

fn nginx_config(listen: SocketAddr, duty: &Duty) -> String {
    let (upstream, answer) = match duty.backend {
        Some(backend) => (
            format!(
                "upstream lab {{ server {backend}; keepalive 512; keepalive_requests 1000000000; }}"
            ),
            "proxy_pass http://lab;
            proxy_http_version 1.1;
            proxy_set_header Connection \"\";
            proxy_set_header Host $http_host;
            proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
            proxy_set_header Via \"1.1 lab\";
            # The disk is not what is measured.
            proxy_max_temp_file_size 0;",
        ),
        None => (String::new(), "return 503;"),
    };
    let http2 = if duty.http2 { " http2" } else { "" };
    let (ssl, identity) = match &duty.identity {
        Some(file) => {
            let file = file.display();
            let lines = format!("ssl_certificate {file}; ssl_certificate_key {file};");
            (" ssl", lines)
        }
        None => ("", String::new()),
    };
    let (redirect, fields) = if duty.filters {
        (
            "location = /old { return 301 /lab; }",
            "proxy_set_header X-Env lab;
            proxy_set_header X-Debug \"\";
            add_header Strict-Transport-Security max-age=31536000 always;",
        )
    } else {
        ("", "")
    };
    let temporary: String = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|module| format!("{module}_temp_path {module};\n    "))
        .concat();
    format!(
        "daemon off;
pid nginx.pid;
worker_processes 1;
worker_rlimit_nofile {descriptors};
events {{ worker_connections {MAX_CONNECTIONS}; }}
http {{
    access_log off;
    keepalive_timeout 75s;
    keepalive_requests 1000000000;
    {temporary}{upstream}
    server {{
        listen {listen}{ssl}{http2} backlog=4096;
        {identity}
        {redirect}
        location / {{
            {fields}
            {answer}
        }}
    }}
}}
",
        descriptors = MAX_CONNECTIONS + 100,
    )
}

fn haproxy_config(listen: SocketAddr, duty: &Duty) -> String {
    let protocol = if duty.http2 { " proto h2" } else { "" };
    let identity = match &duty.identity {
        Some(file) => format!(" ssl crt {}", file.display()),
        None => String::new(),
    };
    let (answer, backend) = match duty.backend {
        Some(backend) => (
            "default_backend lab",
            format!("backend lab\n    server lab {backend} pool-max-conn 1024\n"),
        ),
        None => ("http-request return status 503", String::new()),
    };
    let filters = if duty.filters {
        "http-request redirect location /lab code 301 if { path /old }
    http-request set-header X-Env lab
    http-request del-header X-Debug
    http-after-response add-header Strict-Transport-Security max-age=31536000"
    } else {
        ""
    };
    format!(
        "global
    nbthread 1
    maxconn {front}
defaults
    mode http
    timeout client 75s
    timeout server 15s
    timeout connect 1s
    timeout http-keep-alive 75s
    http-reuse always
    option forwardfor
frontend front
    bind {listen}{identity}{protocol} backlog 4096
    http-request add-header Via \"1.1 lab\"
    {filters}
    {answer}
{backend}",
        front = MAX_CONNECTIONS / 2,
    )
}
