//! Connects to a control plane over gRPC, with the user's credentials and timeout. The user can
//! give several addresses, so that rampctl keeps working when one replica is down.

mod choice;
mod notices;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use identity::{Claims, Own, OwnerToken, PersonToken, Roots, Trust};
use rampmeter_api::v1::{
    config_service_client::ConfigServiceClient, endpoint_service_client::EndpointServiceClient,
    fleet_service_client::FleetServiceClient, history_service_client::HistoryServiceClient,
    host_service_client::HostServiceClient, identity_service_client::IdentityServiceClient,
    operator_service_client::OperatorServiceClient,
    owner_token_service_client::OwnerTokenServiceClient,
    region_service_client::RegionServiceClient, revocation_service_client::RevocationServiceClient,
    rollout_service_client::RolloutServiceClient, shadow_service_client::ShadowServiceClient,
    split_service_client::SplitServiceClient, token_service_client::TokenServiceClient,
    traffic_service_client::TrafficServiceClient,
    write_region_service_client::WriteRegionServiceClient,
};
use rustls::ClientConfig;
use tonic::{
    Code, Request, Response, Status,
    metadata::{Ascii, MetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Channel, Endpoint},
};
use tower::service_fn;

use self::notices::Notices;
use crate::{
    cli::Proof,
    failure::{Failure, root_cause},
    user::user_name,
};

/// The maximum size of a gRPC message. It leaves ample margin for the largest responses, which are
/// a 4 MiB fleet file or a page of 1000 backends.
const MAX_MESSAGE_BYTES: usize = 16 << 20;
/// The interval between HTTP/2 pings to the control plane. The pings let rampctl notice that the
/// control plane's host has disappeared while a stream is open.
const KEEPALIVE: Duration = Duration::from_secs(15);

/// When a stream breaks, rampctl reconnects to the same address only if the connection lasted at
/// least this long. This prevents a tight reconnect loop against a server that fails immediately.
const HAS_WORKED: Duration = Duration::from_secs(1);

/// The time that a call gets in addition to `--timeout` if it may wait for agents to confirm a
/// switch of a write region.
const SWITCH_TIME: Duration = Duration::from_secs(10);

/// The maximum size of the response headers. The limit is high because gRPC sends error details in
/// headers.
const MAX_HEADER_BYTES: u32 = 1 << 20;

/// A gRPC channel that sends the user's token with every call.
type Wire = InterceptedService<Channel, Bearer>;

/// An interceptor that adds the bearer token, if there is one, to each call.
#[derive(Clone)]
pub(crate) struct Bearer(Option<MetadataValue<Ascii>>);

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = &self.0 {
            request
                .metadata_mut()
                .insert("authorization", value.clone());
        }
        Ok(request)
    }
}

/// A connection to one of the control planes listed in `--control-plane`.
#[derive(Clone)]
pub(crate) struct Client {
    /// The URLs of all control planes given in `--control-plane`, separated by commas. They are
    /// kept for reconnecting.
    all: String,
    address: String,
    timeout: Duration,
    proof: Proof,
    channel: Wire,
    connected: Instant,
    pub(crate) notices: Notices,
}

impl Client {
    /// Connects to the first reachable control plane in the comma-separated list `all`.
    pub(crate) async fn connect(
        all: &str,
        timeout: Duration,
        proof: Proof,
    ) -> Result<Self, Failure> {
        let token = proof
            .token
            .as_ref()
            .map(|token| format!("Bearer {token}").parse());
        let token = token.transpose().map_err(|_| {
            let why =
                "--token: the value is not a valid token: create one with `rampctl token create`";
            Failure::Refused(why.to_owned())
        })?;
        let tls = if all.contains("https://") {
            Some(tls(&proof).map_err(Failure::Refused)?)
        } else {
            None
        };
        let mut urls = all.split(',');
        if let Some(url) = urls.find(|url| proof.token.is_some() && is_open(url)) {
            let why = format!("{url}: the token would be sent unencrypted: use https://");
            return Err(Failure::Refused(why));
        }
        let addresses = Vec::from_iter(all.split(','));
        let chosen = choice::first(&addresses, timeout, |address| {
            open(address, timeout, tls.clone())
        });
        let (address, channel) = chosen.await.map_err(|reasons| Failure::Unreachable {
            address: all.replace(',', " or "),
            reason: reasons.join("; "),
        })?;
        Ok(Self {
            proof,
            all: all.to_owned(),
            address: address.to_owned(),
            timeout,
            channel: InterceptedService::new(channel, Bearer(token)),
            connected: Instant::now(),
            notices: Notices::default(),
        })
    }

    /// Opens a new connection after a stream broke with `failure`, because a load balancer may
    /// simply have closed the stream. Returns `failure` without reconnecting if one of these holds:
    ///
    /// - `failure` is not a connection failure.
    /// - Only one address is listed, and its connection broke right after opening.
    pub(crate) async fn instead(&self, failure: Failure) -> Result<Self, Failure> {
        match failure {
            Failure::Unreachable { .. }
                if self.all.contains(',') || self.connected.elapsed() >= HAS_WORKED =>
            {
                self.again().await
            }
            failure => Err(failure),
        }
    }

    /// Opens a new connection to the first control plane that is reachable now.
    pub(crate) async fn again(&self) -> Result<Self, Failure> {
        Self::connect(&self.all, self.timeout, self.proof.clone()).await
    }

    pub(crate) fn fleet(&self) -> FleetServiceClient<Wire> {
        FleetServiceClient::new(self.channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }

    pub(crate) fn operator(&self) -> OperatorServiceClient<Wire> {
        OperatorServiceClient::new(self.channel.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    pub(crate) fn configs(&self) -> ConfigServiceClient<Wire> {
        ConfigServiceClient::new(self.channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }

    pub(crate) fn rollouts(&self) -> RolloutServiceClient<Wire> {
        RolloutServiceClient::new(self.channel.clone())
    }

    pub(crate) fn owner_tokens(&self) -> OwnerTokenServiceClient<Wire> {
        OwnerTokenServiceClient::new(self.channel.clone())
    }

    pub(crate) fn identity(&self) -> IdentityServiceClient<Wire> {
        IdentityServiceClient::new(self.channel.clone())
    }

    pub(crate) fn revocations(&self) -> RevocationServiceClient<Wire> {
        RevocationServiceClient::new(self.channel.clone())
    }

    pub(crate) fn history(&self) -> HistoryServiceClient<Wire> {
        HistoryServiceClient::new(self.channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }

    pub(crate) fn regions(&self) -> RegionServiceClient<Wire> {
        RegionServiceClient::new(self.channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }

    pub(crate) fn shadow(&self) -> ShadowServiceClient<Wire> {
        ShadowServiceClient::new(self.channel.clone())
    }

    pub(crate) fn machines(&self) -> HostServiceClient<Wire> {
        HostServiceClient::new(self.channel.clone())
    }

    pub(crate) fn endpoints(&self) -> EndpointServiceClient<Wire> {
        EndpointServiceClient::new(self.channel.clone())
    }

    pub(crate) fn traffic(&self) -> TrafficServiceClient<Wire> {
        TrafficServiceClient::new(self.channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }

    pub(crate) fn splits(&self) -> SplitServiceClient<Wire> {
        SplitServiceClient::new(self.channel.clone())
    }

    pub(crate) fn write_regions(&self) -> WriteRegionServiceClient<Wire> {
        WriteRegionServiceClient::new(self.channel.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
    }

    pub(crate) fn tokens(&self) -> TokenServiceClient<Wire> {
        TokenServiceClient::new(self.channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }

    /// Returns the name to record as the author of a change: `given` if set, or else the local user
    /// name. If the user has a token and `given` is not set, returns an empty string, so that the
    /// control plane records the token's name.
    pub(crate) fn actor(&self, given: Option<String>) -> String {
        match (given, &self.proof.token) {
            (Some(given), _) => given,
            (None, Some(_)) => String::new(),
            (None, None) => user_name(),
        }
    }

    /// Returns the `HOST:PORT` of each control plane given in `--control-plane`.
    pub(crate) fn hosts(&self) -> Vec<String> {
        let hosts = self.all.split(',').filter_map(|url| url.split_once("://"));
        hosts.map(|(_, host)| host.to_owned()).collect()
    }

    /// Wraps `message` in a request whose deadline is `--timeout`.
    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.timeout);
        request
    }

    /// Wraps `message` in a request for a call that may switch a write region.
    pub(crate) fn switching_request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.timeout + SWITCH_TIME);
        request
    }

    /// Returns the response message of a call, or converts its error status into a `Failure`.
    pub(crate) fn answer<T>(&self, result: Result<Response<T>, Status>) -> Result<T, Failure> {
        self.notices.record(
            result
                .as_ref()
                .map_or_else(Status::metadata, Response::metadata),
        );
        let answer = result.map(Response::into_inner);
        answer.map_err(|status| self.failure(&status))
    }

    /// Returns the response message of a call that older control planes do not implement. Errors
    /// are converted as in [`Self::answer`], except that the status `Unimplemented` is reported as
    /// the control plane being too old.
    pub(crate) fn newer<T>(&self, result: Result<Response<T>, Status>) -> Result<T, Failure> {
        match result {
            Err(status) if status.code() == Code::Unimplemented => Err(Failure::Refused(format!(
                "the control plane at {} is too old for this command",
                self.address
            ))),
            result => self.answer(result),
        }
    }

    pub(crate) fn failure(&self, status: &Status) -> Failure {
        match Failure::of(status, &self.address) {
            Failure::Refused(why)
                if self.proof.is_kept && status.code() == Code::Unauthenticated =>
            {
                Failure::Refused(format!(
                    "{why}\nthe token was saved by `rampctl login`: log in again, or run \
                     `rampctl logout`"
                ))
            }
            failure => failure,
        }
    }

    /// Returns the failure for a stream that the control plane closed unexpectedly.
    pub(crate) fn ended(&self) -> Failure {
        self.unreachable("the server closed the stream, possibly because it is shutting down")
    }

    /// Returns a failure saying that no control plane is reachable at the connected address.
    pub(crate) fn unreachable(&self, reason: &str) -> Failure {
        Failure::Unreachable {
            address: self.address.clone(),
            reason: reason.to_owned(),
        }
    }
}

/// Returns whether traffic to `url` would cross the network unencrypted, which is true for an
/// `http://` URL whose host is not loopback.
fn is_open(url: &str) -> bool {
    let uri = url.parse::<tonic::transport::Uri>().unwrap_or_default();
    url.starts_with("http://") && !network::is_loopback_host(network::host_of(&uri))
}

async fn open(
    address: &str,
    timeout: Duration,
    tls: Option<Arc<ClientConfig>>,
) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(address.to_owned()).map_err(|e| root_cause(&e))?;
    let endpoint = endpoint
        .connect_timeout(timeout)
        .http2_max_header_list_size(MAX_HEADER_BYTES)
        .http2_keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(timeout);
    let connecting = async {
        match tls.filter(|_| address.starts_with("https://")) {
            None => {
                endpoint
                    .connect_with_connector(service_fn(network::connect_plain))
                    .await
            }
            Some(tls) => {
                let connector = service_fn(move |uri| identity::connect(uri, tls.clone()));
                endpoint.connect_with_connector(connector).await
            }
        }
    };
    // tonic's connect timeout only starts after name resolution, so limit the whole attempt here.
    match tokio::time::timeout(timeout, connecting).await {
        Ok(connected) => connected.map_err(|e| root_cause(&e)),
        Err(_) => Err("could not connect within --timeout".to_owned()),
    }
}

fn tls(proof: &Proof) -> Result<Arc<ClientConfig>, String> {
    let tls = identity::client(trust(proof)?, own(proof)?.as_ref());
    tls.map_err(|error| error.to_string())
}

fn read(flag: &str, file: &std::path::Path) -> Result<String, String> {
    let text = bounded_files::read_argument_to_string(file, bounded_files::MAX_PEM_BYTES);
    text.map_err(|error| format!("{flag} {}: {error}", file.display()))
}

/// Determines how to verify the control plane's certificate: against the CA file in `--ca` if
/// given, or else against the CA named in the user's token.
fn trust(proof: &Proof) -> Result<Trust, String> {
    if let Some(ca) = &proof.ca {
        let roots = Roots::from_pem(&read("--ca", ca)?);
        return roots
            .map(Trust::Roots)
            .map_err(|error| format!("--ca: {error}"));
    }
    let Some(token) = &proof.token else {
        let why =
            "an https:// control plane requires a token (`rampctl login` or --token) or --ca FILE";
        return Err(why.to_owned());
    };
    let read = OwnerToken::unchecked(token)
        .map(|(limited, authority)| (limited.person, authority))
        .or_else(|_| PersonToken::unchecked(token));
    let (_, authority) = read.map_err(|why| {
        format!("--token: {why}; if the token is from an identity provider, add --ca FILE")
    })?;
    Ok(Trust::Pinned(authority.to_owned()))
}

fn own(proof: &Proof) -> Result<Option<Own>, String> {
    match (&proof.cert, &proof.key) {
        (None, None) => Ok(None),
        (Some(cert), Some(key)) => Ok(Some(Own {
            certificate: read("--cert", cert)?,
            key: read("--key", key)?,
        })),
        _ => Err("--cert and --key must be given together".to_owned()),
    }
}
