//! Turns the endpoints of a fleet file into connection checks.

use std::{path::Path, time::Duration};

use fleet_config::{
    Scheme, UpstreamProtocol,
    model::{Backend, Service},
};
use fleet_rules::shed::ShedKey;
use prost::Message;
use rampmeter_api::v1;

/// The shortest timeout of a check. It lets TCP repeat a lost packet twice, which the default
/// `timeouts.connect` does not.
const MIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The connection check of one endpoint.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Check {
    /// The endpoint's URL, or words that stand for a backend's discovered endpoints.
    pub(crate) endpoint: String,
    pub(crate) region: String,
    pub(crate) message: v1::ConnectionCheck,
}

/// Returns the checks of a backend in the active fleet file. Only agents know the endpoints from
/// service discovery, so those get a single check that names none.
pub(super) fn of_active(service: &Service, backend: &Backend) -> Vec<Check> {
    if !service.check_connections {
        return Vec::new();
    }
    if !backend.is_discovered() {
        return of(service, backend);
    }
    let message = v1::ConnectionCheck {
        backend: backend.name.to_string(),
        tls: Some(tls(service, backend)),
        ..Default::default()
    };
    let endpoint = "discovered endpoints".to_owned();
    vec![complete(message, endpoint, service, backend)]
}

/// Returns a check for each of a backend's configured endpoints.
pub(crate) fn of(service: &Service, backend: &Backend) -> Vec<Check> {
    let checks = backend.endpoints.iter().map(|endpoint| {
        let mut message = v1::ConnectionCheck::default();
        backend.name.region().clone_into(&mut message.backend);
        message.host.clone_from(&endpoint.host);
        message.port = endpoint.port.into();
        message.tls = (endpoint.scheme == Scheme::Https).then(|| tls(service, backend));
        complete(message, endpoint.to_string(), service, backend)
    });
    checks.collect()
}

/// Completes a check. Checks whose `message` is equal so far get the same ID, and run only once.
fn complete(
    mut message: v1::ConnectionCheck,
    endpoint: String,
    service: &Service,
    backend: &Backend,
) -> Check {
    let timeout = service.timeouts.connect.max(MIN_TIMEOUT);
    message.id = ShedKey::of(&message.encode_to_vec()).bits();
    message.backend = backend.name.to_string();
    message.timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
    Check {
        endpoint,
        region: backend.name.region().to_owned(),
        message,
    }
}

fn tls(service: &Service, backend: &Backend) -> v1::ConnectionTls {
    let settings = service.tls_of(backend);
    let text = |path: &Path| path.to_string_lossy().into_owned();

    v1::ConnectionTls {
        server_name: settings.server_name,
        ca_file: settings.ca_file.as_deref().map(text),
        cert_file: settings.client.as_ref().map(|pair| text(&pair.cert_file)),
        key_file: settings.client.as_ref().map(|pair| text(&pair.key_file)),
        http2: service.protocol == UpstreamProtocol::Http2,
    }
}
