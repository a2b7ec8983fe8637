//! A scripted control plane, whose messages to the agent are chosen by the test.

use std::{net::SocketAddr, pin::Pin, sync::Arc};

use parking_lot::Mutex;
use rampmeter_api::v1::{
    self,
    agent_service_server::{AgentService, AgentServiceServer},
    connect_request::Message as Up,
    connect_response::Message as Down,
};
use test_support::within;
use tokio::{net::TcpListener, sync::mpsc, task::JoinHandle};
use tokio_stream::{
    Stream,
    wrappers::{ReceiverStream, TcpListenerStream},
};
use tonic::{Request, Response, Status, Streaming};

/// The control plane's end of one agent's stream.
pub(in crate::tests) struct Call {
    up: Streaming<v1::ConnectRequest>,
    down: mpsc::Sender<Result<v1::ConnectResponse, Status>>,
}

impl Call {
    pub(in crate::tests) async fn next(&mut self) -> Up {
        loop {
            let message = within("a message of the agent", self.up.message()).await;
            let message = message.expect("the stream is up").expect("it goes on");
            // Skip the messages that have only reports outside the oneof.
            if let Some(message) = message.message {
                return message;
            }
        }
    }

    /// Returns the next message that `pick` selects, and responds to heartbeats in the meantime.
    pub(in crate::tests) async fn find<T>(&mut self, pick: impl Fn(&Up) -> Option<T>) -> T {
        loop {
            let message = self.next().await;
            if let Up::Heartbeat(beat) = &message {
                self.say(Down::Heartbeat(*beat)).await;
            }
            if let Some(found) = pick(&message) {
                return found;
            }
        }
    }

    pub(in crate::tests) async fn acknowledged(&mut self) -> v1::Acknowledge {
        self.find(|up| match up {
            Up::Acknowledge(acknowledge) => Some(acknowledge.clone()),
            _ => None,
        })
        .await
    }

    pub(in crate::tests) async fn say(&self, message: Down) {
        let response = v1::ConnectResponse::from(message);
        let said = self.down.send(Ok(response)).await;
        said.expect("the stream is up");
    }

    /// Receives the agent's `Hello`, and replies with a default `Welcome`.
    pub(in crate::tests) async fn greet(&mut self) -> v1::Hello {
        self.greet_as(v1::Welcome::default()).await
    }

    /// Receives the agent's `Hello`, and replies with `welcome`.
    pub(in crate::tests) async fn greet_as(&mut self, welcome: v1::Welcome) -> v1::Hello {
        let Up::Hello(hello) = self.next().await else {
            panic!("the first message is no hello");
        };
        self.say(Down::Welcome(v1::Welcome {
            replica: "r1".to_owned(),
            ..welcome
        }))
        .await;
        hello
    }

    pub(in crate::tests) async fn configure(
        &mut self,
        revision: u64,
        yaml: String,
    ) -> v1::Acknowledge {
        self.say(Down::Config(v1::Config {
            revision,
            yaml,
            ..v1::Config::default()
        }))
        .await;
        self.acknowledged().await
    }

    pub(in crate::tests) async fn decide(
        &mut self,
        sequence: u64,
        decision: v1::Decision,
    ) -> v1::Acknowledge {
        self.say(decisions(sequence, decision)).await;
        self.acknowledged().await
    }
}

/// Builds a complete set of decisions for a fleet with one backend.
pub(in crate::tests) fn decisions(sequence: u64, decision: v1::Decision) -> Down {
    Down::Decisions(v1::Decisions {
        sequence,
        decisions: vec![decision],
        complete: true,
        ..v1::Decisions::default()
    })
}

/// A gRPC service that passes each agent's stream to the test.
struct Service(mpsc::Sender<Call>, Arc<Mutex<Option<Status>>>);

#[tonic::async_trait]
impl AgentService for Service {
    type ConnectStream = Pin<Box<dyn Stream<Item = Result<v1::ConnectResponse, Status>> + Send>>;

    async fn connect(
        &self,
        request: Request<Streaming<v1::ConnectRequest>>,
    ) -> Result<Response<Self::ConnectStream>, Status> {
        let refusal = self.1.lock().clone();
        if let Some(status) = refusal {
            return Err(status);
        }
        let (down, answers) = mpsc::channel(64);
        let up = request.into_inner();
        let _ = self.0.send(Call { up, down }).await;
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }
}

/// A scripted control plane that listens on a local port.
pub(in crate::tests) struct Plane {
    pub(in crate::tests) address: SocketAddr,
    calls: mpsc::Receiver<Call>,
    refusal: Arc<Mutex<Option<Status>>>,
    server: JoinHandle<()>,
}

impl Plane {
    pub(in crate::tests) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound");
        let (calls_tx, calls) = mpsc::channel(8);
        let refusal = Arc::new(Mutex::new(None));
        let service = AgentServiceServer::new(Service(calls_tx, refusal.clone()));
        let server = tonic::transport::Server::builder().add_service(service);
        let server = tokio::spawn(async move {
            let _ = server
                .serve_with_incoming(TcpListenerStream::new(listener))
                .await;
        });
        Self {
            address,
            calls,
            refusal,
            server,
        }
    }

    pub(in crate::tests) async fn call(&mut self) -> Call {
        let call = within("a stream of the agent", self.calls.recv()).await;
        call.expect("the server runs")
    }

    pub(in crate::tests) fn refuse(&self, status: Option<Status>) {
        *self.refusal.lock() = status;
    }
}

impl Drop for Plane {
    fn drop(&mut self) {
        self.server.abort();
    }
}
