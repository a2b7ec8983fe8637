//! Opens a connection to one control plane address.

use std::{sync::Arc, time::Duration};

use futures_util::{Stream, StreamExt, stream::BoxStream};
use rampmeter_api::v1::{self, agent_service_client::AgentServiceClient};
use tokio::time::timeout;
use tonic::{
    Status, Streaming,
    transport::{Channel, Endpoint},
};

use super::{End, PATIENCE, compression, with_causes};
use crate::fleet::{credentials::Credentials, local::Identity};

/// The interval between HTTP/2 keepalive pings.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of a message from the control plane, in bytes: the largest fleet file plus some
/// overhead.
const MAX_MESSAGE_BYTES: usize = fleet_config::MAX_FILE_BYTES + (4 << 20);

/// A control plane's address.
#[derive(Debug, Clone)]
pub struct ControlPlane {
    pub(super) address: String,
    pub(super) endpoint: Endpoint,
    /// The credentials to use if the address is an `https://` URL.
    pub(super) credentials: Option<Arc<Credentials>>,
}

impl ControlPlane {
    /// Parses a URL of the form `http://HOST:PORT` or `https://HOST:PORT`. The latter also needs
    /// [`Self::with_credentials`].
    ///
    /// # Errors
    /// Fails if the URL has any other form, with a message that describes the allowed ones.
    pub fn new(url: &str) -> Result<Self, String> {
        let allowed =
            "expected http://HOST:PORT or https://HOST:PORT, for example http://127.0.0.1:7700";
        let uri: http::Uri = url
            .parse()
            .map_err(|error| format!("{url:?} is not a valid URL ({error}): {allowed}"))?;
        let plain = matches!(uri.path(), "" | "/") && uri.query().is_none();
        let has_scheme = matches!(uri.scheme_str(), Some("http" | "https"));
        let complete = has_scheme && uri.port().is_some();
        if !(plain && complete) {
            return Err(format!(
                "{url:?} is not a valid control plane address: {allowed}"
            ));
        }
        let endpoint = Endpoint::from(uri)
            .connect_timeout(PATIENCE)
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(true);
        Ok(Self {
            address: url.to_owned(),
            endpoint,
            credentials: None,
        })
    }

    /// Returns the control plane's URL.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Returns whether the connection uses TLS.
    pub fn is_tls(&self) -> bool {
        self.endpoint.uri().scheme_str() == Some("https")
    }

    /// Sets the credentials to present to this control plane. They are ignored unless the
    /// connection uses TLS.
    #[must_use]
    pub fn with_credentials(self, credentials: Arc<Credentials>) -> Self {
        Self {
            credentials: self.is_tls().then_some(credentials),
            ..self
        }
    }

    /// Returns the credentials to present to this control plane.
    pub fn credentials(&self) -> Option<&Arc<Credentials>> {
        self.credentials.as_ref()
    }

    /// Trusts the CA certificates that this control plane has sent.
    pub(crate) fn trust(&self, authorities: &str) {
        if let Some(credentials) = &self.credentials {
            credentials.trust(authorities);
        }
    }

    pub(super) async fn connect(&self, who: &Identity) -> Result<Connection, End> {
        if crate::simulation::network().is_some() {
            return Ok(Connection::Simulated(self.address.clone()));
        }
        self.channel(who).await.map(Connection::Grpc)
    }

    pub(super) async fn channel(&self, who: &Identity) -> Result<Channel, End> {
        if let Some(credentials) = &self.credentials {
            return credentials.connect(&self.endpoint, who).await;
        }
        if self.is_tls() {
            return Err(End::Lost(
                "an https:// control plane requires an agent certificate; get one with --join"
                    .to_owned(),
            ));
        }
        // Add an outer timeout, because the endpoint's own timeout does not cover DNS resolution.
        let connected = timeout(
            PATIENCE,
            self.endpoint
                .connect_with_connector(tower::service_fn(network::connect_plain)),
        )
        .await;
        let late = |_| End::Lost(format!("no connection within {PATIENCE:?}"));
        let connected = connected.map_err(late)?;
        connected.map_err(|error| End::Lost(with_causes(&error)))
    }

    /// Keeps renewing the agent's certificate over this connection to the control plane. The future
    /// never completes, and does nothing on a connection without TLS.
    pub(super) async fn keep_valid(&self, connection: Connection) -> ! {
        match (&self.credentials, &connection) {
            (Some(credentials), Connection::Grpc(channel)) => {
                credentials.keep_valid(channel.clone()).await
            }
            _ => std::future::pending().await,
        }
    }
}

/// The stream of messages that the agent sends to the control plane.
pub(super) type Upstream = BoxStream<'static, v1::ConnectRequest>;

/// The stream of messages that the agent receives from the control plane.
pub(crate) type Downstream = BoxStream<'static, Result<v1::ConnectResponse, Status>>;

/// A connection to a control plane.
pub(super) enum Connection {
    Grpc(Channel),
    /// A simulated connection to the replica with this URL.
    Simulated(String),
}

/// Calls `Connect`. The compiler can prove that this future is `Send` only while the stream is generic.
fn connect(
    channel: Channel,
    messages: impl Stream<Item = v1::ConnectRequest> + Send + 'static,
) -> impl Future<Output = Result<Streaming<v1::ConnectResponse>, Status>> + Send {
    let mut client = AgentServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
    async move { Ok(client.connect(messages).await?.into_inner()) }
}

impl Connection {
    /// Opens the bidirectional stream to the control plane, sends `messages` on it, and returns the
    /// incoming messages.
    pub(super) async fn call(&self, messages: Upstream) -> Result<Downstream, Status> {
        match self {
            Self::Grpc(channel) => {
                let (mut packer, mut unpacker) = compression::halves(MAX_MESSAGE_BYTES);
                let messages = messages.map(move |request| packer.pack(request)).boxed();
                let down = connect(channel.clone(), messages).await?;
                Ok(down.map(move |response| unpacker.unpack(response?)).boxed())
            }
            Self::Simulated(url) => crate::simulation::network()
                .map(|network| network.call_replica(url, messages))
                .ok_or_else(|| Status::unavailable("the simulation has ended")),
        }
    }
}
