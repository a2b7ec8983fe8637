//! A test fixture: one standalone agent in front of backends that echo the requests they receive.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use e2e::{Agent, AgentStart, Reply};
use http::{HeaderMap, HeaderName, Request, Response};
use http_body_util::{BodyExt, Full, combinators::BoxBody};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use tempfile::TempDir;
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

/// A backend that echoes each request in its response headers: `x-backend`, `x-target`, and each
/// request header as `got-NAME`. Request headers control the response: `x-status`, `x-statuses`
/// (one status for each request so far), `x-delay-ms`, `x-bytes` (the length of a text body),
/// `answer-NAME`, `x-fails-at` (502 if the backend's name ends with the value) and `x-grpc-status`
/// (sent in trailers). After a protocol upgrade, the backend echoes the bytes it receives.
pub(crate) struct Echo {
    pub(crate) address: SocketAddr,
    /// The request bodies that this backend has received.
    pub(crate) bodies: Arc<Mutex<Vec<Bytes>>>,
}

impl Echo {
    pub(crate) async fn start(name: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let echo = Self {
            address: listener.local_addr().expect("an address"),
            bodies: Arc::default(),
        };
        let name = name.to_owned();
        let bodies = echo.bodies.clone();
        let service = service_fn(move |request| answer(name.clone(), bodies.clone(), request));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let service = service.clone();
                tokio::spawn(async move {
                    let server = auto::Builder::new(TokioExecutor::new());
                    server
                        .serve_connection_with_upgrades(TokioIo::new(stream), service)
                        .await
                });
            }
        });
        echo
    }

    pub(crate) fn count(&self) -> usize {
        self.bodies.lock().expect("no panic").len()
    }
}

async fn answer(
    name: String,
    bodies: Arc<Mutex<Vec<Bytes>>>,
    mut request: Request<Incoming>,
) -> Result<Response<BoxBody<Bytes, !>>, !> {
    let upgrade = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let (mut from, mut to) = io::split(TokioIo::new(upgrade.await.ok()?));
        io::copy(&mut from, &mut to).await.ok()
    });
    let (parts, body) = request.into_parts();
    let body = body.collect().await.unwrap_or_default().to_bytes();
    let nth = {
        let mut bodies = bodies.lock().expect("no panic");
        bodies.push(body);
        bodies.len() - 1
    };
    let number = |name: &str, nth: usize| {
        let numbers = parts.headers.get(name)?.to_str().ok()?;
        numbers.split(' ').nth(nth)?.parse::<u16>().ok()
    };
    if let Some(delay) = number("x-delay-ms", 0) {
        tokio::time::sleep(Duration::from_millis(delay.into())).await;
    }
    let fails = parts
        .headers
        .get("x-fails-at")
        .is_some_and(|end| name.as_bytes().ends_with(end.as_bytes()));
    let status = number("x-status", 0)
        .filter(|status| *status != 101 || parts.headers.contains_key("upgrade"))
        .or(number("x-statuses", nth))
        .or(fails.then_some(502));
    let target = parts.uri.path_and_query().expect("a path").as_str();
    let mut response = Response::builder()
        .status(status.unwrap_or(200))
        .header("x-backend", name)
        .header("x-target", target.as_bytes());
    for (name, value) in &parts.headers {
        response = match name.as_str().strip_prefix("answer-") {
            Some(name) => response.header(name, value),
            None => response.header(format!("got-{name}"), value),
        };
    }
    let text = "word ".repeat(usize::from(number("x-bytes", 0).unwrap_or(0)) / 5);
    let body = match number("x-grpc-status", 0) {
        Some(code) => {
            let trailers =
                HeaderMap::from_iter([(HeaderName::from_static("grpc-status"), code.into())]);
            Full::from(text)
                .with_trailers(async { Some(Ok(trailers)) })
                .boxed()
        }
        None => Full::from(text).boxed(),
    };
    Ok(response.body(body).expect("an answer"))
}

pub(crate) struct Gateway {
    pub(crate) agent: Agent,
    pub(crate) backends: BTreeMap<String, Echo>,
    pub(crate) dir: PathBuf,
    _dir: TempDir,
}

impl Gateway {
    /// Starts a gateway with the given services, each a name and the contents of its YAML map. A
    /// service without `backends` gets an echo backend of the same name. The regions are `r` and
    /// `second`.
    pub(crate) async fn start(services: &[(&str, &str)]) -> Self {
        Self::with_files(services, &[]).await.expect("it starts")
    }

    /// Starts a gateway like `start`, and also writes `files`. `DIR` in a service's configuration
    /// stands for the directory of those files, and `host.yaml` becomes the agent's host file.
    pub(crate) async fn with_files(
        services: &[(&str, &str)],
        files: &[(&str, &str)],
    ) -> anyhow::Result<Self> {
        let dir = TempDir::new()?;
        let regions = if services.iter().any(|(_, keys)| keys.contains("second:")) {
            "r, second"
        } else {
            "r"
        };
        let mut fleet = format!("pops: {{p: {{region_order: [{regions}]}}}}\nservices:\n");
        let mut backends = BTreeMap::new();
        for (name, keys) in services {
            let echo = Echo::start(name).await;
            let own = if keys.contains("backends:") {
                String::new()
            } else {
                format!(
                    "backends: {{r: {{endpoints: ['http://{}']}}}}, ",
                    echo.address
                )
            };
            fleet += &format!("  {name}: {{{own}{}}}\n", keys.replace('\n', " "));
            backends.insert((*name).to_owned(), echo);
        }
        for (name, text) in files.iter().chain(&[("fleet.yaml", fleet.as_str())]) {
            fs::write(
                dir.path().join(name),
                text.replace("DIR", &dir.path().to_string_lossy()),
            )?;
        }
        let mut start = AgentStart::alone("a", "p", &dir.path().join("fleet.yaml"), dir.path());
        start.host_config = Some(dir.path().join("host.yaml")).filter(|file| file.exists());
        Ok(Self {
            agent: start.launch().await?,
            backends,
            dir: dir.path().to_owned(),
            _dir: dir,
        })
    }

    /// Sends the request that `line` describes, in the form
    /// `[METHOD ][HOST]/PATH[ | NAME: VALUE]…`.
    pub(crate) async fn ask(&self, line: &str) -> Reply {
        e2e::send(self.agent.address, request(line))
            .await
            .expect(line)
    }

    /// Upgrades a connection, sends `sent` and returns the bytes that come back. Returns the HTTP
    /// status as an error if the upgrade is rejected.
    pub(crate) async fn upgraded<const N: usize>(
        &self,
        line: &str,
        sent: [u8; N],
    ) -> Result<[u8; N], u16> {
        let stream = TcpStream::connect(self.agent.address)
            .await
            .expect("it listens");
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .expect("HTTP/1");
        tokio::spawn(connection.with_upgrades());
        let answer = sender.send_request(request(line)).await.expect(line);
        let status = answer.status().as_u16();
        let mut stream = TokioIo::new(hyper::upgrade::on(answer).await.map_err(|_| status)?);
        stream.write_all(&sent).await.expect(line);
        let mut got = [0; N];
        test_support::within("an echo", stream.read_exact(&mut got))
            .await
            .expect(line);
        Ok(got)
    }

    /// Sends a request over HTTP/2, and returns the response headers and body.
    pub(crate) async fn over_http2(&self, line: &str) -> (HeaderMap, Bytes) {
        let stream = TcpStream::connect(self.agent.address)
            .await
            .expect("it listens");
        let handshake =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.expect("HTTP/2");
        tokio::spawn(connection);
        let mut request = request(line);
        let host = request.headers_mut().remove("host").expect("a host");
        let url = format!("http://{}{}", host.to_str().expect("text"), request.uri());
        *request.uri_mut() = url.parse().expect(line);
        let (parts, body) = sender.send_request(request).await.expect(line).into_parts();
        (parts.headers, body.collect().await.expect(line).to_bytes())
    }

    /// Asserts that each request reaches the expected backend, or gets the expected status if it
    /// reaches none.
    pub(crate) async fn routes(&self, cases: &[(&str, &str)]) {
        for (line, expected) in cases {
            let reply = self.ask(line).await;
            let got = match reply.header("x-backend") {
                "" => reply.status.to_string(),
                name => name.to_owned(),
            };
            assert_eq!(got, *expected, "{line}");
        }
    }

    /// Asserts that the response to each request has the expected values for the header `name`.
    pub(crate) async fn answers(&self, name: &str, cases: &[(&str, &str)]) {
        for (line, expected) in cases {
            assert_eq!(
                all(&self.ask(line).await.headers, name),
                *expected,
                "{name} of {line}"
            );
        }
    }
}

pub(crate) fn request(line: &str) -> Request<Full<Bytes>> {
    let mut parts = line.split(" | ");
    let first = parts.next().expect(line);
    let (method, url) = first.split_once(' ').unwrap_or(("GET", first));
    let (host, path) = url.split_at(url.find('/').expect(line));
    let host = if host.is_empty() { "shop.test" } else { host };
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .header("host", host);
    for (name, value) in parts.map(|field| field.split_once(": ").expect(line)) {
        request = request.header(name.parse::<HeaderName>().expect(line), value.as_bytes());
    }
    request.body(Full::default()).expect(line)
}

/// Returns all values of a header, joined by commas.
pub(crate) fn all(headers: &HeaderMap, name: &str) -> String {
    let values = headers.get_all(name).iter();
    Vec::from_iter(values.map(|value| str::from_utf8(value.as_bytes()).expect("text"))).join(", ")
}

/// Returns the `cookie` header that a browser would send after receiving `reply`.
pub(crate) fn cookies(reply: &Reply) -> String {
    let set = reply.headers.get_all("set-cookie").into_iter();
    let pairs = set.filter_map(|value| value.to_str().ok()?.split(';').next());
    format!("cookie: {}", Vec::from_iter(pairs).join("; "))
}

/// Returns an `endpoints` configuration entry that lists `pods`.
pub(crate) fn endpoints(pods: &[Echo]) -> String {
    format!(
        "endpoints: {:?}",
        Vec::from_iter(pods.iter().map(|pod| format!("http://{}", pod.address)))
    )
}
