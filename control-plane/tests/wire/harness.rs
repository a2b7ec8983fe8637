//! The test harness: an in-process replica, scripted agents, and helpers that wait with a deadline.

mod switched;

use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

use control_plane::{
    Access, ConfigFile, Listeners, Options, serve,
    store::{ReplicaId, Store, memory::MemoryStore},
};
use rampmeter_api::v1::{
    self, agent_service_client::AgentServiceClient, connect_request::Message as Up,
    connect_response::Message as Down, fleet_service_client::FleetServiceClient,
    operator_service_client::OperatorServiceClient,
};
use tokio::{
    net::TcpListener,
    sync::{mpsc, oneshot},
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Status, Streaming,
    transport::{Channel, Endpoint},
};
use tonic_types::StatusExt;

pub(crate) use switched::Switched;

/// The timeout for anything that a test expects to happen promptly.
pub(crate) const SOON: Duration = Duration::from_secs(60);

/// A fleet file with two POPs, one service in two interchangeable regions, and short timeouts.
pub(crate) const FLEET: &str = r#"
pops:
  fra1: {region_order: [us-east, us-west]}
  iad1: {region_order: [us-east, us-west]}
defaults: {failover: {interchangeable: true}}
services:
  pay:
    routes: [{path_prefix: /}]
    timeouts: {connect: 500ms, response_headers: 500ms, total: 500ms}
    breaker: {open_duration: 500ms, ramp_duration: 1s}
    backends:
      us-east: {endpoints: ["http://127.0.0.1:8080"]}
      us-west: {endpoints: ["http://127.0.0.1:8081"]}
"#;

/// The backend that tests make fail.
pub(crate) const EAST: &str = "pay/us-east";

/// A running replica.
pub(crate) struct Replica {
    pub(crate) address: SocketAddr,
    pub(crate) http: SocketAddr,
    end: Option<oneshot::Sender<()>>,
    served: JoinHandle<anyhow::Result<()>>,
    dir: Option<tempfile::TempDir>,
}

impl Replica {
    /// Starts a single replica with its own in-memory store.
    pub(crate) async fn alone(yaml: &str) -> Self {
        let name = ReplicaId::new("one");
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("fleet.yaml");
        std::fs::write(&file, yaml).expect("a file");
        let mut replica = Self::start("one", Arc::new(MemoryStore::new(name)), Some(&file)).await;
        replica.dir = Some(dir);
        replica
    }

    pub(crate) async fn start(name: &str, store: Arc<dyn Store>, file: Option<&Path>) -> Self {
        Self::start_with(name, store, file, Access::default()).await
    }

    /// Starts a replica that authenticates clients according to `access`.
    pub(crate) async fn start_with(
        name: &str,
        store: Arc<dyn Store>,
        file: Option<&Path>,
        access: Access,
    ) -> Self {
        let bind = || TcpListener::bind(("127.0.0.1", 0));
        let listeners = Listeners {
            grpc: bind().await.expect("a port"),
            http: bind().await.expect("a port"),
        };
        let address = listeners.grpc.local_addr().expect("bound");
        let http = listeners.http.local_addr().expect("bound");
        let options = Options {
            config: file.map(|f| ConfigFile::read(f).expect("a valid file")),
            access,
            ..Options::insecure(ReplicaId::new(name), store)
        };
        let (end, ended) = oneshot::channel();
        let shutdown = async {
            // An error means that the replica was dropped, as the test is over.
            let _ = ended.await;
        };
        Self {
            address,
            http,
            end: Some(end),
            served: tokio::spawn(serve(options, listeners, shutdown)),
            dir: None,
        }
    }

    /// Returns the path of the replica's fleet file.
    pub(crate) fn file(&self) -> std::path::PathBuf {
        self.dir
            .as_ref()
            .expect("started alone")
            .path()
            .join("fleet.yaml")
    }

    /// Shuts the replica down gracefully and waits for it to finish.
    pub(crate) async fn stop(mut self) {
        drop(self.end.take());
        let served = timeout(SOON, self.served).await.expect("it ends in time");
        served.expect("no panic").expect("no error");
    }

    fn endpoint(&self) -> Endpoint {
        Channel::from_shared(format!("http://{}", self.address)).expect("a URL")
    }

    pub(crate) async fn channel(&self) -> Channel {
        self.endpoint().connect().await.expect("it listens")
    }

    pub(crate) async fn fleet(&self) -> FleetServiceClient<Channel> {
        FleetServiceClient::new(self.channel().await)
    }

    pub(crate) async fn operator(&self) -> OperatorServiceClient<Channel> {
        OperatorServiceClient::new(self.channel().await)
    }

    /// Returns the fleet summary from the `GetFleet` call.
    pub(crate) async fn summary(&self) -> v1::GetFleetResponse {
        let response = self.fleet().await.get_fleet(v1::GetFleetRequest {}).await;
        response.expect("an answer").into_inner()
    }

    pub(crate) async fn backend(&self, name: &str) -> v1::Backend {
        let request = v1::GetBackendRequest { name: name.into() };
        let response = self.fleet().await.get_backend(request).await;
        response
            .expect("an answer")
            .into_inner()
            .backend
            .expect("a backend")
    }

    pub(crate) async fn explained(&self, name: &str) -> v1::ExplainBackendResponse {
        let request = v1::ExplainBackendRequest { name: name.into() };
        let response = self.fleet().await.explain_backend(request).await;
        response.expect("an answer").into_inner()
    }

    pub(crate) async fn events(&self, backend: &str) -> Vec<v1::Event> {
        let request = v1::ListEventsRequest {
            backend: backend.into(),
            ..Default::default()
        };
        let response = self.fleet().await.list_events(request).await;
        response.expect("an answer").into_inner().events
    }

    pub(crate) async fn service(&self, name: &str) -> v1::GetServiceResponse {
        let request = v1::GetServiceRequest { name: name.into() };
        let response = self.fleet().await.get_service(request).await;
        response.expect("an answer").into_inner()
    }

    /// Connects an agent, retrying while the replica is busy and asks it to come back later.
    pub(crate) async fn agent(&self, name: &str, pop: &str) -> Agent {
        let deadline = std::time::Instant::now() + 2 * test_support::SOON;
        loop {
            match self.try_agent(hello(name, pop)).await {
                Err(status)
                    if status.message().contains("connecting at once")
                        && std::time::Instant::now() < deadline =>
                {
                    let asked = status
                        .get_details_retry_info()
                        .and_then(|info| info.retry_delay);
                    tokio::time::sleep(asked.expect("when to come back")).await;
                }
                answer => return answer.expect("let in"),
            }
        }
    }

    /// Connects an agent with a small HTTP/2 window, so that little unread data can be buffered for
    /// it.
    pub(crate) async fn slow_agent(&self, name: &str, pop: &str) -> Agent {
        let endpoint = self.endpoint().initial_stream_window_size(Some(65_535));
        let channel = endpoint.connect().await.expect("it listens");
        let hello = Up::Hello(hello(name, pop));
        stream(channel, hello).await.expect("let in")
    }

    pub(crate) async fn try_agent(&self, hello: v1::Hello) -> Result<Agent, Status> {
        let mut agent = self.stream(Up::Hello(hello)).await?;
        agent.welcome = agent
            .find(|down| match down {
                Down::Welcome(welcome) => Some(welcome.clone()),
                _ => None,
            })
            .await;
        Ok(agent)
    }

    /// Opens an agent stream with an arbitrary first message.
    pub(crate) async fn stream(&self, first: Up) -> Result<Agent, Status> {
        stream(self.channel().await, first).await
    }
}

async fn stream(channel: Channel, first: Up) -> Result<Agent, Status> {
    let (up, requests) = mpsc::channel(64);
    up.send(request(first)).await.expect("room");
    let mut client = AgentServiceClient::new(channel).max_decoding_message_size(usize::MAX);
    let down = client.connect(ReceiverStream::new(requests)).await?;
    Ok(Agent {
        up,
        down: down.into_inner(),
        sequence: 0,
        welcome: v1::Welcome::default(),
    })
}

pub(crate) fn hello(name: &str, pop: &str) -> v1::Hello {
    v1::Hello {
        agent: name.to_owned(),
        instance: format!("{name}-1"),
        pop: pop.to_owned(),
        version: fleet_config::features::version_with_level("test"),
        address: "127.0.0.1:1".to_owned(),
        ..v1::Hello::default()
    }
}

fn request(message: Up) -> v1::ConnectRequest {
    v1::ConnectRequest::from(message)
}

/// A scripted agent.
pub(crate) struct Agent {
    up: mpsc::Sender<v1::ConnectRequest>,
    down: Streaming<v1::ConnectResponse>,
    sequence: u64,
    pub(crate) welcome: v1::Welcome,
}

impl Agent {
    pub(crate) async fn say(&self, message: Up) {
        // Ignore send errors. If the replica has closed the stream, the test notices on its next
        // read.
        let _ = self.up.send(request(message)).await;
    }

    /// Returns the next main message from the replica, automatically responding to heartbeats and
    /// acknowledging decisions.
    pub(crate) async fn next(&mut self) -> Result<Option<Down>, Status> {
        let message = loop {
            match self.down.message().await? {
                Some(response) if response.message.is_none() => {}
                other => break other.and_then(|response| response.message),
            }
        };
        match &message {
            Some(Down::Heartbeat(beat)) => self.say(Up::Heartbeat(*beat)).await,
            Some(Down::Welcome(welcome)) => self.welcome = welcome.clone(),
            Some(Down::Decisions(decisions)) => {
                let acknowledge = v1::Acknowledge {
                    decisions_sequence: decisions.sequence,
                    config_revision: 1,
                    ..v1::Acknowledge::default()
                };
                self.say(Up::Acknowledge(acknowledge)).await;
            }
            _ => {}
        }
        Ok(message)
    }

    /// Waits for a message for which `wanted` returns a value.
    pub(crate) async fn find<T>(&mut self, mut wanted: impl FnMut(&Down) -> Option<T>) -> T {
        let search = async {
            loop {
                let down = self
                    .next()
                    .await
                    .expect("the stream lives")
                    .expect("the stream lives");
                if let Some(found) = wanted(&down) {
                    return found;
                }
            }
        };
        timeout(SOON, search).await.expect("the message comes soon")
    }

    /// Waits for a decision that puts the named backend's breaker in `state`.
    pub(crate) async fn state(&mut self, name: &str, state: v1::BreakerState) -> v1::Decision {
        self.find(|down| {
            let Down::Decisions(decisions) = down else {
                return None;
            };
            let mut of_backend = decisions.decisions.iter().filter(|d| d.backend == name);
            of_backend
                .find(|d| d.fleet.as_ref().is_some_and(|f| f.state() == state))
                .cloned()
        })
        .await
    }

    /// Waits until the replica has sent the fleet identity, and returns it.
    pub(crate) async fn fleet(&mut self) -> String {
        if !self.welcome.fleet.is_empty() {
            return self.welcome.fleet.clone();
        }
        let welcome = self.find(|down| match down {
            Down::Welcome(welcome) if !welcome.fleet.is_empty() => Some(welcome.clone()),
            _ => None,
        });
        self.welcome = welcome.await;
        self.welcome.fleet.clone()
    }

    pub(crate) async fn grant(&mut self) -> v1::TrialGrant {
        self.find(|down| match down {
            Down::TrialGrant(grant) => Some(grant.clone()),
            _ => None,
        })
        .await
    }

    pub(crate) async fn go_away(&mut self) -> v1::GoAway {
        self.find(|down| match down {
            Down::GoAway(go) => Some(go.clone()),
            _ => None,
        })
        .await
    }

    /// Reports `requests` requests to a backend in the current time slot, of which `failures`
    /// failed.
    pub(crate) async fn report(&mut self, name: &str, requests: u32, failures: u32) {
        let backend = v1::BackendReport {
            backend: name.to_owned(),
            slots: vec![v1::Slot {
                age_ms: 0,
                requests,
                failures,
                ..v1::Slot::default()
            }],
            demand: u64::from(requests).max(1),
            idempotent_demand: 1,
            ..v1::BackendReport::default()
        };
        self.send(v1::Report {
            backends: vec![backend],
            ..v1::Report::default()
        })
        .await;
    }

    /// Sends a report with the next sequence number.
    pub(crate) async fn send(&mut self, report: v1::Report) {
        self.sequence += 1;
        let sequence = self.sequence;
        self.say(Up::Report(v1::Report { sequence, ..report }))
            .await;
    }

    /// Reports demand on a service's quota. Each tuple is the key's hash, the requests received and
    /// the requests admitted.
    pub(crate) async fn report_quota(&mut self, service: &str, quotas: &[(u64, u64, u64)]) {
        let quota = |&(key_hash, wanted, admitted): &(u64, u64, u64)| v1::QuotaReport {
            key_hash,
            wanted,
            admitted,
        };
        let service = v1::ServiceReport {
            service: service.to_owned(),
            quotas: quotas.iter().map(quota).collect(),
            ..v1::ServiceReport::default()
        };
        self.sequence += 1;
        let report = v1::Report {
            sequence: self.sequence,
            services: vec![service],
            ..v1::Report::default()
        };
        self.say(Up::Report(report)).await;
    }

    /// Waits for a decision about the named service that satisfies `wanted`.
    pub(crate) async fn steered(
        &mut self,
        name: &str,
        wanted: impl Fn(&v1::ServiceDecision) -> bool,
    ) -> v1::ServiceDecision {
        self.find(|down| match down {
            Down::Decisions(decisions) => {
                let mut services = decisions.services.iter();
                services.find(|d| d.service == name && wanted(d)).cloned()
            }
            _ => None,
        })
        .await
    }

    /// Keeps reporting `per_second` successful requests for a service until the returned handle is
    /// dropped.
    pub(crate) fn wants(&self, service: &str, per_second: v1::ByPriority) -> Wanting {
        const EVERY: Duration = Duration::from_millis(100);
        let up = self.up.clone();
        let service = service.to_owned();
        Wanting(tokio::spawn(async move {
            let mut sent = Instant::now() - EVERY;
            loop {
                let covered = sent.elapsed().as_secs_f64();
                sent = Instant::now();
                let of = |rate: f64| rate * covered;
                let demand = v1::ByPriority {
                    critical: of(per_second.critical),
                    high: of(per_second.high),
                    normal: of(per_second.normal),
                    low: of(per_second.low),
                };
                let of_service = v1::ServiceReport {
                    service: service.clone(),
                    demand: Some(demand),
                    succeeded: of(per_second.normal) as u64,
                    ..v1::ServiceReport::default()
                };
                // Leave the sequence number unset, so that these reports do not interfere with the
                // agent's other reports.
                let report = v1::Report {
                    services: vec![of_service],
                    ..v1::Report::default()
                };
                if up.send(request(Up::Report(report))).await.is_err() {
                    return;
                }
                // This sleep only paces the reports; no test result depends on its length.
                sleep(EVERY).await;
            }
        }))
    }

    pub(crate) async fn answer(&self, grant: &v1::TrialGrant, outcome: v1::TrialOutcome) {
        let result = v1::TrialResult {
            backend: grant.backend.clone(),
            lease_id: grant.lease_id.clone(),
            outcome: outcome.into(),
            slow: false,
        };
        self.say(Up::TrialResult(result)).await;
    }

    /// Reads until the stream closes, and returns its error status, if any.
    pub(crate) async fn end(&mut self) -> Option<Status> {
        let search = async {
            loop {
                match self.next().await {
                    Ok(Some(_)) => {}
                    Ok(None) => return None,
                    Err(status) => return Some(status),
                }
            }
        };
        timeout(SOON, search).await.expect("the stream ends soon")
    }
}

/// A handle to a background task that reports demand until the handle is dropped.
pub(crate) struct Wanting(JoinHandle<()>);

impl Drop for Wanting {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Polls `check` until it returns a value. It pauses between attempts because a check often sends a
/// report, and real agents report at about this rate.
pub(crate) async fn soon<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    test_support::soon(what, async || {
        let found = check().await;
        if found.is_none() {
            sleep(Duration::from_millis(15)).await;
        }
        found
    })
    .await
}
