//! Discovers endpoints from the EndpointSlices of a Kubernetes Service in the agent's own cluster.
//!
//! The agent lists the slices, then watches for changes from that resource version. This takes only
//! two GET requests and line-delimited JSON, so no Kubernetes client library is used.

mod slices;

use std::{env, time::Duration};

use agent_core::dice::uniform;
use fleet_config::{Cluster, KubernetesService};
use http::StatusCode;
use network::fetch::{self, Authorities};
use reqwest::Response;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::slices::{Event, Slices};
use super::Finding;

/// The minimum duration of one Kubernetes watch request. The agent asks the API server to end each
/// watch after this time, plus up to 50% jitter. A watch that ends on time proves that the server
/// is still alive.
const WATCH_FOR: Duration = Duration::from_secs(20);

/// The timeout for the Kubernetes API server's response headers, and also how long a watch request
/// may run past its requested end before the server counts as unresponsive. `LIST_WITHIN` is the
/// timeout for receiving a complete list of EndpointSlices.
const PATIENCE: Duration = Duration::from_secs(5);
const LIST_WITHIN: Duration = Duration::from_secs(30);

/// The initial delay before the Kubernetes API server is contacted again after a failure. The delay
/// doubles with each failure, up to `LONGEST_PAUSE`.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(4);

/// The maximum size of a list response or of a watch event, in bytes. This is enough for about
/// 30,000 pods.
const MAX_BYTES: usize = 16 << 20;

/// Watches a Kubernetes Service forever, and calls `found` with each new endpoint list or error.
pub(crate) async fn watch(cluster: &Cluster, service: &KubernetesService, found: impl Fn(Finding)) {
    let mut pause = FIRST_PAUSE;
    loop {
        let started = Instant::now();
        if let Err(finding) = follow(cluster, service, &found).await {
            found(finding);
        }
        if started.elapsed() > WATCH_FOR {
            pause = FIRST_PAUSE;
        }
        sleep(pause.mul_f64(0.5 + uniform())).await;
        pause = LONGEST_PAUSE.min(2 * pause);
    }
}

/// Lists a Kubernetes Service's EndpointSlices and then watches them for changes, passing each
/// resulting endpoint list to `found`. Returns when the watched resource version expires or an
/// error occurs.
async fn follow(
    cluster: &Cluster,
    service: &KubernetesService,
    found: &impl Fn(Finding),
) -> Result<(), Finding> {
    let api = Api::new(cluster, service)
        .await
        .map_err(Finding::Unreachable)?;
    let listed = timeout(LIST_WITHIN, api.list()).await;
    let mut slices = listed.map_err(|_| hangs())??;
    found(slices.finding(service));
    loop {
        let started = Instant::now();
        let lasts = WATCH_FOR.mul_f64(1.0 + uniform() / 2.0);
        let query = format!(
            "&watch=true&allowWatchBookmarks=true&timeoutSeconds={}&resourceVersion={}",
            lasts.as_secs(),
            String::from_iter(form_urlencoded::byte_serialize(slices.version().as_bytes()))
        );
        let Some(mut events) = api.get(&query).await? else {
            return Ok(());
        };
        let mut buffer = Vec::new();
        while timeout_at(started + lasts + PATIENCE, read(&mut events, &mut buffer))
            .await
            .map_err(|_| hangs())??
        {
            let whole = buffer
                .iter()
                .rposition(|byte| *byte == b'\n')
                .map_or(0, |end| end + 1);
            for event in serde_json::Deserializer::from_slice(&buffer[..whole]).into_iter() {
                match event.map_err(malformed)? {
                    // Return so that the caller lists the EndpointSlices again. An error event is
                    // usually 410 Gone, which means that the watched resource version has expired.
                    Event::Error(_) => return Ok(()),
                    event => slices.apply(event),
                }
            }
            buffer.drain(..whole);
            found(slices.finding(service));
        }
        // If the API server ended the watch almost immediately, return instead of starting another
        // watch, so that the caller backs off as it would after a failure.
        if started.elapsed() < LONGEST_PAUSE {
            return Ok(());
        }
    }
}

/// A client that fetches the EndpointSlices of one Service from the API server.
struct Api<'a> {
    client: reqwest::Client,
    cluster: &'a Cluster,
    url: String,
}

impl<'a> Api<'a> {
    async fn new(cluster: &'a Cluster, service: &KubernetesService) -> Result<Self, String> {
        let server = cluster.api_server.clone().or_else(api_server_from_env);
        let server = server.ok_or(
            "KUBERNETES_SERVICE_HOST is not set; when running outside a pod, set \
             kubernetes.api_server in the host file",
        )?;
        let ca_file = server
            .starts_with("https:")
            .then(|| cluster.ca_file.clone());
        let authorities = tokio::task::spawn_blocking(move || {
            ca_file.map_or(Ok(Authorities::NONE), |file| Authorities::read(Some(&file)))
        });
        let KubernetesService {
            namespace, name, ..
        } = service;
        Ok(Self {
            client: fetch::direct(&authorities.await.map_err(|error| error.to_string())??)?,
            cluster,
            url: format!(
                "{server}/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices?labelSelector=kubernetes.io%2Fservice-name%3D{name}"
            ),
        })
    }

    async fn list(&self) -> Result<Slices, Finding> {
        let mut response = self.get("").await?.ok_or_else(|| malformed("410 Gone"))?;
        let mut body = Vec::new();
        while read(&mut response, &mut body).await? {}
        Slices::from_list(&body).map_err(malformed)
    }

    /// Requests the Service's EndpointSlices from the API server, with `query` appended to the URL.
    /// Returns `None` if the resource version in `query` has expired (410 Gone).
    async fn get(&self, query: &str) -> Result<Option<Response>, Finding> {
        let mut request = self.client.get(format!("{}{query}", self.url));
        let file = &self.cluster.token_file;
        let path = file.clone();
        let token = tokio::task::spawn_blocking(move || {
            bounded_files::read_to_string(&path, bounded_files::MAX_TOKEN_BYTES)
        });
        match token.await.unwrap_or_else(|panic| Err(panic.into())) {
            Ok(token) => request = request.bearer_auth(token.trim()),
            // Ignore an unreadable token file if the API server is reached over plain HTTP, because
            // such a server, for example `kubectl proxy`, needs no token.
            Err(_) if self.url.starts_with("http:") => {}
            Err(error) => {
                return Err(Finding::Unreachable(format!(
                    "{} cannot be read: {error}",
                    file.display()
                )));
            }
        }
        let response = timeout(PATIENCE, request.send())
            .await
            .map_err(|_| hangs())?
            .map_err(fails)?;
        match response.status() {
            StatusCode::OK => Ok(Some(response)),
            StatusCode::GONE => Ok(None),
            // Treat 403 as "API server unreachable" rather than "no pods", because a server that
            // has just started briefly rejects all clients.
            StatusCode::FORBIDDEN => Err(Finding::Unreachable(
                "the API server responded with 403: the agent's service account needs the list \
                 and watch permissions on endpointslices in that namespace"
                    .to_owned(),
            )),
            status => Err(Finding::Unreachable(format!(
                "the API server responded with {status}"
            ))),
        }
    }
}

/// Appends the next chunk of the response body to `buffer`. Returns `false` at the end of the body.
async fn read(response: &mut Response, buffer: &mut Vec<u8>) -> Result<bool, Finding> {
    let part = response.chunk().await.map_err(fails)?;
    buffer.extend_from_slice(part.as_deref().unwrap_or_default());
    if buffer.len() <= MAX_BYTES {
        Ok(part.is_some())
    } else {
        Err(malformed("its body is larger than 16 MiB"))
    }
}

/// Returns the API server's URL from the environment variables that Kubernetes sets in a pod.
fn api_server_from_env() -> Option<String> {
    let host = env::var("KUBERNETES_SERVICE_HOST").ok()?;
    let port = env::var("KUBERNETES_SERVICE_PORT").unwrap_or_else(|_| "443".to_owned());
    Some(if host.contains(':') {
        format!("https://[{host}]:{port}")
    } else {
        format!("https://{host}:{port}")
    })
}

fn hangs() -> Finding {
    Finding::Unreachable("the API server did not respond in time".to_owned())
}

fn fails(error: reqwest::Error) -> Finding {
    Finding::Unreachable(format!(
        "the API server cannot be reached: {}",
        fetch::causes(error)
    ))
}

fn malformed(why: impl std::fmt::Display) -> Finding {
    Finding::Unreachable(format!("cannot read the API server's response: {why}"))
}
