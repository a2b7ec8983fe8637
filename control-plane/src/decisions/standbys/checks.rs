//! Turns the endpoints of a fleet file into connection checks.

use std::{path::Path, time::Duration};

use breaker_core::shed::ShedKey;
use fleet_config::{
    Scheme, UpstreamProtocol,
    model::{Backend, Endpoint, Service},
};
use prost::Message;
use rampmeter_api::v1;

/// The shortest timeout of a check. It lets TCP repeat a lost packet twice, which the default
/// `timeouts.connect` does not.
const MIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The connection check of one endpoint.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Check {
    pub(crate) endpoint: Endpoint,
    pub(crate) region: String,
    pub(crate) message: v1::ConnectionCheck,
}

/// Returns whether a backend gets connection checks. With service discovery, the fleet file does not
/// say which endpoints agents use.
pub(crate) fn is_checked(service: &Service, backend: &Backend) -> bool {
    !service.skips_connection_checks && !backend.is_discovered()
}

/// Returns a check for each of a backend's configured endpoints.
pub(crate) fn of(service: &Service, backend: &Backend) -> Vec<Check> {
    let region = backend.name.region();
    let timeout = service.timeouts.connect.max(MIN_TIMEOUT);
    let checks = backend.endpoints.iter().map(|endpoint| {
        let mut message = v1::ConnectionCheck::default();
        message.backend = region.to_owned();
        message.host = endpoint.host.clone();
        message.port = endpoint.port.into();
        message.tls = (endpoint.scheme == Scheme::Https).then(|| tls(service, backend));
        message.id = ShedKey::of(&message.encode_to_vec()).bits();
        message.backend = backend.name.to_string();
        message.timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        Check {
            endpoint: endpoint.clone(),
            region: region.to_owned(),
            message,
        }
    });
    checks.collect()
}

fn tls(service: &Service, backend: &Backend) -> v1::ConnectionTls {
    let settings = service.tls_of(backend);
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let mut tls = v1::ConnectionTls::default();
    tls.server_name = settings.server_name;
    tls.ca_file = settings.ca_file.as_deref().map(text);
    tls.cert_file = settings.client.as_ref().map(|pair| text(&pair.cert_file));
    tls.key_file = settings.client.as_ref().map(|pair| text(&pair.key_file));
    tls.http2 = service.protocol == UpstreamProtocol::Http2;
    tls
}
